"""Serves a process's health checks and metrics over HTTP.

- /healthz returns 200 while the event loops of the process and all its children are running. It
  ignores Redis, because restarting the process cannot bring Redis back.
- /readyz returns 200 while the process is healthy, can reach Redis and accepts work.

Otherwise both return 503, with the reasons in a JSON body. More pages can be added, such as
/metrics. Each request is read in a thread, and its response is built on the event loop.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import socketserver
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import CancelledError
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from ipaddress import ip_address
from typing import Any, Final
from urllib.parse import parse_qs

from coordq.base import features
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError, InvalidOption, RedisUnreachable
from coordq.work.process.redis_outages import OutageLog

REQUEST_S: Final = 5.0
"""How long the server waits for data from a client."""
CLIENTS_MAX: Final = 32
"""The maximum number of open connections, each of which has a thread.

At the limit, the oldest connection is closed, so that slow clients cannot lock out a health probe.
"""
PAGE_S: Final = 20.0
RECONNECT_S: Final = 0.5
_PROMETHEUS_TEXT: Final = "text/plain; version=0.0.4; charset=utf-8"

Facts = Callable[[], dict[str, Any]]
Body = dict[str, Any] | list[Any] | bytes
Page = Callable[[dict[str, list[str]]], Awaitable[Body]]
"""Builds a JSON or metrics response from query parameters. A CoordqError results in a 503."""
Answer = tuple[HTTPStatus, Body]

_log = logging.getLogger("coordq")


class HealthServer:
    """Serves the health pages of a process: `open` it, `connect` to Redis, then `attach` it."""

    def __init__(self, path_prefix: str = "") -> None:
        self._path_prefix = path_prefix
        self._facts: Facts = lambda: {"healthy": True, "ready": False, "state": "starting"}
        self._exporter: Any = None
        self._pages: dict[str, Page] | None = None
        self._server: _Server | None = None
        self.address = ""
        """The server's public `host:port`. Empty until the server is listening."""

    async def connect(self, open_engine: Callable[[], Awaitable[AsyncEngine]]) -> AsyncEngine:
        """Connects to Redis.

        If the health server is listening, this retries until Redis answers. Without the server,
        RedisUnreachable propagates.
        """
        outage = OutageLog(_log, meanwhile="waiting to start")
        while True:
            try:
                return await open_engine()
            except RedisUnreachable as error:
                if self._server is None:
                    raise
                outage.failed(error)
                await asyncio.sleep(RECONNECT_S)

    def attach(
        self, facts: Facts, engine: AsyncEngine, role: str, pages: Mapping[str, Page] | None = None
    ) -> None:
        """Starts serving the process's real status, /metrics and any additional pages.

        Args:
            facts: Returns the status of the process.
            engine: The namespace that the process serves.
            role: "worker", "supervisor" or "metrics"; it decides what /metrics contains.
            pages: Additional pages, keyed by path.
        """
        self._facts = facts
        with features.loading:
            from coordq.interfaces.metrics.exporter import MetricsExporter
        self._exporter = MetricsExporter(engine, role, facts)
        self._pages = {"/metrics": self._exporter.page, **(pages or {})}
        if role != "worker":
            self._pages["/targets"] = self._exporter.targets

    async def start(self, host: str, port: int, *, log: logging.Logger) -> None:
        """Listens and logs the address. Raises InvalidOption."""
        bound_port = await self.open(host, port)
        log.info("health at http://%s:%d/healthz", host, bound_port)

    async def open(self, host: str, port: int) -> int:
        """Starts listening and returns the port. Port 0 picks a free port. Raises InvalidOption."""
        loop = asyncio.get_running_loop()

        def answer(target: str) -> Answer:
            return asyncio.run_coroutine_threadsafe(self._answer(target), loop).result(PAGE_S)

        try:
            server = self._server = _Server(host, port, answer)
        except OSError as error:
            raise InvalidOption(
                f"Health checks cannot be served at {host}:{port}: {error.strerror or error}. "
                "Each process needs its own port. Use port 0 to pick a free port.",
                option="health_port",
            ) from error
        loop.add_reader(server.fileno(), server.handle_request)
        bound, port = server.socket.getsockname()[:2]
        host = socket.gethostname() if ip_address(bound).is_unspecified else bound
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        return int(port)

    async def close(self) -> None:
        """Stops listening."""
        if self._server is not None:
            asyncio.get_running_loop().remove_reader(self._server.fileno())
            self._server.server_close()
        if self._exporter is not None:
            await self._exporter.close()

    async def _answer(self, target: str) -> Answer:
        """Returns the status and body for `target`, which is a request's path and query."""
        path, _, query = target.partition("?")
        # Strip the path prefix, unless a proxy has already done so.
        if path.startswith(f"{self._path_prefix}/"):
            path = path.removeprefix(self._path_prefix)
        if path in {"/healthz", "/readyz"}:
            facts = self._facts()
            # Ask Redis now if the process does not monitor its own connection ("ready" is None).
            if path == "/readyz" and facts["ready"] is None:
                facts["ready"] = await self._exporter.redis_answers()
            is_ok = facts["healthy" if path == "/healthz" else "ready"]
            status = HTTPStatus.OK if is_ok else HTTPStatus.SERVICE_UNAVAILABLE
            return status, facts
        if self._pages is None:
            return HTTPStatus.SERVICE_UNAVAILABLE, self._facts()
        if path not in self._pages:
            return HTTPStatus.NOT_FOUND, {}
        try:
            return HTTPStatus.OK, await self._pages[path](parse_qs(query))
        except CoordqError as error:
            return HTTPStatus.SERVICE_UNAVAILABLE, {"error": str(error), "code": error.code}


class _Server(socketserver.ThreadingTCPServer):
    """The TCP server. `HTTPServer` is not used because its reverse DNS lookup delays startup."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128
    # Never block in `handle_request`. The event loop calls it only once a client has connected.
    timeout = 0

    def __init__(self, host: str, port: int, answer: Callable[[str], Answer]) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.answer = answer
        self._clients: list[socket.socket] = []
        super().__init__((host, port), _RequestHandler)
        self.socket.setblocking(False)  # noqa: FBT003 - the name says what it is

    def process_request(self, request: Any, client_address: Any) -> None:
        self._clients.append(request)
        # Forget connections that have been closed.
        self._clients = [client for client in self._clients if client.fileno() >= 0]
        if len(self._clients) > CLIENTS_MAX:
            with suppress(OSError):
                self._clients.pop(0).shutdown(socket.SHUT_RDWR)
        super().process_request(request, client_address)

    def handle_error(self, request: object, client_address: object) -> None:
        _log.exception("a request to the health port failed")


class _RequestHandler(BaseHTTPRequestHandler):
    server: _Server
    timeout = REQUEST_S

    def handle(self) -> None:
        with suppress(OSError, CancelledError):  # The client is gone, or this process is ending.
            super().handle()

    def do_GET(self) -> None:
        self._send(*self.server.answer(self.path))

    do_HEAD = do_GET  # noqa: N815 - the name that the base class looks for

    def do_POST(self) -> None:
        self._send(HTTPStatus.METHOD_NOT_ALLOWED, {})

    def _send(self, status: HTTPStatus, body: Body) -> None:
        content_type = _PROMETHEUS_TEXT
        if not isinstance(body, bytes):
            content_type = "application/json"
            if body == {}:
                body = {"error": status.phrase}
            body = json.dumps(body).encode() + b"\n"
        self.send_response_only(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - as in the base class
        """Logs nothing: probes come every few seconds."""
