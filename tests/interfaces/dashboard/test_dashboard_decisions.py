"""What the dashboard allows, answers and does. These tests need no browser and no process."""

from __future__ import annotations

import asyncio
import html
import re
from collections.abc import AsyncIterator
from typing import Any

import httpx
import pytest
from starlette.types import ASGIApp

from coordq import Client, Flow
from coordq.base.ids import new_id
from coordq.errors import InvalidOption
from coordq.interfaces.dashboard import app
from coordq.interfaces.dashboard.access import TokenLogin
from coordq.interfaces.dashboard.pages import NAVIGATION
from coordq.interfaces.http_server import MAX_BODY_BYTES
from coordq.interfaces.policy.tokens import Caller
from tests.work.manual_worker import claim_task, fail, id_from_an_hour_ago, succeed

HTMX = {"hx-request": "true"}
PAUSE = {"action": "pause-queue", "queue": "default"}


@pytest.fixture(autouse=True)
def _always_waits_for_content(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "FIRST_BYTE_S", 3600)
    monkeypatch.setattr(app, "ANSWER_S", 3600)


class Site:
    """The dashboard as one user sees it."""

    def __init__(self, client: Client, user: Any = "ann", *, read_only: bool = False) -> None:
        self.app: ASGIApp = app.create_app(client, authorize=lambda _: user, read_only=read_only)

    def send(self, method: str, path: str, **options: Any) -> httpx.Response:
        web = httpx.AsyncClient(transport=httpx.ASGITransport(self.app), base_url="http://here")
        return asyncio.run(web.request(method, path, **options))

    def post(self, headers: dict[str, str] = HTMX, **options: Any) -> httpx.Response:
        return self.send("POST", "/actions", headers=headers, **options)

    def ask(self, action: str, **form: str) -> str:
        """Submits a form, and returns the text of the answer without its buttons."""
        page = self.post(data={"action": action, **form}).text
        return " ".join(html.unescape(re.sub(r"<button.*</button>|<[^>]*>", "", page)).split())

    def do(self, action: str, **form: str) -> str:
        return self.ask(action, confirmed="yes", **form)


@pytest.fixture
def site(client: Client) -> Site:
    return Site(client)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("user", "read_only", "statuses"),
    [
        ("ann", False, [200, 200, 200]),
        ("ann", True, [200, 403, 403]),
        (None, False, [403, 403, 403]),
        ("", False, [403, 403, 403]),
        (Caller("ann", can_write=True), False, [200, 200, 403]),
        (Caller("ann", can_write=False, can_approve=True), False, [200, 403, 200]),
        (Caller("ann", can_write=True, tenant="acme"), False, [403, 403, 403]),
    ],
)
def test_looking_changing_and_approving_are_separate_rights(
    client: Client, user: Any, statuses: list[int], *, read_only: bool
) -> None:
    """A tenant has none of them, since the pages show the data of all tenants."""
    site = Site(client, user, read_only=read_only)
    answers = (
        site.send("GET", "/queues"),
        site.post(data=PAUSE),
        site.post(data={"action": "answer-approval"}),
    )
    assert [answer.status_code for answer in answers] == statuses


def test_a_refusal_names_the_missing_right(client: Client) -> None:
    """The user has to know what to ask for."""
    site = Site(client, read_only=True)
    assert site.do("pause-queue") == "You may not change anything here."
    assert site.do("answer-approval") == "You may not approve or reject anything here."


def test_only_a_name_or_a_caller_authorizes(client: Client) -> None:
    """A coroutine and Django's anonymous user are true, and must not let everybody in."""

    async def nobody() -> None:
        return None

    assert Site(client, nobody()).send("GET", "/").status_code == 403
    with pytest.raises(InvalidOption, match="`authorize` returned"):
        Site(client, object()).send("GET", "/")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"sec-fetch-site": "same-origin"}, 403),
        (HTMX | {"sec-fetch-site": "same-origin", "origin": "http://proxy"}, 200),
        (HTMX | {"sec-fetch-site": "same-site"}, 403),
        (HTMX | {"origin": "http://here"}, 200),
        (HTMX | {"origin": "http://elsewhere"}, 403),
        (HTMX | {"origin": "null"}, 403),
        (HTMX | {"content-length": str(MAX_BODY_BYTES)}, 200),
        (HTMX | {"content-length": str(MAX_BODY_BYTES + 1)}, 413),
    ],
)
def test_only_a_small_form_of_its_own_pages_has_an_effect(
    client: Client, site: Site, headers: dict[str, str], status: int
) -> None:
    """A browser sends the user's cookie with the requests of other sites too."""
    client.tasks.enqueue("job")
    assert site.post(headers, data=PAUSE).status_code == status
    assert client.queues.get("default").paused is (status == 200)


def test_a_form_without_a_length_or_an_action_is_refused(site: Site) -> None:
    """A body in chunks could be endless."""

    async def chunks() -> AsyncIterator[bytes]:
        yield b"action=pause-queue&queue=default"

    assert site.post(content=chunks()).status_code == 413
    assert site.post(data={"action": "unknown"}).status_code == 400


def test_a_token_is_exchanged_for_a_cookie(client: Client, site: Site) -> None:
    """Proxies log links, so only a token that was made for a link works in one."""
    ann = Caller("ann", can_write=True)
    login = TokenLogin({"typed": ann, "linked": ann}, 80, ["linked"])
    site.app = login.wrap(app.create_app(client, authorize=login.authorize))

    by_form = site.send("POST", "/queues", data={"token": "typed"})
    by_link = site.send("GET", "https://here/queues?token=linked&q=a")
    cookie, _, _ = by_form.headers["set-cookie"].partition(";")

    assert [one.headers["location"] for one in (by_form, by_link)] == ["/queues", "/queues?q=a"]
    assert by_form.headers["set-cookie"] == f"{cookie}; HttpOnly; Path=/; SameSite=lax"
    assert by_link.headers["set-cookie"].endswith("; Secure")
    assert site.post(HTMX | {"cookie": cookie}, data=PAUSE).status_code == 200
    assert site.send("GET", "/?token=typed").status_code == 403
    assert "set-cookie" not in site.send("POST", "/", data={"token": "wrong"}).headers


def test_an_open_page_gets_only_content_that_has_changed(site: Site) -> None:
    """An error is content too, and replaces what the page shows."""
    path = f"/tasks/show?id={new_id()}"
    whole = site.send("GET", path)
    part = site.send("GET", path, headers={"x-coordq-version": "old"})
    again = site.send("GET", path, headers={"x-coordq-version": part.headers["x-coordq-version"]})

    assert [one.status_code for one in (whole, part, again)] == [404, 200, 204]
    assert part.headers["content-type"].startswith("text/html")
    assert part.text in whole.text
    assert "<html" not in part.text


def test_a_task_and_its_absence_are_also_sent_as_json(client: Client, site: Site) -> None:
    """Scripts cannot read an error page."""
    task_id = client.tasks.enqueue("job").id
    found, missing = (site.send("GET", f"/tasks/json?id={one}") for one in (task_id, new_id()))

    assert (found.headers["content-type"], found.json()["id"]) == ("application/json", task_id)
    assert missing.status_code == 404
    assert missing.json()["error"].startswith("There is no task")


@pytest.mark.integration
def test_each_page_can_be_shown(client: Client, site: Site) -> None:
    """A template fails if it uses a variable that its page does not pass."""
    task_id = client.tasks.enqueue("job").id
    fail(client, claim_task(client))
    paths = [page.path for page in NAVIGATION]
    paths += [f"/tasks/show?id={task_id}", "/statistics/show?name=job", "/statistics/show?name=no"]
    paths += [f"/agents?view={view}" for view in ("topology", "breakers", "topics", "sessions")]

    assert [path for path in paths if site.send("GET", path).status_code != 200] == []


def test_cancelling_a_task_says_what_has_happened(client: Client, site: Site) -> None:
    """A running task goes on for a moment, and one that has ended stays as it is."""
    done, running, ready = (client.tasks.enqueue(name).id for name in "abc")
    succeed(client, claim_task(client, "a"))
    claim_task(client, "b")

    assert site.ask("cancel-task", id=ready).startswith(f"Cancel the task {ready}?")
    assert site.ask("cancel-task", id=ready, force="1").startswith(f"End the task {ready} now?")
    assert [site.do("cancel-task", id=one) for one in (done, running, ready)] == [
        "The task has succeeded.",
        "Asked the worker manual/0 to stop the task.",
        "Cancelled the task.",
    ]


def test_cancelling_many_tasks_counts_the_unfinished_ones_that_match(
    client: Client, site: Site
) -> None:
    """The user decides by this number."""
    ended, _, _ = (
        client.tasks.enqueue("job", id=id_from_an_hour_ago(), delay=delay)
        for delay in (0, 0, 86400)
    )
    client.tasks.cancel(ended.id)

    questions = [site.ask("cancel-tasks", state=state) for state in ("", "ready", "held")]
    assert [text.partition("?")[0] for text in questions] == [
        "Cancel 2 tasks",
        "Cancel 1 task",
        "Cancel 0 tasks",
    ]
    assert site.do("cancel-tasks", state="ready") == "Cancelled 1 task."


@pytest.mark.parametrize("verb", ["Requeue", "Delete"])
def test_an_action_on_dead_letters_says_how_many_it_affects(
    client: Client, site: Site, verb: str
) -> None:
    """Somebody else may have dealt with them meanwhile. Only deleting cannot be undone."""
    action = f"{verb.lower()}-dead-letters"
    client.tasks.enqueue("job")
    fail(client, claim_task(client))

    assert ("danger" in site.post(data={"action": action}).text) is (verb == "Delete")
    assert site.do(action, name="job") == f"{verb}d 1 dead letter."
    assert site.ask(action) == f"{verb} 0 dead letters? None of them is left."


def test_cancelling_a_flow_says_whether_nodes_still_run(client: Client, site: Site) -> None:
    """Only a forced cancellation ends them at once, so its question warns."""
    flow = Flow("audit")
    flow.task("job")
    flow_id = client.flows.run(flow).id
    claim_task(client)
    assert site.send("GET", f"/flows/show?id={flow_id}").status_code == 200

    question = site.ask("cancel-flow", id=flow_id)
    assert (
        site.ask("cancel-flow", id=flow_id, force="1")
        == f"{question} They end now, without their clean-up steps."
    )
    assert (
        site.do("cancel-flow", id=flow_id)
        == "Cancelled the flow audit. Its workers were asked to stop the running nodes."
    )
    assert site.do("cancel-flow", id=flow_id, force="1") == "Cancelled the flow audit."


@pytest.mark.parametrize(
    ("answer", "verb", "state"), [("approve", "Approved", "succeeded"), ("", "Rejected", "failed")]
)
def test_only_an_explicit_answer_approves(
    client: Client, site: Site, answer: str, verb: str, state: str
) -> None:
    """A damaged form must not let a proposal through."""
    flow = Flow("payroll")
    flow.approval("pay")
    client.flows.run(flow)
    (request,) = client.tasks.approvals()
    assert "payroll" in site.send("GET", "/approvals").text

    text = site.do("answer-approval", id=request.task_id, request=request.id, answer=answer)

    assert text == f"{verb} the request of task {request.task_id}."
    assert client.tasks.get(request.task_id).state == state
