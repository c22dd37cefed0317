"""The ASGI server and access control shared by the dashboard, HTTP API, MCP and A2A servers."""

from __future__ import annotations

import asyncio
import hashlib
import json
import signal
import socket
from collections.abc import Callable, Collection, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from http import HTTPStatus
from importlib import import_module
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote, urlsplit

from coordq.base.json_fields import plain
from coordq.errors import InvalidSetting, missing_extra
from coordq.interfaces.open_requests import OpenRequests
from coordq.interfaces.policy.reporting import log_call
from coordq.interfaces.policy.tokens import LOCAL_CALLER, Caller, CallersByDigest

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

MAX_BODY_BYTES: Final = 2 << 20
"""The maximum request size: 1 MiB of task arguments, plus room for JSON escaping."""
TOO_LARGE: Final = f"The request limit is {MAX_BODY_BYTES:,} bytes. Send a reference to the data."
SHUTDOWN_S: Final = 5
"""How long open requests and streams may continue after SIGTERM."""
HEALTH_PATH: Final = "/healthz"


@dataclass(frozen=True, slots=True)
class HTTPResponse:
    """A complete response, which sends itself as an ASGI application."""

    status: int
    body: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)

    async def __call__(self, _scope: Scope, _receive: Receive, send: Send) -> None:
        body = self.body.encode()
        length = {} if self.status == HTTPStatus.NO_CONTENT else {"content-length": str(len(body))}
        headers = {**self.headers, **length}
        pairs = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
        await send({"type": "http.response.start", "status": self.status, "headers": pairs})
        await send({"type": "http.response.body", "body": body})


HEALTHY: Final = HTTPResponse(
    200, '{"healthy":true}', {"Content-Type": "application/json", "Cache-Control": "no-store"}
)
"""The response to /healthz.

It does not depend on Redis. A failed health check typically restarts this server, which would not
fix a Redis outage.
"""
MakeError = Callable[[int, str, str, Mapping[str, str] | None], HTTPResponse]
"""Builds an error response in a server's protocol from a status, code, message and headers."""


class _Refusal(NamedTuple):
    status: int
    code: str
    message: str
    headers: Mapping[str, str] | None = None


@dataclass(frozen=True, slots=True)
class AccessRules:
    """Who may call a server."""

    tokens: Mapping[str, Caller] = field(default_factory=dict, repr=False)
    """Maps bearer tokens to their callers. If it is empty, no token is required."""
    allowed_hosts: Collection[str] = ()
    """The names by which clients reach the server, besides `localhost` and IP addresses."""
    path_prefix: str = ""
    """The URL prefix used by a reverse proxy, such as `/queue`. A mounted app does not need it."""
    max_open_requests: int | None = None
    """The maximum number of concurrent requests for each token.

    Requests that wait for a task or stream its output are counted separately from all other
    requests, and each kind has this limit. None means 250, or an eighth of the process's open file
    limit if that is less.
    """


class AccessMiddleware:
    """Checks `Host`, `Origin`, the bearer token and the size of the body of each request.

    The application finds the `Caller` in `scope["coordq.caller"]`. The `Host` and `Origin` checks
    keep web pages from calling a server on the user's machine, directly or by DNS rebinding.
    /healthz is exempt, because health probes have neither a token nor the right host name.

    A GET request needs no token if its path matches the glob `public_paths`. Without a token, its
    caller is None.
    """

    def __init__(
        self,
        app: ASGIApp,
        rules: AccessRules,
        make_error: MakeError | None = None,
        *,
        public_paths: str = "",
    ) -> None:
        self._public_paths = public_paths
        self._app = app
        self._prefix = rules.path_prefix
        self._make_error = make_error or error_response
        self._hosts = {"localhost", *(host.lower() for host in rules.allowed_hosts)}
        # Decide at startup whether tokens are required. Removing the last token later must not turn
        # authentication off.
        self._needs_token = bool(rules.tokens)
        self._callers = CallersByDigest(rules.tokens, _digest)
        self._open = OpenRequests(self._callers, rules.max_open_requests, self._make_error)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        headers = read_headers(scope)
        scope = _restore_proxied_scope(scope, headers, self._prefix)
        if scope["path"].removeprefix(scope.get("root_path", "")) == HEALTH_PATH:
            await HEALTHY(scope, receive, send)
            return
        scheme, _, token = headers.get("authorization", "").partition(" ")
        digest = _digest(token.strip()) if scheme.lower() == "bearer" else ""
        caller = self._callers.find(digest) if self._needs_token else LOCAL_CALLER
        scope["coordq.caller"] = caller
        is_anonymous_get = scope["method"] == "GET" and "authorization" not in headers
        is_public = is_anonymous_get and fnmatchcase(scope["path"] or "/", self._public_paths)
        refusal = self._refusal(headers, may_enter=is_public or caller is not None)
        if refusal is not None:
            await self._refuse(refusal, scope)(scope, receive, send)
            return
        app = self._measure_body if "transfer-encoding" in headers else self._app
        if self._needs_token:
            await self._open.run(digest, app, scope, receive, send)
        else:
            await app(scope, receive, send)

    async def _measure_body(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Buffers a chunked request, and passes it to the application unless it is too large."""
        unread = [await read_whole_body(receive)]
        refusal = _too_large(len(unread[0]["body"]))
        app = self._app if refusal is None else self._refuse(refusal, scope)
        await app(scope, partial(_receive_after, unread, receive), send)

    def _refuse(self, refusal: _Refusal, scope: Scope) -> ASGIApp:
        """Logs a rejected request, and returns the error response."""
        log_call(scope["coordq.caller"], scope["method"], refusal.code, path=scope["path"])
        if refusal.code == "foreign-host" and "text/html" in read_headers(scope).get("accept", ""):
            for_a_person = {"Content-Type": "text/plain; charset=utf-8"}
            return HTTPResponse(refusal.status, refusal.message, for_a_person)
        return self._make_error(*refusal)

    def _refusal(self, headers: Mapping[str, str], *, may_enter: bool) -> _Refusal | None:
        """Returns the reason for rejecting a request, or None if the request is allowed."""
        host = headers.get("host", "")
        origin = headers.get("origin")
        name = ""
        try:
            name = urlsplit(f"//{host}").hostname or ""
            if name not in self._hosts:
                # Accept an unlisted host only if it is an IP address. That is safe, because a DNS
                # rebinding attack needs a host name.
                ip_address(name)
        except ValueError:
            text = (
                f"This server does not answer to {name!r}. If it should, add --allow-host, or "
                "`allowed_hosts` where it is mounted."
            )
            return _Refusal(421, "foreign-host", text)
        if origin is not None and origin.partition("://")[2] != host:
            return _Refusal(403, "foreign-origin", f"Web pages from {origin} may not call coordq.")
        if not may_enter:
            text = "The token is missing or unknown. Send `Authorization: Bearer TOKEN`."
            challenge = {"WWW-Authenticate": "Bearer", "Connection": "close"}
            return _Refusal(401, "invalid-token", text, challenge)
        return _too_large(int(headers.get("content-length", 0)))


def _restore_proxied_scope(scope: Scope, headers: Mapping[str, str], prefix: str) -> Scope:
    """Returns the ASGI scope with the scheme and path that the client sent to the reverse proxy.

    Links and redirects are built from these values. Trusting X-Forwarded-Proto is safe, because a
    client that forges the header changes only its own response.
    """
    scope = dict(scope)
    if headers.get("x-forwarded-proto") == "https":
        scope["scheme"] = "https"
    if prefix:
        path = scope["path"]
        # Add the URL prefix back if the proxy stripped it. Only some proxies do.
        if not path.startswith(f"{prefix}/"):
            is_index = path == prefix and "text/html" in headers.get("accept", "")
            scope["path"] = prefix + ("/" if is_index else path)
            scope["raw_path"] = quote(scope["path"]).encode()
        scope["root_path"] = prefix
    return scope


def read_headers(scope: Scope) -> dict[str, str]:
    """Returns the request headers by lowercase name. For a repeated header, the first one wins."""
    pairs = reversed(list(scope["headers"]))
    return {name.decode("latin-1"): value.decode("latin-1") for name, value in pairs}


def _too_large(size: int) -> _Refusal | None:
    return _Refusal(413, "payload-too-large", TOO_LARGE) if size > MAX_BODY_BYTES else None


async def read_whole_body(receive: Receive) -> Message:
    """Reads a request body until it ends or exceeds the limit, and returns it as one message."""
    body = bytearray()
    last: Message = {"more_body": True}
    while last.get("more_body") and len(body) <= MAX_BODY_BYTES:
        last = await receive()
        body += last.get("body", b"")
    return {**last, "body": bytes(body)}


async def _receive_after(unread: list[Message], receive: Receive) -> Message:
    return unread.pop() if unread else await receive()


async def run_until_disconnect(receive: Receive, work: Coroutine[Any, Any, Any]) -> Any:
    """Returns the result of a coroutine, or cancels it and returns None if the client leaves."""

    async def wait_for_disconnect() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass

    try:
        async with asyncio.TaskGroup() as group:
            running = [group.create_task(part) for part in (work, wait_for_disconnect())]
            await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            for task in running:
                task.cancel()
    # Unwrap the error, because its class determines the HTTP response.
    except ExceptionGroup as failed:
        raise failed.exceptions[0] from None
    return None if running[0].cancelled() else running[0].result()


def to_json(value: Any) -> str:
    """Returns compact JSON, escaped to ASCII because strings may contain lone surrogates."""
    return json.dumps(plain(value), separators=(",", ":"))


def error_response(
    status: int, code: str, message: str, headers: Mapping[str, str] | None = None
) -> HTTPResponse:
    """Returns a JSON-RPC error response, which both MCP and A2A clients understand."""
    error = {"code": -32000, "message": f"{code}: {message}"}
    body = to_json({"jsonrpc": "2.0", "id": None, "error": error})
    return HTTPResponse(status, body, {"Content-Type": "application/json", **(headers or {})})


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


def import_on_demand(package: str, subject: str, extra: str, name: str) -> object:
    """Imports `create_app` on first use, as the `__getattr__` of a server's package.

    The rest of the package can then be imported without the optional dependencies in `extra`.
    """
    if name != "create_app":
        raise AttributeError(name)
    try:
        import_module("uvicorn")  # Report a missing uvicorn now, before the server starts.
        return import_module(f"{package}.app").create_app
    except ModuleNotFoundError as missing:
        raise missing_extra(f"{subject} needs the module {missing.name}", extra) from missing


def listen(host: str, port: int, rules: AccessRules) -> tuple[socket.socket, str]:
    """Opens the port, and returns the socket and its URL.

    Raises:
        InvalidSetting: The port is in use, or it is meant for other machines, which have no token.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family)
    except OSError as error:
        raise InvalidSetting(
            f"Cannot listen on {host}:{port}: {error.strerror}. Choose another --host or --port."
        ) from None
    # Without TCP_NODELAY, each response body is delayed by 40 ms.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    address, port = listener.getsockname()[:2]
    others_can_call = rules.allowed_hosts or not ip_address(address).is_loopback
    if others_can_call and not rules.tokens:
        listener.close()
        raise InvalidSetting(
            "This --host or --allow-host is for other machines, which cannot call without a token. "
            "Give --token-file, or set COORDQ_TOKEN."
        )
    url_host = f"[{host}]" if ":" in host else host
    return listener, f"http://{url_host}:{port}{rules.path_prefix}"


async def serve(
    app: ASGIApp,
    listener: socket.socket,
    rules: AccessRules,
    on_ready: Callable[[], None],
    make_error: MakeError = error_response,
    *,
    public_paths: str = "",
) -> None:
    """Serves `app` behind the access checks, until SIGINT or SIGTERM."""
    import uvicorn  # Imported here so that the rest of this module works without the `web` extra.

    guarded = AccessMiddleware(app, rules, make_error, public_paths=public_paths)

    async def stoppable(scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await guarded(scope, receive, send)
        # At shutdown, Uvicorn cancels requests that are still open after SHUTDOWN_S. Respond with a
        # 503 that invites a retry, instead of Uvicorn's 500.
        except asyncio.CancelledError:
            if scope["type"] != "http":
                raise
            text = "The server has stopped during the request. Send it again."
            response = make_error(503, "server-stopped", text, {"Retry-After": "1"})
            with suppress(RuntimeError):  # The response may already have started.
                await response(scope, receive, send)

    config = uvicorn.Config(
        stoppable,
        log_config=None,
        access_log=False,
        ws="none",
        timeout_graceful_shutdown=SHUTDOWN_S,
    )
    server = uvicorn.Server(config)
    # Install our own signal handlers first. After shutting down, Uvicorn restores the previous
    # handlers and raises the signal again. The default handler would then kill the process.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, server.handle_exit)
    on_ready()
    await server.serve([listener])
