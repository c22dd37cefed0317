"""Who may see the dashboard and who may act, mostly over plain HTTP."""

from __future__ import annotations

import http.server
import re
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import coordq
from coordq import Client
from tests.fixtures.commands import Shell
from tests.interfaces.dashboard.browsing import NewTab, Tab
from tests.interfaces.dashboard.conftest import NewDashboard
from tests.interfaces.dashboard.dashboard_process import DashboardProcess, HTTPAnswer

pytest.importorskip("jinja2")
pytest.importorskip("uvicorn")

from coordq.interfaces.dashboard.pages import ACTIONS, PAGES

pytestmark = pytest.mark.integration

WRITER, READER = "token-of-ada-0123456789", "token-of-bob-0123456789"
PAUSE = {"action": "pause-queue", "queue": "mail"}


@pytest.fixture(scope="module")
def team_url(redis_url: str) -> str:
    return f"{redis_url}?ns=team-{coordq.new_id()}"


@pytest.fixture(scope="module")
def team(team_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[DashboardProcess]:
    """A dashboard on which Ada may write and Bob may read."""
    tokens = tmp_path_factory.mktemp("team") / "tokens"
    tokens.write_text(f"ada write,approve {WRITER}\nbob read {READER}\n")
    options = ("--token-file", str(tokens), "--allow-host", "queue.example.com")
    with DashboardProcess(team_url, *options) as dashboard:
        yield dashboard


@pytest.fixture
def team_client(team_url: str) -> Iterator[Client]:
    """A client of the team's namespace, where the queue `mail` has a task and is not paused."""
    with coordq.connect(team_url) as client:
        client.tasks.enqueue("job", queue="mail")
        client.queues.resume("mail")
        yield client


def act(server: DashboardProcess, token: str, form: dict[str, str], **headers: str) -> HTTPAnswer:
    return server.request(
        "/actions", form, Cookie=server.cookie(token), HX_Request="true", **headers
    )


def test_the_token_of_the_link_becomes_a_cookie(dashboard: DashboardProcess) -> None:
    """The token then leaves the address bar. Scripts cannot read the cookie, nor is it a token."""
    origin, _, token = dashboard.link.partition("/?token=")
    assert origin == dashboard.origin

    answer = dashboard.request(f"/queues?q=a&token={token}")

    assert (answer.status, answer.headers["location"]) == (303, "/queues?q=a")
    cookie, *attributes = answer.headers["set-cookie"].split("; ")
    assert {"HttpOnly", "SameSite=lax"} <= set(attributes)
    assert token not in cookie + dashboard.log()
    assert dashboard.request("/queues", Cookie=cookie).status == 200
    assert dashboard.request(f"/?token={cookie.partition('=')[2]}").status == 403


@pytest.mark.parametrize(
    "path", ["//evil.test/", "/\\evil.test/", "/%09/evil.test", "/%2Fevil.test"]
)
def test_a_login_leads_to_no_other_site(team: DashboardProcess, path: str) -> None:
    r"""Browsers read `//host` and `/\host` as another host."""
    location = team.request(path, {"token": WRITER}).headers["location"]

    assert re.match(r"/[^/\\\t]", location)


def test_a_token_from_a_file_is_not_accepted_in_a_url(team: DashboardProcess) -> None:
    """It does not expire, and proxies log URLs. A link that worked would be passed around."""
    answer = team.request(f"/?token={WRITER}")

    assert answer.status == 403
    assert 'method="post"' in answer.text
    assert "set-cookie" not in team.request("/", {"token": "wrong"}).headers


def test_a_cookie_behind_tls_is_secure(team: DashboardProcess) -> None:
    """The proxy says that the browser uses HTTPS."""
    answer = team.request("/", {"token": WRITER}, X_Forwarded_Proto="https")

    assert "Secure" in answer.headers["set-cookie"]


def test_nothing_is_shown_without_a_token(team: DashboardProcess, team_client: Client) -> None:
    """That holds for pages, their updates and JSON. The user's own tokens are never printed."""
    forged = f"coordq-dashboard-{team.port}={WRITER}"
    for page in PAGES:
        for answer in (
            team.request(page.path),
            team.request(f"{page.path}?token=wrong", X_Coordq_Version="none"),
            team.request(page.path, Cookie=forged),
        ):
            assert answer.status == 403
            assert team_client.namespace not in answer.text
    assert team.link == f"{team.origin}/"


def test_every_action_needs_the_right_to_write(team: DashboardProcess, team_client: Client) -> None:
    """Bob sees no buttons, although Ada's page is in the cache, and cannot act without them."""
    for name in ACTIONS:
        form = PAUSE | {"action": name, "confirmed": "yes"}
        assert act(team, READER, form).status == 403
        assert team.request("/actions", form, HX_Request="true").status == 403

    assert not team_client.queues.get("mail").paused
    assert "hx-post" in team.content("/queues", team.cookie(WRITER))
    assert "hx-post" not in team.content("/queues", team.cookie(READER))


def test_read_only_refuses_everyone(client: Client, new_dashboard: NewDashboard) -> None:
    """Even the owner of the printed link can only look."""
    client.tasks.enqueue("job", queue="mail")
    dashboard = new_dashboard("--read-only")

    assert act(dashboard, "", PAUSE).status == 403
    assert not client.queues.get("mail").paused
    page = dashboard.content("/queues", dashboard.cookie())
    assert "mail" in page
    assert "hx-post" not in page


@pytest.mark.usefixtures("team_client")
@pytest.mark.parametrize("name", ACTIONS)
def test_every_action_is_logged_with_its_user(team: DashboardProcess, name: str) -> None:
    """Also one that fails. What the form holds cannot forge a line."""
    before = len(team.log())
    form = {"action": name, "confirmed": "yes", "queue": "mail", "id": "a\n'eve' did\x1b"}

    assert act(team, WRITER, form).status == 200

    login, line = team.log()[before:].splitlines()
    assert "'ada' called login" in login
    assert re.search(f"'ada' (did|could not) {name} .*'queue': 'mail'", line)


@pytest.mark.parametrize("option", ["--host=0.0.0.0", "--allow-host=queue.example.com"])
def test_another_address_needs_a_token(shell: Shell, option: str) -> None:
    """A token in a link would end up in the logs of a server."""
    result = shell("dashboard", "--port", "0", option)

    assert result.exit_code != 0
    assert "--token-file" in result.stderr


def test_only_known_host_names_are_answered(team: DashboardProcess) -> None:
    """Otherwise another site could reach it by DNS rebinding."""
    ask = partial(team.request, "/", Cookie=team.cookie(WRITER))

    assert ask(Host="evil.test").status == 421
    assert ask(Host="evil.test", Accept="text/html").text.startswith("This server does not answer")
    assert team.request("/", {"token": WRITER}, Host="evil.test").status == 421
    assert ask(Host="queue.example.com").status == ask(Host="localhost:1").status == 200


def test_all_answers_have_the_security_headers(team: DashboardProcess) -> None:
    """The policy allows nothing inline, no other host, and no frame around the page."""
    cookie = team.cookie(WRITER)
    answers = [team.request(page.path, Cookie=cookie) for page in PAGES]
    answers += [team.request("/"), act(team, READER, PAUSE), act(team, WRITER, {"action": "no"})]

    for answer in answers:
        policy = answer.headers["content-security-policy"]
        assert {"default-src 'none'", "frame-ancestors 'none'"} <= set(policy.split("; "))
        assert {word for part in policy.split("; ") for word in part.split()[1:]} == {
            "'none'",
            "'self'",
        }
        assert answer.headers["x-content-type-options"] == "nosniff"
        assert answer.headers["cache-control"] == "private, no-store"


def test_an_action_must_come_from_our_page(team: DashboardProcess, team_client: Client) -> None:
    """The cookie alone is not enough."""
    cookie = team.cookie(WRITER)

    assert team.request("/actions?action=pause-queue&queue=mail", Cookie=cookie).status == 405
    assert team.request("/actions", PAUSE, Cookie=cookie).status == 403
    assert act(team, WRITER, PAUSE, Origin="http://127.0.0.1:1").status == 403
    assert act(team, WRITER, PAUSE, Origin="null").status == 403
    assert act(team, WRITER, PAUSE, Sec_Fetch_Site="same-site").status == 403
    assert not team_client.queues.get("mail").paused
    assert act(team, WRITER, PAUSE, Origin=team.origin, Sec_Fetch_Site="same-origin").status == 200
    assert team_client.queues.get("mail").paused


@pytest.fixture
def other_site(tmp_path: Path) -> Iterator[str]:
    """A server on another port of the same host, to which browsers send the cookie too."""
    handler = partial(http.server.SimpleHTTPRequestHandler, directory=str(tmp_path))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def test_another_site_cannot_act_through_the_browser(
    team: DashboardProcess, team_client: Client, other_site: str, new_tab: NewTab
) -> None:
    """It tries a script with and without CORS, a frame, and a form."""
    tab: Tab = new_tab(team, WRITER)
    tab.tolerate(f"{other_site}|status of 40|ERR_FAILED|frame-ancestors|chrome-error")
    tab.page.goto(other_site)
    attack = """async ([url, form]) => {
        const sent = { method: "POST", credentials: "include", body: new URLSearchParams(form) }
        await fetch(url, { ...sent, mode: "no-cors", headers: { "HX-Request": "true" } })
        await fetch(url, { ...sent, headers: { "HX-Request": "true" } }).catch(() => {})
        const fields = Object.entries(form).map(([k, v]) => `<input name=${k} value=${v}>`)
        document.body.innerHTML = `<form method=post action=${url}>${fields}<button>Win`
        const frame = document.createElement("iframe")
        frame.src = new URL("queues", url)
        await new Promise((resolve) => { frame.onload = resolve; document.body.append(frame) })
    }"""

    tab.page.evaluate(attack, [f"{team.origin}/actions", PAUSE])
    assert tab.page.frames[1].evaluate("location.protocol") == "chrome-error:"
    with tab.page.expect_response(f"{team.origin}/actions") as response:
        tab.button("Win").click()

    assert response.value.status == 403
    assert "coordq-dashboard" in response.value.request.all_headers()["cookie"]
    assert not team_client.queues.get("mail").paused
