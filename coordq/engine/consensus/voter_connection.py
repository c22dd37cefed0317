"""One pipelined connection to a voter, on which sending never waits.

A proposer goes on at the first majority and leaves the other replies behind. With redis-py each of
those would hold a task and a connection; here it is one entry in a bounded queue.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Callable
from functools import cache
from typing import Any, Final

import hiredis

from coordq.background_tasks import BackgroundTasks
from coordq.clock import monotonic
from coordq.consensus.round_trip_estimate import RoundTripEstimate
from coordq.engine import scripts
from coordq.engine.call import Argument
from coordq.engine.consensus import voter_keys
from coordq.engine.consensus.store_url import StoreURL, split_address
from coordq.engine.wire import pack
from coordq.errors import CoordqError, StoreAccessDenied, UnsafeServer

SAFE_SETTINGS: Final = {
    "appendonly": "yes",
    "appendfsync": "always",
    "no-appendfsync-on-rewrite": "no",
    "maxmemory-policy": "noeviction",
    "replicaof": "",
    "cluster-enabled": "no",
}
CHECK_EVERY_S: Final = 5.0
"""A connection in use checks the settings again after this time."""
SILENCE_MAX_S: Final = 3.0
"""A connection that owes a reply and stays silent for so long is replaced."""
RECONNECT_AFTER_S: Final = 0.1
PENDING_MAX: Final = 2048
PENDING_MAX_IF_OVERDUE: Final = 256
PENDING_BYTES_MAX: Final = 32 * 1024 * 1024
DEFER_S: Final = 0.002
"""A deferred request waits this long for the next one, to share its packet and its disk sync."""

OnReply = Callable[[Any], object]
"""Gets the reply, or an exception."""


class RequestNotSent(ConnectionError):
    """A request certainly did not reach the voter."""


class _ReplyProtocol(asyncio.Protocol):
    """Parses the replies of one socket, and passes them on until its owner has dropped it."""

    def __init__(self, owner: VoterConnection) -> None:
        self.owner: VoterConnection | None = owner
        self._reader = hiredis.Reader()

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        try:
            reply = self._reader.gets()
            if self.owner and reply is False:
                self.owner.receive_part()
            while self.owner and reply is not False:
                self.owner.receive(reply)
                reply = self._reader.gets()
        except hiredis.ProtocolError:
            self.connection_lost(ConnectionError("it is not a Redis or Valkey server"))

    def connection_lost(self, exc: Exception | None) -> None:
        if self.owner:
            self.owner.disconnect(exc or ConnectionError("the connection was closed"))


class VoterConnection:
    """Connects on demand, and sends nothing to a server whose settings could lose a vote.

    on_message: called with the channel of each published message.
    """

    def __init__(self, address: str, url: StoreURL, on_message: Callable[[bytes], None]) -> None:
        self.address = address
        self.server_version = ""
        self.round_trip = RoundTripEstimate()
        self.is_ready = False
        self._url = url
        self._on_message = on_message
        self._tasks = BackgroundTasks()
        self._protocol: _ReplyProtocol | None = None
        self._transport: asyncio.Transport | None = None
        self._unsent: list[tuple[bytes, OnReply | None]] = []
        self._awaited: deque[tuple[OnReply | None, float, int]] = deque()
        self._pending_bytes = 0
        self._flush_timer: asyncio.TimerHandle | None = None
        self._channels: set[bytes] = set()
        self._failure: Exception = RequestNotSent()
        self._silent_since = self._measured_at = self._check_at = self._reconnect_at = 0.0

    @property
    def pending(self) -> int:
        """The number of requests without a reply."""
        return len(self._unsent) + len(self._awaited)

    @property
    def overdue_at(self) -> float:
        """The monotonic time by which the next reply should have come, if one is pending."""
        return self._silent_since + self.round_trip.timeout_s

    @property
    def is_responsive(self) -> bool:
        """Whether it is connected, and no reply is overdue."""
        return self.is_ready and (not self._awaited or monotonic() < self.overdue_at)

    def run(self, script: str, args: tuple[Argument, ...], on_reply: OnReply | None) -> None:
        """Sends a script of lua/voter, at most once. Without `on_reply` it is deferred."""
        sha = scripts.load(f"voter/{script}").sha
        self._send(pack(("EVALSHA", sha, 1, voter_keys.ROOT, *args)), on_reply)

    def subscribe(self, channel: bytes) -> None:
        """Subscribes until the connection breaks, unless it has already."""
        if channel not in self._channels and self._send(pack(("SUBSCRIBE", channel)), None):
            self._channels.add(channel)

    def unsubscribe(self, channel: bytes) -> None:
        if channel in self._channels and self._send(pack(("UNSUBSCRIBE", channel)), None):
            self._channels.discard(channel)

    def check_soon(self) -> None:
        """Has the settings checked before the next request is answered."""
        self._check_at = self._reconnect_at = 0.0

    def _send(self, request: bytes, on_reply: OnReply | None) -> bool:
        if refusal := self._prepare_to_send():
            if on_reply:
                on_reply(refusal)
            return False
        self._unsent.append((request, on_reply))
        self._pending_bytes += len(request)
        if on_reply:
            self._flush()
        elif self._flush_timer is None:
            self._flush_timer = asyncio.get_running_loop().call_later(DEFER_S, self._flush)
        return True

    def _prepare_to_send(self) -> Exception | None:
        """Connects if that is needed. Returns why nothing can be sent now, or None."""
        now = monotonic()
        if self.pending and now > self.overdue_at + SILENCE_MAX_S:
            self.disconnect(TimeoutError("no reply"))
        if not self.pending:
            self._silent_since = now
        if self._protocol is None:
            if now < self._reconnect_at:
                return self._failure
            self._protocol = _ReplyProtocol(self)
            self._tasks.start(self._connect(self._protocol))
        elif self.is_ready and now > self._check_at:
            self._write_now(self._checks())
        limit = PENDING_MAX_IF_OVERDUE if now > self.overdue_at else PENDING_MAX
        if self.pending >= limit or self._pending_bytes >= PENDING_BYTES_MAX:
            return RequestNotSent("no reply to earlier requests")
        return None

    def _flush(self) -> None:
        if self._flush_timer:
            self._flush_timer.cancel()
            self._flush_timer = None
        if self.is_ready and self._unsent:
            requests, self._unsent = self._unsent, []
            self._write(requests)

    def _write_now(self, requests: list[tuple[bytes, OnReply | None]]) -> None:
        self._pending_bytes += sum(len(request) for request, _ in requests)
        self._write(requests)

    def _write(self, requests: list[tuple[bytes, OnReply | None]]) -> None:
        assert self._transport
        now = monotonic()
        self._awaited.extend((on_reply, now, len(request)) for request, on_reply in requests)
        if not self._transport.is_closing():
            self._transport.write(b"".join(request for request, _ in requests))

    def receive_part(self) -> None:
        """Notes that a long reply is arriving, so the voter is not silent."""
        self._silent_since = monotonic()

    def receive(self, reply: Any) -> None:
        """Passes a reply to the oldest request, or a published message to `on_message`."""
        if isinstance(reply, list) and reply[:1] == [b"message"]:
            self._on_message(reply[1])
        elif not self._awaited:
            self.disconnect(ConnectionError(f"it sent {reply!r:.200}"))
        elif isinstance(reply, Exception) and str(reply).startswith("NOSCRIPT"):
            self.disconnect(reply)  # the next connection loads them
        else:
            on_reply, sent_at, size = self._awaited.popleft()
            self._pending_bytes -= size
            now = monotonic()
            # as in TCP, one measurement for each round trip, however many requests share it
            if sent_at >= self._measured_at or not self._awaited:
                self._measured_at = now
                self.round_trip = self.round_trip.updated(min(now - sent_at, SILENCE_MAX_S))
            self._silent_since = now
            if on_reply:
                on_reply(reply)

    async def _connect(self, protocol: _ReplyProtocol) -> None:
        url = self._url
        try:
            transport, _ = await asyncio.get_running_loop().create_connection(
                lambda: protocol,
                *split_address(self.address),
                ssl=url.ssl_context() if url.tls else None,
            )
        except ssl.SSLError as error:
            self.disconnect(self._access_denied(error))
        except (OSError, ValueError) as error:
            self.disconnect(error)
        else:
            self._transport = transport
            login = ("AUTH", url.username or "default", url.password) if url.password else ()
            # RESP3 lets one connection both run scripts and subscribe
            hello = pack(("HELLO", 3, *login, "SETNAME", "coordq-consensus"))
            loads = [(request, self._succeeded) for request in _script_loads()]
            ping = (pack(("PING",)), self._on_ready)
            self._write_now([(hello, self._on_hello), *self._checks(), *loads, ping])

    def _checks(self) -> list[tuple[bytes, OnReply | None]]:
        self._check_at = monotonic() + CHECK_EVERY_S
        return [(pack(("CONFIG", "GET", name)), self._on_setting) for name in SAFE_SETTINGS]

    def _access_denied(self, error: Exception) -> StoreAccessDenied:
        why = "it needs a password" if str(error).startswith("NOAUTH") else error
        return StoreAccessDenied(
            f"The voter {self.address} refused the connection ({why}). Check the user, the "
            "password and the TLS files in the address of the store, or COORDQ_CONSENSUS_PASSWORD."
        )

    def _succeeded(self, reply: Any) -> bool:
        """Tells whether a step of the set-up succeeded, and disconnects if the server refused."""
        if not isinstance(reply, hiredis.ReplyError):
            return not isinstance(reply, Exception)
        if str(reply).startswith(("NOAUTH", "WRONGPASS", "NOPERM", "DENIED")):
            self.disconnect(self._access_denied(reply))
        elif str(reply).startswith("ERR unknown"):  # not quoted: it repeats the password
            self._refuse_server("does not know HELLO, CONFIG or SCRIPT")
        else:
            self.disconnect(reply)
        return False

    def _refuse_server(self, why: str) -> None:
        self.disconnect(
            UnsafeServer(
                f"The server {self.address} {why}, so it could forget a vote and may not be a "
                "voter. Correct that, or start one with `coordq consensus up`."
            )
        )

    def _on_hello(self, reply: Any) -> None:
        if self._succeeded(reply):
            self.server_version = reply[b"version"].decode()

    def _on_setting(self, reply: Any) -> None:
        if self._succeeded(reply):
            for name, value in reply.items():
                if value.decode() != (safe := SAFE_SETTINGS[name.decode()]):
                    self._refuse_server(f"has {name.decode()} {value.decode()!r}, not {safe!r}")

    def _on_ready(self, reply: Any) -> None:
        if self._succeeded(reply):
            self.is_ready = True
            self._flush()

    def disconnect(self, error: Exception) -> None:
        """Drops the socket, and fails all pending requests."""
        self._tasks.cancel()
        if self._protocol:
            self._protocol.owner = None
        if self._transport:
            self._transport.abort()
        self._reconnect_at = 0.0 if self.is_ready else monotonic() + RECONNECT_AFTER_S
        self._protocol, self._transport, self.is_ready = None, None, False
        awaited, unsent = self._awaited, self._unsent
        self._awaited, self._unsent, self._pending_bytes = deque(), [], 0
        self._channels.clear()
        is_ours = isinstance(error, CoordqError)
        self._failure = error if is_ours else RequestNotSent(str(error))
        for on_reply, _, _ in awaited:
            if on_reply:
                on_reply(error if is_ours else ConnectionError(str(error)))
        for _, on_reply in unsent:
            if on_reply:
                on_reply(self._failure)

    async def close(self) -> None:
        """Delivers what was deferred, unless the voter is overdue, and disconnects."""
        try:
            if self.pending:
                answered = asyncio.Event()
                self._send(pack(("PING",)), lambda _: answered.set())
                await wait_for_event(answered, self.overdue_at)
        finally:
            self.disconnect(ConnectionError("the store was closed"))
        await self._tasks.close()
        await asyncio.sleep(0)  # the transport closes its socket in the next turn of the loop


@cache
def _script_loads() -> list[bytes]:
    names = (name for name in scripts.names() if name.startswith("voter/"))
    return [pack(("SCRIPT", "LOAD", scripts.load(name).source)) for name in names]


async def wait_for_event(event: asyncio.Event, deadline: float) -> None:
    """Waits until the event is set or the monotonic deadline has come, and clears the event."""
    timer = asyncio.get_running_loop().call_later(deadline - monotonic(), event.set)
    try:
        await event.wait()
    finally:
        timer.cancel()
        event.clear()
