"""The status and the content that the HTTP API gives each error and each state of a task."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import errors
from coordq.interfaces.http import endpoints
from coordq.interfaces.http.model import APIRequest
from coordq.interfaces.http.openapi import make_document
from coordq.interfaces.http.problems import response_for
from coordq.interfaces.http_server import MAX_BODY_BYTES, HTTPResponse
from coordq.interfaces.policy.tokens import LOCAL_CALLER
from tests.fixtures.commands import end
from tests.interfaces.http.api_setup import CALLERS, bearer, problem, read_events, served
from tests.proxy import LossyProxy


def test_each_error_has_its_status_and_says_when_to_try_again() -> None:
    """Clients decide by these whether to repeat a request."""
    cases: list[tuple[Exception, int, str | None]] = [
        (errors.Refused("x", code="permission-denied"), 403, None),
        (errors.InvalidInput("x", code="id-conflict"), 409, None),
        (errors.QueueFull("x", retry_after=2.1), 429, "3"),
        (errors.QueueFull("x", retry_after=None), 413, None),
        (errors.PayloadTooLarge("x"), 413, None),
        (errors.InvalidArguments("x"), 422, None),
        (errors.InvalidOption("x"), 422, None),
        (errors.InvalidSetting("x"), 500, None),
        (errors.InvalidInput("x"), 400, None),
        (errors.TaskNotFound("x"), 404, None),
        (errors.ReadOnly("x"), 503, "1"),
        (errors.RedisFull("x"), 503, "1"),
        (errors.ClientClosed("x"), 503, "1"),
        (errors.RedisUnreachable("x"), 503, "1"),
        (errors.Conflict("x"), 409, None),
        (KeyError("x"), 500, None),
    ]
    for error, status, retry_after in cases:
        answer = response_for(error)
        assert (answer.status, answer.headers.get("Retry-After")) == (status, retry_after), error


def test_a_problem_has_the_facts_of_the_request_but_not_those_of_the_server() -> None:
    """Facts can name addresses and other callers' tasks."""
    own = json.loads(response_for(errors.InvalidOption("x", option="delay", id="", url="u")).body)
    hidden = json.loads(response_for(errors.InvalidSetting("x", option="url")).body)

    assert list(own.items())[1:] == [
        ("title", "Unprocessable Content"),
        ("status", 422),
        ("code", "invalid-option"),
        ("detail", "x"),
        ("option", "delay"),
    ]
    assert (hidden["title"], list(hidden)[5:]) == ("Internal Server Error", ["error_id"])


async def test_a_task_shows_only_what_belongs_to_its_state(url: str, client: coordq.Client) -> None:
    """Old progress would be taken for the outcome, and who ran it is no business of a caller."""
    async with served(url) as (http, _):
        task_id = (await http.post("/tasks/fail")).json()["id"]
        path = f"/tasks/{task_id}"
        assert (await http.get(path)).json() == {"id": task_id, "name": "fail", "state": "ready"}
        claim = client.tasks.claim(me="hand", names=["fail"])
        assert claim
        claim.progress(1, 2)
        running = (await http.get(path)).json()
        assert (list(running)[3:], running["progress"]["done"]) == (["progress"], 1)

        assert (await http.post(f"{path}/cancel")).status_code == 202
        with pytest.raises(errors.TaskCancelled):
            claim.beat()
        cancelled = await http.post(f"{path}/cancel")

    assert (cancelled.status_code, list(cancelled.json())[3:]) == (200, ["error"])
    error = {"code": "task-cancelled", "message": "cancelled while it ran"}
    assert cancelled.json()["error"] == error


async def test_a_request_with_wait_is_answered_when_its_task_ends(
    url: str, client: coordq.Client
) -> None:
    """The longest wait and the longest key are accepted, also from a page that sends JSON."""
    page = {"Origin": "http://localhost"}
    as_json = page | {"Content-Type": "Application/JSON ; charset=utf-8"}
    async with served(url) as (http, _):
        posted = await http.post("/tasks/fail", headers=bearer("ada", "k" * 255) | as_json)
        task_id = posted.json()["id"]
        waiting = asyncio.ensure_future(http.get(f"/tasks/{task_id}?wait=300", headers=page))
        for _ in range(3):  # the first request has read the task before these
            await http.get(f"/tasks/{task_id}")
        end(client, task_id, "succeeded", 7)

        assert (await waiting).json()["result"] == 7


async def test_without_the_middleware_a_request_is_still_checked(url: str) -> None:
    """An application with a login of its own gives `access=None`."""

    async def status(caller: object, body: bytes, kind: str = "http.request") -> int:
        incoming: asyncio.Queue[Any] = asyncio.Queue()
        incoming.put_nowait({"type": kind, "body": body})
        scope = {"method": "POST", "headers": [], "path_params": {"name": "go"}}
        request = APIRequest({**scope, "coordq.caller": caller}, incoming.get)
        answer = await endpoints.answer(client, endpoints.signal, request)
        assert isinstance(answer, HTTPResponse)
        return answer.status

    async with coordq.connect_async(url) as client:
        assert [await status(caller, b"") for caller in (None, "ada")] == [401, 401]
        assert await status(CALLERS["ada"], b"{}".ljust(MAX_BODY_BYTES)) == 200
        assert await status(CALLERS["ada"], b"{}".ljust(MAX_BODY_BYTES + 1)) == 413
        assert await status(CALLERS["ada"], b"{}", "http.disconnect") == 400


async def test_a_wrong_body_is_explained_without_its_values(url: str) -> None:
    """They may be secrets, and the answer may be logged."""
    async with served(url) as (http, _):
        field = await http.post("/tasks/add", json={"args": "hunter2"})
        whole = await http.post("/tasks/add", json=["hunter2"])

    assert field.json()["detail"].startswith("The field 'args' is not valid")
    assert whole.json()["detail"].startswith("The body is not valid")
    assert "hunter2" not in field.text + whole.text


async def test_an_outage_reaches_an_event_source_as_an_event(
    proxy: LossyProxy, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    """It would give up for good at the status 503."""
    path = f"/tasks/{coordq.new_id()}/stream"
    async with served(f"{proxy.url}?ns={namespace}") as (http, client):
        client.engine.redis_timeout_s = 0.05
        proxy.refuse()
        proxy.cut()
        plain = await http.get(path)
        stream = await http.get(path, headers={"Accept": "text/event-stream"})

    ((kind, data, _),) = read_events(stream.iter_lines())
    assert (stream.status_code, kind, data["code"]) == (200, "error", "redis-unreachable")
    assert problem(plain) == (503, "redis-unreachable")
    assert "}: redis-unreachable" in caplog.text


async def test_the_document_describes_the_models_of_each_task(url: str) -> None:
    """Generators of clients refuse a reference that leads nowhere, or a name with a colon."""
    async with served(url) as (_, client):
        document = make_document(LOCAL_CALLER, await client.catalog.list(), "")

    schemas = document["components"]["schemas"]
    targets = {part.partition('"')[0] for part in json.dumps(document).split('"$ref": "')[1:]}
    assert targets <= {f"#/components/schemas/{name}" for name in schemas}
    assert schemas["add.args"]["type"] == "object"
    assert [name for name in schemas if ":" in name or name == "shop_ship.args"] == []
    assert (document["security"], document["servers"]) == ([], [{"url": "/"}])
    add, refresh = (document["paths"][f"/tasks/{name}"]["post"] for name in ("add", "refresh"))
    assert (add["requestBody"]["required"], refresh["requestBody"]["required"]) == (True, False)
    assert refresh["summary"] == "Enqueue refresh"
    assert "requestBody" not in document["paths"]["/tasks/{id}"]["get"]
    options = schemas["Options"]["properties"]
    assert "high" in options["priority"]["enum"]
    assert options.keys().isdisjoint({"backoff", "tenant", "id"})


async def test_a_result_in_the_blob_store_arrives_whole(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A caller has no access to that store."""
    monkeypatch.setenv("COORDQ_BLOB_URL", tmp_path.as_uri())
    async with served(url) as (http, client):
        task_id = (await client.tasks.enqueue("large")).id
        claim = await client.tasks.claim(me="hand")
        assert claim
        await claim.finish("x" * 1_100_000)

        assert len((await http.get(f"/tasks/{task_id}?wait=1")).json()["result"]) == 1_100_000
