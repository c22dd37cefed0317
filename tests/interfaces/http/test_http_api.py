"""The operations of the HTTP API."""

from __future__ import annotations

import json
import runpy
from pathlib import Path
from typing import Any

import httpx
import pytest

import coordq
from coordq.errors import InvalidOption
from coordq.testing import InProcessWorker, run_burst
from tests.interfaces.http.api_setup import (
    CALLERS,
    agent,
    announcement,
    bearer,
    client_for,
    mounted,
    problem,
    read_events,
    served,
)
from tests.pages import DOCS

pytestmark = pytest.mark.integration

ONE = {"args": {"a": 1}}


async def test_a_task_is_enqueued_as_declared_and_its_result_is_awaited(url: str) -> None:
    """A wait that ends first is no error, and the Location includes the path of the mount."""
    async with served(url) as (http, client):
        accepted = await http.post("/tasks/add?wait=0.01", json=ONE, headers=bearer("acme"))
        task_id = accepted.json()["id"]
        async with InProcessWorker(client, agent):
            ended = await http.get(f"/tasks/{task_id}?wait=60")
            at_once = await http.post("/tasks/add?wait=60", json={"args": {"a": 2**60}})
        spec = (await client.tasks.get(task_id)).spec

    assert (accepted.status_code, accepted.headers["location"]) == (202, f"/queue/tasks/{task_id}")
    assert ended.json() == {"id": task_id, "name": "add", "state": "succeeded", "result": 2}
    assert (at_once.status_code, at_once.json()["result"]) == (200, 2**60 + 1)
    assert (spec.queue, spec.budget, spec.tenant) == ("sums", 5, "acme")


async def test_a_task_is_found_by_its_uuid_only_by_who_may_see_it(url: str) -> None:
    """The policy checks the task itself, whichever form its id has."""
    async with served(url) as (http, client):
        handle = await client.tasks.enqueue("chat")
        run_burst(client, agent)
        path = f"/tasks/{handle.uuid}"

        assert (await http.get(path)).json()["id"] == handle.id
        assert (await http.get(path, headers=bearer("acme"))).status_code == 404
        assert (await http.post(f"{path}/signals/reply", json={"value": 1})).is_success
        assert (await http.post(f"{path}/cancel", json={})).is_success


async def test_only_a_deliberate_error_reaches_the_caller(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """An exception may name hosts and keys."""
    caplog.set_level("INFO", "coordq.access")
    async with served(url) as (http, client), InProcessWorker(client, agent):
        crashed = await http.post("/tasks/fail?wait=60")
        rejected = await http.post("/tasks/fail?wait=60", json={"args": {"deliberately": True}})

    assert "db.internal" not in crashed.text
    assert "'ada' called enqueue {'name': 'fail', 'id': " in caplog.text
    assert crashed.json()["error"]["error_id"] in caplog.text
    assert rejected.json()["error"] == {"code": "rejected", "message": "out of stock"}


async def test_every_refusal_is_a_problem_and_stores_nothing(url: str) -> None:
    """Also those of the access checks."""
    cases: list[tuple[str, dict[str, Any], int, str]] = [
        ("/tasks/add", {"headers": bearer("nobody")}, 401, "invalid-token"),
        ("/tasks/add", {"headers": {"Host": "evil.example"}}, 421, "foreign-host"),
        ("/tasks/add", {"headers": {"Origin": "http://evil.example"}}, 403, "foreign-origin"),
        ("/tasks/add", {"content": b" " * 3_000_000}, 413, "payload-too-large"),
        ("/tasks/add", {"headers": bearer("reader"), "json": ONE}, 403, "permission-denied"),
        ("/tasks/fail", {"headers": bearer("acme")}, 403, "permission-denied"),
        ("/tasks/add", {"json": ONE | {"options": {"budget": 6}}}, 403, "permission-denied"),
        ("/tasks/add", {"json": ONE | {"options": {"dealy": 6}}}, 422, "invalid-option"),
        ("/tasks/add", {"json": {"args": {"a": "one"}}}, 422, "invalid-arguments"),
        ("/tasks/add", {"json": {"a": 1}}, 400, "invalid-input"),
        ("/tasks/add", {"content": b"[" * 9999}, 400, "invalid-input"),
        ("/tasks/add?wait=nan", {"json": ONE}, 422, "invalid-time"),
        ("/tasks/add?delay=5", {"json": ONE}, 400, "invalid-input"),
        ("/tasks/addd", {}, 404, "unknown-task"),
        ("/signals/reply", {"headers": bearer("acme")}, 403, "permission-denied"),
        ("/tasks/add?wait=-1", {"json": ONE}, 422, "invalid-time"),
        ("/tasks/add?wait=300.1", {"json": ONE}, 422, "invalid-time"),
        ("/tasks/add", {"json": ONE, "headers": bearer("ada", "k" * 256)}, 400, "invalid-input"),
        ("/tasks/add", {"json": ONE, "headers": {"Idempotency-Key": ""}}, 400, "invalid-input"),
        ("/tasks/add", {"json": ONE, "headers": bearer("reader", "1")}, 403, "permission-denied"),
        ("/tasks/add", {"headers": {"Origin": "http://localhost"}}, 403, "permission-denied"),
    ]
    async with served(url) as (http, client):
        for path, request, status, code in cases:
            assert problem(await http.post(path, **request)) == (status, code), path
        assert await client.tasks.list() == []


async def test_a_full_queue_says_when_to_try_again(sharded_url: str) -> None:
    """The same Idempotency-Key then works, and the repeat of an accepted request always does."""
    async with served(sharded_url) as (http, client):
        await client.queues.set("sums", max_backlog=1)
        first = await http.post("/tasks/add", json=ONE, headers=bearer("ada", "1"))
        full = await http.post("/tasks/add", json=ONE, headers=bearer("ada", "2"))
        repeat = await http.post("/tasks/add", json=ONE, headers=bearer("ada", "1"))
        cancelled = await http.post(f"/tasks/{first.json()['id']}/cancel")
        later = await http.post("/tasks/add", json=ONE, headers=bearer("ada", "2"))

    assert (problem(full), full.headers["retry-after"]) == ((429, "queue-full"), "1")
    assert repeat.json() == first.json()
    assert (cancelled.json()["state"], later.status_code) == ("cancelled", 202)


@pytest.mark.quick
async def test_a_task_is_signalled_approved_and_streamed(url: str) -> None:
    """A tenant's signal reaches only its own task, and approving needs the scope."""
    async with served(url) as (http, client):
        own = "/tasks/" + (await http.post("/tasks/chat", headers=bearer("acme"))).json()["id"]
        other = "/tasks/" + (await http.post("/tasks/chat")).json()["id"]
        signal: Any = {"json": {"value": "hi"}, "headers": bearer("acme", "1")}
        assert problem(await http.post(f"{own}/signals/reply", **signal)) == (409, "conflict")
        run_burst(client, agent)
        for method, path in (
            ("GET", ""),
            ("GET", "/stream"),
            ("POST", "/cancel"),
            ("POST", "/signals/reply"),
        ):
            hidden = await http.request(method, other + path, headers=bearer("acme"))
            assert problem(hidden) == (404, "task-not-found")
        for _ in range(2):
            assert (await http.post(f"{own}/signals/reply", **signal)).status_code == 204
        assert (await http.post("/signals/reply")).json() == {"woken": 1}
        run_burst(client, agent)

        (asked,) = (await http.get(own)).json()["approvals"]
        assert (asked["key"], asked["proposal"]) == ("send", "draft")
        assert problem(await http.post(f"{own}/approve", headers=bearer("bob")))[0] == 403
        assert problem(await http.post(f"{own}/approve", json={"request": "old"}))[0] == 409
        await http.post(f"{own}/approve", json={"request": asked["id"], "value": 7})
        await http.post(f"{other}/reject")
        run_burst(client, agent)

        first, *rest = read_events((await http.get(f"{own}/stream")).iter_lines())
        resumed = await http.get(f"{own}/stream", headers={"Last-Event-ID": first[2]})
        wrong = await http.get(f"{own}/stream", headers={"Last-Event-ID": "7"})
        assert (await http.get(other)).json()["error"]["code"] == "approval-rejected"

    assert first[:2] == ("chunk", {"step": "", "index": 0, "chunk": "first\nline"})
    assert (rest[-1][0], rest[-1][1]["result"]) == ("end", ["hi", "ada", 7])
    assert list(read_events(resumed.iter_lines())) == rest
    assert problem(wrong) == (400, "invalid-cursor")


async def test_the_document_has_only_what_the_token_may_use(url: str) -> None:
    """The names and models of other tasks are not a tenant's business."""
    async with served(url) as (http, _):
        documents = {
            name: (await http.get("/openapi.json", headers=bearer(name))).json() for name in CALLERS
        }

    assert documents["ada"]["paths"]["/tasks/add"]["post"]["summary"] == "Adds two numbers."
    assert documents["ada"]["servers"] == [{"url": "/queue"}]
    assert documents["ada"]["security"] == [{"token": []}]
    assert "/tasks/{id}/approve" not in documents["bob"]["paths"]
    readable = {"/tasks/{id}", "/tasks/{id}/stream", "/tasks/{id}/job"}
    assert set(documents["reader"]["paths"]) == readable
    for word in ("Shipment", "/approve", "send_signal"):
        assert word in json.dumps(documents["ada"])
        assert word not in json.dumps(documents["acme"])


async def test_the_router_finds_the_endpoints_of_a_mounted_application(url: str) -> None:
    """Links include the path of the mount, and what has no route is a problem too."""
    async with mounted(url) as (http, client):
        accepted = await http.post("/tasks/add", json=ONE)
        path = f"/tasks/{accepted.json()['id']}"
        run_burst(client, agent)
        ((kind, data, _),) = read_events((await http.get(f"{path}/stream")).iter_lines())

        assert accepted.headers["location"] == f"/queue{path}"
        assert (kind, data["result"]) == ("end", 2)
        assert problem(await http.post("/nothing")) == (404, "not-found")
        assert problem(await http.post("/openapi.json")) == (405, "not-found")


async def test_large_results_arrive_whole(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are stored apart from the record, or in the blob store."""
    monkeypatch.setenv("COORDQ_BLOB_URL", tmp_path.as_uri())
    writer = coordq.Agent("writer")

    @writer.task
    async def repeat(times: int) -> str:
        return "x" * times

    async with mounted(url) as (http, client), InProcessWorker(client, writer):
        for times in (100_000, 2_000_000):
            answer = await http.post("/tasks/repeat?wait=60", json={"args": {"times": times}})
            assert len(answer.json()["result"]) == times


async def test_no_value_of_an_option_is_a_server_error(url: str) -> None:
    """The client expects Python's types, but a caller can send any JSON."""
    from coordq.work.tasks.options.table import NAMES

    values: list[Any] = [None, True, -1, 10**400, "", "x", [], [[]], ["x"], {}, {"x": []}]
    failures = []
    async with mounted(url) as (http, _):
        for option in (*NAMES, "depends_on", "self", "name", ""):
            for value in values:
                body = {"options": {option: value}}
                headers = bearer("ada", coordq.new_id())
                if (await http.post("/tasks/fail", json=body, headers=headers)).is_server_error:
                    failures.append(body)

    assert failures == []


async def test_a_mounted_application_is_closed_unless_it_knows_the_caller(url: str) -> None:
    """Forgetting the tokens or the middleware must not open it, nor may a form use a cookie."""
    from coordq.interfaces.http import AccessRules, create_app

    async with mounted(url) as (_, client):
        with pytest.raises(InvalidOption, match="Without a token"):
            create_app(client, access=AccessRules())
        app = create_app(client, access=None)

        async def with_login(scope: Any, receive: Any, send: Any) -> None:
            await app({**scope, "coordq.caller": CALLERS["ada"]}, receive, send)

        async with client_for(app) as anonymous, client_for(with_login) as known:
            assert problem(await anonymous.post("/tasks/refresh"))[0] == 401
            assert (await anonymous.get("/healthz")).is_success
            assert (await known.post("/tasks/refresh")).is_success
            assert problem(await known.post("/tasks/refresh", headers={"Origin": "null"}))[0] == 403
            assert problem(await known.post("/tasks/refresh", content=b" " * 3_000_000))[0] == 413


async def test_the_guide_mounts_the_api(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The program runs as it is written."""
    monkeypatch.setenv("COORDQ_URL", url)
    monkeypatch.setenv("SHOP_TOKEN", "ada")
    app = runpy.run_path(str(DOCS / "examples/guides/http_api/text_web.py"))["app"]

    async with app.router.lifespan_context(app), client_for(app) as http:
        assert (await http.get("https://example.com/queue/openapi.json")).is_success


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "path"), [("api", "/tasks/add"), ("a2a", "/agents/any"), ("mcp --http", "")]
)
def test_a_server_that_is_given_no_token_requires_the_one_that_it_prints(
    url: str, command: str, path: str
) -> None:
    """Every user of the machine can reach its port."""
    pytest.importorskip({"api": "uvicorn"}.get(command, command.partition(" ")[0]))
    with announcement(url, *command.split()) as printed:
        statuses = [
            httpx.post(
                printed["url"] + path, json={}, headers=login, trust_env=False, timeout=60
            ).status_code
            for login in ({}, bearer("x" * 48), bearer(printed["token"]))
        ]

    assert [status == 401 for status in statuses] == [True, True, False]
