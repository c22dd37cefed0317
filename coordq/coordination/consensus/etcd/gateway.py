"""Sends single requests to the JSON gateway of etcd members, and translates their errors."""

from __future__ import annotations

import logging
import os
import ssl
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import httpx

from coordq.base.json_fields import read_json
from coordq.coordination.consensus.store_url import StoreURL
from coordq.errors import (
    CoordqError,
    InvalidInput,
    PayloadTooLarge,
    StoreAccessDenied,
    StoreFull,
    UnsafeServer,
)

EtcdJSON = dict[str, Any]
"""A request or reply. 64-bit numbers are strings, bytes are base64, and zero values are omitted."""
IDLE_CONNECTIONS_MAX: Final = 32
_LOGIN_NEEDED: Final = ("user name is empty", "invalid auth token", "revision of auth store is old")
_WITHOUT_EFFECT: Final = ("etcdserver: no leader", "not supported for learner", *_LOGIN_NEEDED)
_FINAL_ERRORS: Final[dict[str, tuple[type[CoordqError], str]]] = {
    "database space exceeded": (
        StoreFull,
        (
            "It keeps every old version unless it runs with --auto-compaction-retention=1h. Run "
            "`etcdctl compact`, `etcdctl defrag` and `etcdctl alarm disarm`, or raise "
            "--quota-backend-bytes. Then read back what you wrote: etcd may have applied it."
        ),
    ),
    "corrupt cluster": (UnsafeServer, "Replace the member that `etcdctl alarm list` names."),
    "request is too large": (PayloadTooLarge, "Raise its --max-request-bytes to 1572864."),
    "message larger than max": (PayloadTooLarge, "Raise its --max-request-bytes to 1572864."),
    "authentication failed": (StoreAccessDenied, "Check the user and the password in the URL."),
    "etcdserver: permission denied": (
        StoreAccessDenied,
        "Give the user read or readwrite on the prefix coordq/. Changing voters needs role root.",
    ),
    "CommonName of client": (
        StoreAccessDenied,
        "Use a client certificate without a common name, and USER:PASSWORD@ in the URL.",
    ),
}
_log = logging.getLogger("coordq.consensus")


class EtcdRequestFailed(Exception):
    """A request failed at one member; it may succeed at another one, or later."""

    def __init__(self, reason: str, *, sent: bool = True) -> None:
        super().__init__(reason)
        self.needs_login = any(text in reason for text in _LOGIN_NEEDED)
        self.is_tls_error = "[SSL" in reason and "EOF" not in reason
        self.may_take_effect = sent and not any(text in reason for text in _WITHOUT_EFFECT)


class EtcdHTTP:
    """A pool of HTTP connections to etcd members, without proxies, redirects or timeouts.

    Each request has exclusive use of an httpx transport, which is closed after any failure. httpx's
    own shared pool is avoided, because it can leak the connection of a cancelled request, and is
    slow with many watches.

    Each transport serves one address, so that it holds only one connection. A transport with
    several connections could leak some of them if its `aclose` call were cancelled.
    """

    def __init__(self, url: StoreURL) -> None:
        self.token = ""
        self.scheme = "https" if url.tls else "http"
        self._url = url
        self._tls_files = self._stat_tls_files()
        self._tls = url.ssl_context() if url.tls else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._idle: defaultdict[str, list[httpx.AsyncHTTPTransport]] = defaultdict(list)
        self._closed = False

    def _stat_tls_files(self) -> list[tuple[int, int, int]]:
        with suppress(OSError):
            stats = map(os.stat, self._url.tls_files.values())
            return [(stat.st_ino, stat.st_size, stat.st_ctime_ns) for stat in stats]
        return []

    async def _reload_tls_files(self) -> None:
        """Reloads the TLS files if they have changed.

        A half-written file fails to load, and is tried again when it next changes.
        """
        if (files := self._stat_tls_files()) != self._tls_files:
            self._tls_files = files
            try:
                self._tls = self._url.ssl_context()
                # Close the idle transports, which still use the old certificates.
                await self._close_idle()
            except InvalidInput as error:
                _log.warning("the previous certificates for etcd stay in use: %s", error)

    async def request(
        self, address: str, path: str, body: EtcdJSON | None, *, needs_leader: bool = False
    ) -> EtcdJSON:
        """Sends a POST request, or a GET request if there is no body, and returns the reply."""
        async with self.stream(address, path, body, needs_leader=needs_leader) as response:
            return parse_reply(address, await response.aread(), response.status_code)

    @asynccontextmanager
    async def stream(
        self, address: str, path: str, body: EtcdJSON | None, *, needs_leader: bool
    ) -> AsyncIterator[httpx.Response]:
        """Sends a request and yields the unread response.

        With `needs_leader`, a member that has no leader rejects the request.
        """
        headers = {"Grpc-Metadata-Hasleader": "true"} if needs_leader else {}
        if self.token:
            headers["Authorization"] = self.token
        method = "GET" if body is None else "POST"
        url = f"{self.scheme}://{address}{path}"
        await self._reload_tls_files()
        idle = self._idle[address]
        tls = self._tls
        transport = idle.pop() if idle else httpx.AsyncHTTPTransport(verify=tls)
        reusable = False
        sockets = []

        async def trace(event: str, facts: dict[str, Any]) -> None:
            if event == "connection.connect_tcp.complete":
                sockets.append(facts["return_value"])

        try:
            request = httpx.Request(method, url, json=body, headers=headers)
            request.extensions["trace"] = trace
            response = await transport.handle_async_request(request)
            yield response
            reusable = response.is_closed and len(idle) < IDLE_CONNECTIONS_MAX
        except (httpx.HTTPError, OSError) as error:
            sent = not isinstance(error, httpx.ConnectError)
            raise EtcdRequestFailed(str(error) or "the connection broke", sent=sent) from None
        finally:
            if reusable and tls is self._tls and not self._closed:
                idle.append(transport)
            else:
                # Close the sockets too, because httpx leaves a socket open if its TLS handshake is
                # cancelled.
                for opened in (transport, *sockets):
                    await opened.aclose()

    async def close(self) -> None:
        """Closes the idle connections now, and the others when their requests end."""
        self._closed = True
        await self._close_idle()

    async def _close_idle(self) -> None:
        for idle in list(self._idle.values()):
            while idle:
                await idle.pop().aclose()


def parse_reply(address: str, text: bytes | str, status: int) -> EtcdJSON:
    """Parses an etcd member's reply.

    For an error reply, raises EtcdRequestFailed if trying another member may help. Otherwise raises
    a CoordqError.
    """
    try:
        reply = read_json(text)
    except ValueError:
        reply = None
    if not isinstance(reply, dict):
        reason = f"HTTP {status} {text[:120]!r}, not a reply of etcd's --enable-grpc-gateway"
    elif status == httpx.codes.OK and "error" not in reply:
        return reply
    else:
        reason = str(reply.get("message") or reply.get("error"))[:300]
    for sign, (error, advice) in _FINAL_ERRORS.items():
        if sign in reason:
            message = f"etcd at {address} rejected the request: {reason}. {advice}"
            raise error(message, address=address, etcd_error=reason)
    raise EtcdRequestFailed(reason)
