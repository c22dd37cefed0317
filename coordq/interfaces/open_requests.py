"""Limits each token's concurrent requests, and cancels them if the token loses permissions."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from coordq.interfaces.policy.reporting import log_call
from coordq.interfaces.policy.tokens import Caller, CallersByDigest

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from coordq.interfaces.http_server import HTTPResponse, MakeError

OPEN_MAX: Final = 250
RECHECK_S: Final = 0.5
LAST_WRITE_S: Final = 5
"""The timeout for sending the final error to a caller whose request was cancelled."""
_REVOKED: Final = "The token was removed, or lost permissions, while this request was open."


def default_bound() -> int:
    """Returns the default limit on each token's open requests.

    The limit is at most an eighth of the process's file descriptors, so that one token can use at
    most half of them. The factor of four has two causes:

    - The limit applies separately to requests that wait or stream, and to all other requests.
    - Each request may need two descriptors: its socket and a Redis connection.
    """
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return OPEN_MAX if files == resource.RLIM_INFINITY else min(OPEN_MAX, files // 8)


class OpenRequests:
    """Tracks and limits a server's open requests for each token.

    Requests without a valid token, such as logins, share one limit. When that limit is reached, the
    oldest request is cancelled to make room. If new requests were rejected instead, an attacker
    could block all logins by keeping requests open.
    """

    def __init__(self, callers: CallersByDigest, bound: int | None, make_error: MakeError) -> None:
        self._callers = callers
        self._bound = bound or default_bound()
        self._make_error = make_error
        self._open: dict[tuple[str, bool], list[_RevocableRequest]] = {}

    async def run(
        self, digest: str, app: ASGIApp, scope: Scope, receive: Receive, send: Send
    ) -> None:
        """Passes a request to `app`, unless the caller has too many open requests (429).

        If the token is revoked while the request runs, the request ends with 401. `digest` is the
        digest of the caller's token.
        """
        caller = self._callers.find(digest)
        # Requests that wait for a result or stream output are counted separately, so that a caller
        # with too many of them can still cancel tasks.
        is_wait = scope["path"].endswith("/stream") or b"wait=" in scope.get("query_string", b"")
        key = (digest if caller else "", is_wait)
        requests = self._open.setdefault(key, [])
        if caller is None and len(requests) >= self._bound:
            requests.pop(0).revoke()
        elif len(requests) >= self._bound:
            await self._too_many(caller, scope)(scope, receive, send)
            return

        def is_allowed() -> bool:
            current = self._callers.find(digest)
            return caller is None or (current is not None and current.has_rights_of(caller))

        request = _RevocableRequest(scope, receive, send)
        requests.append(request)
        try:
            if await request.run_while(is_allowed, app):
                return
            if caller is None:
                await request.end_with(self._too_many(caller, scope))
            else:
                log_call(caller, scope["method"], "invalid-token", path=scope["path"])
                headers = {"WWW-Authenticate": "Bearer", "Connection": "close"}
                await request.end_with(self._make_error(401, "invalid-token", _REVOKED, headers))
        finally:
            # A request that was cancelled to make room for a newer request is already gone from the
            # list.
            if request in requests:
                requests.remove(request)
                if not requests:
                    del self._open[key]

    def _too_many(self, caller: Caller | None, scope: Scope) -> HTTPResponse:
        """Logs a request that exceeds the limit, and returns its response."""
        log_call(caller, scope["method"], "too-many-requests", path=scope["path"])
        text = (
            f"This token has {self._bound:,} requests, waits or streams open, which is its limit. "
            "Close some, or ask the server's operator to raise --max-open-requests."
        )
        if caller is None:
            text = "Too many requests without a token are open. Send this one again."
        # Close the connection, or it would keep using a file descriptor.
        headers = {"Retry-After": "1", "Connection": "close"}
        return self._make_error(429, "too-many-requests", text, headers)


class _RevocableRequest:
    def __init__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._scope = scope
        self._receive = receive
        self._send = send
        self._has_begun = False
        self._is_open_stream = False
        self._revocation = asyncio.timeout(None)

    def revoke(self) -> None:
        """Cancels the handling of this request."""
        self._revocation.reschedule(0)

    async def run_while(self, is_allowed: Callable[[], bool], app: ASGIApp) -> bool:
        """Runs `app`, and cancels it if a periodic call to `is_allowed` returns False.

        Returns True if `app` finished, and False if it was cancelled.
        """
        loop = asyncio.get_running_loop()
        revocation = self._revocation
        timer: asyncio.TimerHandle

        def recheck() -> None:
            nonlocal timer
            if is_allowed():
                timer = loop.call_later(RECHECK_S, recheck)
            else:
                self.revoke()

        timer = loop.call_later(RECHECK_S, recheck)
        try:
            async with revocation:
                await app(self._scope, self._receive, self._track_and_send)
        except TimeoutError:
            if not revocation.expired():
                raise
        finally:
            timer.cancel()
        return not revocation.expired()

    async def end_with(self, error: HTTPResponse) -> None:
        """Sends an error as the response, or as the last event of a stream."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_WRITE_S):
                if not self._has_begun:
                    await error(self._scope, self._receive, self._send)
                elif self._is_open_stream:
                    event = f"event: error\ndata: {error.body.strip()}\n\n"
                    await self._send({"type": "http.response.body", "body": event.encode()})

    async def _track_and_send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            content_type = dict(message.get("headers", ())).get(b"content-type", b"")
            self._has_begun = True
            self._is_open_stream = content_type.startswith(b"text/event-stream")
        elif not message.get("more_body"):
            self._is_open_stream = False
        await self._send(message)
