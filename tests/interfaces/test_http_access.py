"""The checks in front of all servers: host, origin, token and size."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from coordq.errors import InvalidSetting
from coordq.interfaces.http_server import (
    MAX_BODY_BYTES,
    AccessMiddleware,
    AccessRules,
    HTTPResponse,
    listen,
    read_whole_body,
    run_until_disconnect,
)
from coordq.interfaces.policy.tokens import Caller, TokenFile

TOKENS = {"secret": Caller("ada", can_write=True)}
CLOSED = AccessRules(TOKENS, allowed_hosts=["Queue.example"])
ADA = {"Authorization": "Bearer secret"}


async def echo(scope: Any, receive: Any, send: Any) -> None:
    """Answers with what has reached it."""
    seen = {name: scope.get(name) for name in ("scheme", "path", "root_path")}
    seen["caller"] = getattr(scope["coordq.caller"], "name", "nobody")
    seen["size"] = len((await read_whole_body(receive))["body"])
    await HTTPResponse(200, json.dumps(seen))(scope, receive, send)


async def ask(app: AccessMiddleware, line: str = "POST /", **request: Any) -> httpx.Response:
    method, path = line.split()
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        return await http.request(method, f"http://localhost{path}", **request)


def outcome(response: httpx.Response) -> str:
    """The name of the caller, or the status and the code of the refusal."""
    if response.is_success:
        return str(response.json()["caller"])
    return f"{response.status_code} {response.json()['error']['message'].partition(':')[0]}"


async def test_a_request_needs_a_known_host_its_own_origin_and_a_token() -> None:
    """A web page in the user's browser can reach a server on loopback."""
    cases: list[tuple[dict[str, str], str]] = [
        ({}, "ada"),
        ({"Authorization": "bearer  secret "}, "ada"),
        ({"Authorization": "Basic secret"}, "401 invalid-token"),
        ({"Authorization": "Bearer wrong"}, "401 invalid-token"),
        ({"Authorization": ""}, "401 invalid-token"),
        ({"Host": "queue.EXAMPLE:8077"}, "ada"),
        ({"Host": "192.0.2.1:80"}, "ada"),
        ({"Host": "[::1]:80"}, "ada"),
        ({"Host": "evil.example"}, "421 foreign-host"),
        ({"Host": "localhost.evil.example"}, "421 foreign-host"),
        ({"Host": "[broken"}, "421 foreign-host"),
        ({"Host": ""}, "421 foreign-host"),
        ({"Origin": "https://localhost"}, "ada"),
        ({"Origin": "http://localhost:1"}, "403 foreign-origin"),
        ({"Origin": "http://evil.example"}, "403 foreign-origin"),
        ({"Origin": "null", "Accept": "text/html"}, "403 foreign-origin"),
        ({"X-Forwarded-For": "192.0.2.1"}, "ada"),
    ]
    app = AccessMiddleware(echo, CLOSED)
    for headers, expected in cases:
        assert outcome(await ask(app, headers=ADA | headers)) == expected, headers

    assert (await ask(app)).headers["www-authenticate"] == "Bearer"
    page = await ask(app, headers={"Host": "evil.example", "Accept": "text/html"})
    assert (page.status_code, page.text[:11]) == (421, "This server")


async def test_a_server_whose_last_token_is_removed_refuses_everybody(tmp_path: Path) -> None:
    """It must not take itself for a server that needs no tokens."""
    path = tmp_path / "tokens"
    path.write_text(f"ada write {'a' * 16}")
    os.utime(path, (1, 1))
    app = AccessMiddleware(echo, AccessRules(TokenFile(path, {})))
    headers = {"Authorization": f"Bearer {'a' * 16}"}
    assert outcome(await ask(app, headers=headers)) == "ada"

    path.unlink()

    assert [outcome(await ask(app, headers=headers)) for _ in range(2)] == ["401 invalid-token"] * 2


async def test_only_probes_and_reads_of_public_paths_need_no_token() -> None:
    """A wrong token is refused also there, so that its owner learns of it."""
    app = AccessMiddleware(echo, CLOSED, public_paths="*/card")
    for line, headers, expected in [
        ("GET /a/card", {}, "nobody"),
        ("GET /a/card", ADA, "ada"),
        ("GET /a/card", {"Authorization": "Bearer wrong"}, "401 invalid-token"),
        ("GET /a/card", {"Host": "evil.example"}, "421 foreign-host"),
        ("POST /a/card", {}, "401 invalid-token"),
        ("GET /a", {}, "401 invalid-token"),
        ("GET /a/healthz", {}, "401 invalid-token"),
    ]:
        assert outcome(await ask(app, line, headers=headers)) == expected, (line, headers)

    probe = await ask(app, "GET /healthz", headers={"Host": "pod"})
    assert (probe.json(), probe.headers["content-length"]) == ({"healthy": True}, "16")


@pytest.mark.parametrize("is_chunked", [False, True])
async def test_a_body_is_accepted_up_to_the_limit(*, is_chunked: bool) -> None:
    """A chunked body has no header with its size, and may never end."""
    read: list[int] = []

    async def chunks(sizes: list[int]) -> AsyncIterator[bytes]:
        for size in sizes:
            read.append(size)
            yield b" " * size

    async def post(*sizes: int, headers: dict[str, str] = ADA) -> httpx.Response:
        read.clear()
        length = {} if is_chunked else {"Content-Length": str(sum(sizes))}
        app = AccessMiddleware(echo, CLOSED)
        return await ask(app, content=chunks(list(sizes)), headers=headers | length)

    assert (await post(MAX_BODY_BYTES - 1, 1)).json()["size"] == MAX_BODY_BYTES
    assert outcome(await post(MAX_BODY_BYTES, 1, 5)) == "413 payload-too-large"
    assert read == ([MAX_BODY_BYTES, 1] if is_chunked else [])
    assert (outcome(await post(1, headers={})), read) == ("401 invalid-token", [])


async def test_the_application_sees_the_path_and_scheme_that_the_client_sent() -> None:
    """Some proxies remove the prefix, and others pass it on."""
    app = AccessMiddleware(echo, AccessRules(path_prefix="/q"))
    page = {"Accept": "text/html"}
    for path, headers, expected in [
        ("/q/tasks", {}, "http /q/tasks"),
        ("/tasks", page, "http /q/tasks"),
        ("/queues", {}, "http /q/queues"),
        ("/q", page, "http /q/"),
        ("/q", {}, "http /q/q"),
        ("/tasks", {"X-Forwarded-Proto": "https"}, "https /q/tasks"),
    ]:
        seen = (await ask(app, f"GET {path}", headers=headers)).json()
        assert (f"{seen['scheme']} {seen['path']}", seen["root_path"]) == (expected, "/q")
    assert (await ask(app, "GET /q/healthz")).json() == {"healthy": True}


async def test_the_start_of_an_application_is_not_checked() -> None:
    """The events of its lifespan have no headers."""
    reached = []

    async def app(scope: Any, _receive: Any, _send: Any) -> None:
        reached.append(scope)

    messages: asyncio.Queue[Any] = asyncio.Queue()
    await AccessMiddleware(app, CLOSED)({"type": "lifespan"}, messages.get, messages.put)

    assert reached == [{"type": "lifespan"}]


async def test_work_for_a_caller_ends_when_it_hangs_up() -> None:
    """Otherwise each abandoned request would follow its task for as long as no worker runs it."""
    incoming: asyncio.Queue[Any] = asyncio.Queue()
    incoming.put_nowait({"type": "http.request"})

    async def slow() -> str:
        for _ in range(10):
            await asyncio.sleep(0)
        return "done"

    assert await run_until_disconnect(incoming.get, slow()) == "done"
    incoming.put_nowait({"type": "http.disconnect"})
    assert await run_until_disconnect(incoming.get, slow()) is None


def test_only_a_server_with_tokens_listens_for_other_machines() -> None:
    """A mistake in the options must not leave the queue open to the network."""
    everywhere = "0.0.0.0"
    for host, rules in [("127.0.0.1", AccessRules(path_prefix="/q")), (everywhere, CLOSED)]:
        listener, url = listen(host, 0, rules)
        with listener:
            port = listener.getsockname()[1]
            assert url == f"http://{host}:{port}{rules.path_prefix}"
            with pytest.raises(InvalidSetting, match="Choose another"):
                listen(host, port, rules)
    for host, rules in [(everywhere, AccessRules()), ("127.0.0.1", AccessRules({}, ["example"]))]:
        with pytest.raises(InvalidSetting, match="without a token"):
            listen(host, 0, rules)
