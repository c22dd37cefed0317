"""Serves an ASGI application, and decides who may call it. MCP, A2A and the dashboard use it."""

from __future__ import annotations

import asyncio
import hashlib
import signal
import socket
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import uvicorn
from starlette.datastructures import Headers
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from coordq.errors import InvalidSetting

MAX_BODY_BYTES: Final = 2 << 20
"""Room for the 1 MiB that the arguments of a task may have, and for escaping them."""
MIN_TOKEN_LENGTH: Final = 16
SHUTDOWN_S: Final = 5
"""How long open requests and streams may continue after SIGTERM."""


@dataclass(frozen=True, slots=True)
class Caller:
    """The owner of a bearer token. The scope `write` includes `read`."""

    name: str
    can_write: bool
    is_shared: bool = False
    """Whether several agents use it, so that `name` is not that of an agent."""


LOCAL_CALLER: Final = Caller("local", can_write=True, is_shared=True)
"""The caller of every request to a server without tokens."""


def read_tokens(path: Path) -> dict[str, Caller]:
    """Reads lines of `NAME read|write TOKEN`, and returns the callers by their tokens.

    Raises:
        InvalidSetting: The file is unreadable, has no token, or has an invalid line.

    """
    advice = (
        "Write one caller on each line: a name, read or write, and a token of its own with at "
        f"least {MIN_TOKEN_LENGTH} characters, such as the output of `openssl rand -hex 24`."
    )
    try:
        lines = path.read_text().splitlines()
    except (OSError, UnicodeError) as error:
        raise InvalidSetting(f"The token file {path} cannot be read: {error}.") from None
    callers: dict[str, Caller] = {}
    for number, line in enumerate(lines, 1):
        match line.split():
            case [name, *_] if name.startswith("#"):
                pass
            case [name, "read" | "write" as scope, token] if (
                len(token) >= MIN_TOKEN_LENGTH and token not in callers
            ):
                callers[token] = Caller(name, can_write=scope == "write")
            case [_, *_]:
                raise InvalidSetting(f"Line {number} of {path} is invalid. {advice}")
    if not callers:
        raise InvalidSetting(f"The token file {path} has no token. {advice}")
    return callers


@dataclass(frozen=True, slots=True)
class AccessRules:
    """Who may call a server."""

    tokens: Mapping[str, Caller] = field(default_factory=dict, repr=False)
    """If it is empty, no token is needed."""
    allowed_hosts: Collection[str] = ()
    """The names by which clients reach the server, besides `localhost` and IP addresses."""


class AccessMiddleware:
    """Checks `Host`, `Origin`, the bearer token and the size of the body of each request.

    The application finds the `Caller` in `scope["coordq.caller"]`. The first two checks keep web
    pages from calling a server on the user's machine, directly or by DNS rebinding.
    """

    def __init__(self, app: ASGIApp, rules: AccessRules) -> None:
        self._app = app
        self._hosts = {"localhost", *(host.lower() for host in rules.allowed_hosts)}
        # Tokens are looked up by their digests, which prevents timing attacks.
        self._callers = {_digest(token): caller for token, caller in rules.tokens.items()}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        refusal = None
        if scope["type"] == "http":
            headers = Headers(scope=scope)
            caller = self._authenticate(headers)
            scope["coordq.caller"] = caller
            refusal = self._refusal(headers, caller)
            if refusal is None and "transfer-encoding" in headers:  # no header gives the size
                receive, size = await _read_ahead(receive)
                refusal = _too_large(size)
        app = self._app if refusal is None else refusal
        await app(scope, receive, send)

    def _authenticate(self, headers: Headers) -> Caller | None:
        """Returns the owner of the bearer token, or None if it is missing or unknown."""
        if not self._callers:
            return LOCAL_CALLER
        scheme, _, token = headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer":
            return None
        return self._callers.get(_digest(token.strip()))

    def _refusal(self, headers: Headers, caller: Caller | None) -> Response | None:
        """Returns the response that refuses a request, or None if the request may pass."""
        host = headers.get("host", "")
        origin = headers.get("origin")
        name = _host_name(f"//{host}")
        if name not in self._hosts and not _is_address(name):
            text = f"This server does not answer to {name!r}. If it should, add --allow-host."
            if "text/html" in headers.get("accept", ""):  # a person with a browser
                return PlainTextResponse(text, 421)
            return error_response(421, "foreign-host", text)
        if origin is not None and origin.partition("://")[2] != host:
            return error_response(
                403, "foreign-origin", f"Web pages from {origin} may not call coordq."
            )
        if caller is None:
            text = "The token is missing or unknown. Send `Authorization: Bearer TOKEN`."
            return error_response(401, "invalid-token", text, {"WWW-Authenticate": "Bearer"})
        return _too_large(int(headers.get("content-length", 0)))


def _too_large(size: int) -> JSONResponse | None:
    text = f"A request may have {MAX_BODY_BYTES:,} bytes. Send a reference to the data."
    return error_response(413, "payload-too-large", text) if size > MAX_BODY_BYTES else None


async def _read_ahead(receive: Receive) -> tuple[Receive, int]:
    """Reads a chunked body up to the limit. Returns a `receive` that repeats it, and its size."""
    body = bytearray()
    last = {"more_body": True}
    while last.get("more_body") and len(body) <= MAX_BODY_BYTES:
        message = await receive()
        last = dict(message)
        body += message.get("body", b"")
    unread = [{**last, "body": bytes(body)}]

    async def again() -> Message:
        return unread.pop() if unread else await receive()

    return again, len(body)


def error_response(
    status: int, code: str, message: str, headers: Mapping[str, str] | None = None
) -> JSONResponse:
    """Returns a JSON-RPC error, which the clients of both protocols can show."""
    error = {"code": -32000, "message": f"{code}: {message}"}
    return JSONResponse({"jsonrpc": "2.0", "id": None, "error": error}, status, headers)


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


def _host_name(url: str) -> str:
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


def _is_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


def listen(host: str, port: int, rules: AccessRules) -> tuple[socket.socket, str]:
    """Opens the port, and returns the socket and its URL.

    Raises:
        InvalidSetting: The port is in use, or other machines could call without a token.

    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family)
    except OSError as error:
        raise InvalidSetting(
            f"Cannot listen on {host}:{port}: {error.strerror}. Choose another --host or --port."
        ) from None
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or each body waits for 40 ms
    address, port = listener.getsockname()[:2]
    others_can_call = rules.allowed_hosts or not ip_address(address).is_loopback
    if others_can_call and not rules.tokens:
        listener.close()
        raise InvalidSetting(
            "With this --host or --allow-host, other machines could call the server without a "
            "token. Give --token-file, or set COORDQ_TOKEN."
        )
    url_host = f"[{host}]" if ":" in host else host
    return listener, f"http://{url_host}:{port}"


async def serve(
    app: ASGIApp, listener: socket.socket, rules: AccessRules, on_ready: Callable[[], None]
) -> None:
    """Serves `app` behind the access checks, until SIGINT or SIGTERM."""
    guarded = AccessMiddleware(app, rules)

    async def stoppable(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await guarded(scope, receive, send)
        except asyncio.CancelledError:  # after SHUTDOWN_S; uvicorn would answer 500
            if scope["type"] != "http":
                raise
            text = "The server has stopped during the request. Send it again."
            with suppress(RuntimeError):  # the response has begun
                await error_response(503, "server-stopped", text)(scope, receive, send)

    config = uvicorn.Config(
        stoppable,
        log_config=None,
        access_log=False,
        ws="none",
        timeout_graceful_shutdown=SHUTDOWN_S,
    )
    server = uvicorn.Server(config)
    for number in (signal.SIGINT, signal.SIGTERM):  # uvicorn raises the signal again at its end
        signal.signal(number, server.handle_exit)
    on_ready()
    await server.serve([listener])
