"""A TCP proxy between each process and Redis, which can be made to fail.

It is a program of its own, so that traffic does not wait for the program that injects faults. It
reads commands as lines of JSON from stdin, answers each with a line on stdout, and ends when stdin
is closed.

A route that is cut behaves like a network that is cut: connections stay open, nothing passes in
either direction, and what was sent meanwhile arrives when the route is restored, even if the sender
has given up. In practice a write of a former leader, or a stale finish, comes late in this way.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, cast

from coordq.base.background_tasks import BackgroundTasks

HOST: Final = "127.0.0.1"
HELD_BYTES_MAX: Final = 8 * 1024 * 1024
_CALL: Final = b"EVALSHA"
"""Only replies to script calls are dropped: losing a blocking read would prove nothing."""
_background: Final = BackgroundTasks()


@dataclass(slots=True, eq=False)
class ProxyRoute:
    """Forwards the connections of one process to one server."""

    port: int
    """The server's port."""
    replacements: tuple[tuple[bytes, bytes], ...] = ()
    """Sentinels and nodes of a Cluster name ports of servers, which become those of the routes."""
    is_cut: bool = False
    delay_s: float = 0.0
    """How much later replies are passed on."""
    drops_left: int = 0
    """How many replies are still to be dropped."""
    dropped: int = 0
    """How many replies were dropped so far."""
    round_trips: int = 0
    """One for each new connection, and one for each request or pipeline of requests."""
    connections: set[ProxiedConnection] = field(default_factory=set)

    def cut(self) -> None:
        """Lets nothing pass."""
        self.is_cut = True

    def restore(self) -> None:
        """Lets everything pass again, beginning with what was held back."""
        self.is_cut = False
        self.delay_s = 0.0
        self.drops_left = 0
        for connection in list(self.connections):
            connection.flush()

    def reset(self) -> None:
        """Breaks all connections."""
        for connection in list(self.connections):
            connection.abort()


class _Endpoint(asyncio.Protocol):
    """One end of a proxied connection; passes on what happens there."""

    def __init__(self, connection: ProxiedConnection, *, is_client: bool) -> None:
        self._connection = connection
        self._is_client = is_client

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        stream = cast("asyncio.Transport", transport)  # uvloop's transport does not inherit from it
        if self._is_client:
            self._connection.client_connected(stream)
        else:
            self._connection.server_connected(stream)

    def data_received(self, data: bytes) -> None:
        if self._is_client:
            self._connection.request(data)
        else:
            self._connection.reply(data)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._is_client:
            self._connection.client_left()
        else:
            self._connection.abort()

    def pause_writing(self) -> None:
        self._connection.pause_other(self._is_client, paused=True)

    def resume_writing(self) -> None:
        self._connection.pause_other(self._is_client, paused=False)


class ProxiedConnection:
    """One connection of a client, and the matching one to the server."""

    def __init__(self, route: ProxyRoute) -> None:
        self._route = route
        self._client: asyncio.Transport | None = None
        self._server: asyncio.Transport | None = None
        self._connecting = False
        self._client_gone = False
        """The client has hung up while its data was still held back."""
        self._requests: list[bytes] = []
        self._replies: deque[bytes] = deque()
        self._drop_next = False
        self._awaits_reply = False
        route.connections.add(self)
        route.round_trips += 1

    # -- the client's end ----------------------------------------------------------------------

    def client_connected(self, client: asyncio.Transport) -> None:
        """Connects to the server as well, unless the route is cut."""
        self._client = client
        if not self._route.is_cut:
            self._connect()

    def request(self, data: bytes) -> None:
        """Forwards a request, or holds it back."""
        route = self._route
        if not self._awaits_reply:
            self._awaits_reply = True
            route.round_trips += 1
        if route.drops_left and _CALL in data:
            self._drop_next = True
            route.drops_left -= 1
        if route.is_cut or self._server is None:
            self._requests.append(data)
            if sum(map(len, self._requests)) > HELD_BYTES_MAX:
                self.abort()
        else:
            self._server.write(data)

    def client_left(self) -> None:
        """Hangs up too, unless a cut route still holds requests: these will arrive."""
        self._client_gone = True
        if not (self._route.is_cut and self._requests):
            self.abort()

    # -- the server's end ----------------------------------------------------------------------

    def _connect(self) -> None:
        if not self._connecting:
            self._connecting = True
            _background.start(self._open_connection())

    async def _open_connection(self) -> None:
        try:
            await asyncio.get_running_loop().create_connection(
                lambda: _Endpoint(self, is_client=False), HOST, self._route.port
            )
        except OSError:
            self.abort()

    def server_connected(self, server: asyncio.Transport) -> None:
        """Sends the requests that came before."""
        self._server = server
        self.flush()

    def reply(self, data: bytes) -> None:
        """Passes on a reply: now, later or never."""
        route = self._route
        self._awaits_reply = False
        if self._drop_next:
            self._drop_next = False
            if not data.startswith(b"-NOSCRIPT"):  # then no script ran, and no reply is missing
                route.dropped += 1
                self.abort()
                return
        for server_port, route_port in route.replacements:
            data = data.replace(server_port, route_port)
        if route.is_cut or route.delay_s or self._replies:
            self._replies.append(data)
            if not route.is_cut:
                asyncio.get_running_loop().call_later(route.delay_s, self._send_reply)
        elif self._client is not None:
            self._client.write(data)

    def _send_reply(self) -> None:
        """Sends the oldest reply that was held back, if the client is still there."""
        if not self._replies or self._route.is_cut or self._client is None:
            return
        data = self._replies.popleft()
        if not self._client.is_closing():
            self._client.write(data)

    # -- both ----------------------------------------------------------------------------------

    def flush(self) -> None:
        """Sends everything that was held back."""
        if self._route.is_cut:
            return
        if self._server is None:
            self._connect()
            return
        for data in self._requests:
            self._server.write(data)
        self._requests.clear()
        while self._replies:
            self._send_reply()
        if self._client_gone:
            self._server.close()  # sends first what was written
            self._route.connections.discard(self)

    def pause_other(self, is_client: bool, *, paused: bool) -> None:  # noqa: FBT001 - which end it is
        """Stops reading at the other end while this one cannot take more."""
        other = self._server if is_client else self._client
        if other is not None and not other.is_closing():
            if paused:
                other.pause_reading()
            else:
                other.resume_reading()

    def abort(self) -> None:
        """Breaks both connections."""
        self._route.connections.discard(self)
        for transport in (self._client, self._server):
            if transport is not None:
                transport.abort()


class ProxyServer:
    """All routes, by the name of the process that uses them."""

    def __init__(self) -> None:
        self._routes: dict[str, list[ProxyRoute]] = {}
        self._servers: list[asyncio.Server] = []

    async def execute(self, command: dict[str, Any]) -> dict[str, Any]:
        """Executes one command and returns the answer."""
        if command["do"] == "open":
            return {"ports": await self._open(command)}
        routes = self._routes[command["name"]]
        for route in routes:
            match command["do"]:
                case "drop":
                    route.drops_left += int(command["amount"])
                case "delay":
                    route.delay_s = float(command["amount"])
                case "cut" | "restore" | "reset" as method:
                    getattr(route, method)()
        return {
            "dropped": sum(route.dropped for route in routes),
            "round_trips": sum(route.round_trips for route in routes),
        }

    async def _open(self, command: dict[str, Any]) -> list[int]:
        """Opens routes to some ports; returns the ports on which they listen."""
        routes = [ProxyRoute(port) for port in command["ports"]]
        ports = [await self._listen(route) for route in routes]
        if command["engine"] == "cluster":
            for route in routes:
                route.replacements = tuple(
                    (_node_address(other.port), _node_address(port))
                    for other, port in zip(routes, ports, strict=True)
                )
        if command["engine"] == "sentinel":
            routes[0].replacements = tuple(
                (_bulk_string(route.port), _bulk_string(port))
                for route, port in zip(routes[1:], ports[1:], strict=True)
            )
        self._routes[command["name"]] = routes
        return ports

    async def _listen(self, route: ProxyRoute) -> int:
        """Accepts connections on a free port, and returns the port."""
        server = await asyncio.get_running_loop().create_server(
            lambda: _Endpoint(ProxiedConnection(route), is_client=True), HOST, 0
        )
        self._servers.append(server)
        return int(server.sockets[0].getsockname()[1])


def _bulk_string(port: int) -> bytes:
    """A port as a Sentinel writes it in a reply."""
    return b"$%d\r\n%d\r\n" % (len(str(port)), port)


def _node_address(port: int) -> bytes:
    """A node as CLUSTER SLOTS names it."""
    return b"%b\r\n:%d\r\n" % (HOST.encode(), port)


async def serve() -> None:
    """Executes commands until stdin ends."""
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    server = ProxyServer()
    while line := await reader.readline():
        answer = await server.execute(json.loads(line))
        sys.stdout.write(json.dumps(answer) + "\n")
        sys.stdout.flush()


def main() -> None:
    """Runs the program, on uvloop where it is installed."""
    factory = None
    with suppress(ImportError):
        import uvloop

        factory = uvloop.new_event_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(serve())


if __name__ == "__main__":
    main()
