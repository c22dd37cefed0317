"""One caller can neither use up a server's connections, nor cause work out of proportion."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from select import select
from typing import Any

import httpx
import pytest

import coordq
from coordq.errors import PayloadTooLarge, QueueFull
from coordq.interfaces.a2a.calls import Owner
from coordq.interfaces.a2a.operations import AgentOperations
from coordq.interfaces.http_server import to_json
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.tokens import Caller
from coordq.testing import InProcessWorker, run_burst
from tests.interfaces.http.api_setup import bearer, problem, served, serving
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration
HOG = "h" * 16
OTHER = "o" * 16
CALLER = Caller("ada", can_write=True, tenant="acme")
agent = coordq.Agent("store")


@agent.task
async def store(ctx: coordq.Context, data: Any = None, item: int = 0) -> None:  # noqa: ARG001
    await ctx.wait_signal("never")


def write_tokens(path: Path, line: str) -> None:
    draft = path.with_suffix(".new")
    draft.write_text(f"other write {OTHER}\n{line}\n")
    draft.replace(path)


def open_request(http: httpx.Client, line: str, body: str, **headers: str) -> socket.socket:
    sent = {"content-length": str(len(body)), **http.headers, **headers}
    head = "".join(f"{name}: {value}\r\n" for name, value in sent.items())
    connection = socket.create_connection(("127.0.0.1", http.base_url.port or 0), timeout=60)
    connection.sendall(f"{line} HTTP/1.1\r\nhost: localhost\r\n{head}\r\n{body}".encode())
    return connection


def waiting_request(kind: str, task_id: str) -> tuple[str, str]:
    """The first line and the body of a request that stays open."""
    call: dict[str, Any] = {"jsonrpc": "2.0", "id": 1}
    if kind == "mcp":
        tool = {"name": "task_result", "arguments": {"id": task_id, "wait": 50}}
        return "POST /mcp", to_json(call | {"method": "tools/call", "params": tool})
    if kind == "a2a":
        message = {"messageId": "1", "role": "ROLE_USER", "parts": [{"data": {"item": 1}}]}
        call |= {"method": "SendStreamingMessage", "params": {"message": message}}
        return "POST /agents/store", to_json(call)
    return ("POST /" if kind == "dashboard" else f"GET /tasks/{task_id}/stream"), ""


def read_to_end(connection: socket.socket) -> bytes:
    return b"".join(iter(lambda: connection.recv(65536), b""))


@pytest.mark.long
@pytest.mark.parametrize("command", ["api", "mcp --http", "a2a", "dashboard"])
def test_open_requests_are_bounded_and_end_with_the_rights_of_their_token(
    client: coordq.Client, redis_url: str, namespace: str, tmp_path: Path, command: str
) -> None:
    """The dashboard has no waits, but a body can stay unfinished."""
    kind = command.split(maxsplit=1)[0]
    pytest.importorskip({"api": "uvicorn", "dashboard": "jinja2"}.get(kind, kind))
    tokens = tmp_path / "tokens"
    write_tokens(tokens, f"hog write {HOG}")
    options = ("--namespace", namespace, "--token-file", str(tokens), "--max-open-requests", "2")
    headers = bearer(HOG) | {
        "accept": "application/json, text/event-stream",
        "content-type": "application/json",
        "a2a-version": "1.0",
        "connection": "close",
    }
    with ExitStack() as stack:
        stack.enter_context(InProcessWorker(client, agent))
        wait_until(lambda: client.agents.list() and client.catalog.names(), what="the agent")
        threads = stack.enter_context(ThreadPoolExecutor(3))
        url = stack.enter_context(serving(redis_url, *command.split(), *options))
        http = stack.enter_context(httpx.Client(base_url=url, headers=headers, timeout=60))
        more = {}
        if kind == "dashboard":
            cookie = http.post("/", content=f"token={HOG}").headers["set-cookie"]
            http.cookies.clear()
            more = {"cookie": cookie.partition(";")[0], "content-length": "10"}
        request = waiting_request(kind, store.enqueue(client).id)
        opened = [stack.enter_context(open_request(http, *request, **more)) for _ in range(3)]
        answers = as_completed([threads.submit(read_to_end, one) for one in opened])

        assert next(answers).result().startswith(b"HTTP/1.1 429")
        assert http.get("/none/stream", headers=bearer(OTHER)).status_code == 404
        write_tokens(tokens, f"hog read {HOG}" if kind == "a2a" else "")
        assert [b"invalid-token" in answer.result() for answer in answers] == [True, True]


def test_a_wait_ends_when_its_caller_hangs_up(
    client: coordq.Client, redis_url: str, namespace: str, tmp_path: Path
) -> None:
    """A client with a short timeout would otherwise lock itself out."""
    pytest.importorskip("uvicorn")
    tokens = tmp_path / "tokens"
    write_tokens(tokens, "")
    options = ("--namespace", namespace, "--token-file", str(tokens), "--max-open-requests", "1")
    path = f"/tasks/{store.enqueue(client).id}"
    with (
        serving(redis_url, "api", *options) as url,
        httpx.Client(base_url=url, headers=bearer(OTHER), timeout=60) as http,
    ):
        line = f"GET {path}?wait=300"
        with open_request(http, line, "") as first, open_request(http, line, "") as second:
            select([first, second], [], [], 60)
            assert problem(http.get(f"{path}?wait=0")) == (429, "too-many-requests")
            assert http.get(path).status_code == 200
        wait_until(lambda: http.get(f"{path}?wait=0").status_code == 200, what="a free place")


def test_only_a_loss_of_rights_ends_requests() -> None:
    """Giving a token another task must not interrupt its users."""
    before = replace(CALLER, tasks=["a", "b"])
    changes: list[dict[str, Any]] = [{"tasks": ["a"]}, {"tenant": "x"}, {"can_write": False}]

    assert replace(before, tasks=["a", "b", "c"], can_approve=True).has_rights_of(before)
    assert not any(replace(before, **change).has_rights_of(before) for change in changes)


def test_small_requests_do_not_read_large_arguments(new_server: Callable[..., Server]) -> None:
    """Nor does a megabyte of empty lists get checked one by one."""
    server = new_server()

    def sent_bytes() -> int:
        return int(server.ask("INFO", "stats").split(b"total_net_output_bytes:")[1].split()[0])

    async def run() -> None:
        async with served(server.url) as (http, client):
            http.headers.update(bearer("acme"))
            large = await client.tasks.enqueue("add", {"a": "x" * 900_000}, tenant="acme")
            before = sent_bytes()
            body = {"args": {"a": 1}, "options": {"depends_on": [large.id] * 200}}
            (await http.post("/tasks/add", json=body)).raise_for_status()
            (await http.get(f"/tasks/{large.id}")).raise_for_status()
            (await http.post(f"/tasks/{large.id}/cancel")).raise_for_status()
            assert sent_bytes() - before < 500_000

            answer = await http.post(f"/tasks/{large.id}/signals/a", json={"value": [[]] * 100_000})
            assert problem(answer) == (413, "payload-too-large")

    asyncio.run(run())


def test_tasks_behind_a_timer_count_against_max_bytes(
    client: coordq.Client, redis_url: str, namespace: str
) -> None:
    """Their room is free again when they have ended."""
    run_burst(client, agent)
    flow = coordq.Flow("later")
    pause = flow.timer(86_400)
    flow.map(store, list(range(40)), into="item", args={"data": "x" * 10_000}, after=pause)
    handle = client.flows.run(flow)

    async def run() -> None:
        async with coordq.connect_async(redis_url, namespace=namespace) as own:
            policy = CallerPolicy(own, CALLER)
            options = {"depends_on": (await policy.enqueue("store", {})).id}
            client.queues.set("default", max_bytes=400_000)
            with pytest.raises(QueueFull):
                await policy.enqueue("store", {}, options)
            await own.flows.cancel(handle.id)
            assert client.queues.get("default").waiting_bytes == 0
            await policy.enqueue("store", {}, options)
            many = {"data": [0] * 90_000}  # the items of one edit of a plan share a bound
            for _ in range(2):
                await policy.prepare("store", many)
            with pytest.raises(PayloadTooLarge, match="200,000 JSON values"):
                await policy.prepare("store", many)

    asyncio.run(run())


def test_a_page_of_large_a2a_tasks_ends_early(
    client: coordq.Client, redis_url: str, namespace: str
) -> None:
    """The next page has the rest."""

    async def run() -> None:
        async with coordq.connect_async(redis_url, namespace=namespace) as own:
            calls = AgentOperations(
                Owner("store", CallerPolicy(own, CALLER)), "SendMessage", "idle"
            )
            for number in "1234":
                message = {"messageId": number, "parts": [{"data": {"data": "x" * 800_000}}]}
                await calls.send({"message": message, "configuration": {"returnImmediately": True}})
            first, after = await calls.list_page({}, 50, since_ms=0, after=None)
            second, end = await calls.list_page({}, 50, since_ms=0, after=after)
            assert (len(first["tasks"]), len(second["tasks"]), end) == (3, 1, None)

    client.queues.pause("idle")
    with InProcessWorker(client, agent):
        wait_until(lambda: client.agents.list() and client.catalog.names(), what="the agent")
        asyncio.run(run())


def test_idle_requests_without_a_token_do_not_prevent_a_login(
    redis_url: str, namespace: str, tmp_path: Path
) -> None:
    """Anybody can begin a login and never send its form."""
    pytest.importorskip("jinja2")
    tokens = tmp_path / "tokens"
    write_tokens(tokens, "")
    options = ("--namespace", namespace, "--token-file", str(tokens), "--max-open-requests", "1")
    unfinished = {"content-length": "10"}
    with (
        serving(redis_url, "dashboard", *options) as url,
        httpx.Client(base_url=url, timeout=60) as http,
        open_request(http, "POST /", "", **unfinished) as first,
        open_request(http, "POST /", "", **unfinished) as second,
    ):
        select([first, second], [], [], 60)

        assert "set-cookie" in http.post("/", content=f"token={OTHER}").headers
        assert all(read_to_end(one).startswith(b"HTTP/1.1 429") for one in (first, second))
