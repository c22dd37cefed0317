"""Messages between a worker's parent process and a child: one JSON object per line, over a socket.

The kernel closes the socket when either process ends, however that happens. A child that reads the
end has lost its parent: it gives its claims back and exits.

| from the parent | means |
| --- | --- |
| `{"do": "start", "settings": {...}, ...}` | the first line: settings, and the name for logs |
| `{"do": "cancel", "member": ..., "reason": ...}` | stop this handler; "lost": not our claim now |
| `{"do": "drain"}` | claim nothing more, finish what runs, exit |
| `{"do": "drain", "share_slots": true}` | the same, and report your slots for a successor |
| `{"do": "drain", "whole_worker": true}` | the same, and let handlers see `ctx.draining` |
| `{"do": "stop"}` | cancel what runs, give it back, exit |
| `{"do": "end-stuck", "reason": ...}` | the same, if you still have a stuck run |
| `{"do": "ping", "id": ...}` | answer, to show that your event loop runs |
| `{"do": "clock", "offset_ms": ...}` | the clock of Redis has stepped: follow it |
| `{"do": "dump"}` | log where the async handlers wait |
| `{"do": "reserve", "tasks": n, "listeners": {...}}` | its predecessors use these slots |
| `{"do": "claim"}` | claim now: held tasks were offered to this worker |
| `{"do": "check", "round": n}` | burst: report when you are idle |

| from the child | means |
| --- | --- |
| `{"event": "ready", "agents": [...], ...}` | targets are loaded: profiles, queues, schedules |
| `{"event": "broken", "message": ...}` | they cannot be loaded; it exits |
| the same with `"address"` and `"settings"` | they set another Redis or namespace |
| `{"event": "imported", "seconds": s}` | it, or an isolated attempt, has imported the targets |
| `{"event": "isolated", "pid": n}` | an isolated attempt starts: kill it if this child dies |
| `{"event": "isolated-ended", "pid": n}` | that process has ended or was killed |
| `{"event": "pong", "id": ...}` | the answer to a ping |
| `{"event": "metrics", "changes": [...], ...}` | what it has recorded, for the health port |
| `{"event": "retiring", "reason": ...}` | it drains and exits; start another |
| `{"event": "slots", "tasks": n, "listeners": {...}, "stuck": [...]}` | slots in use, stuck ids |
| the same with `"neighbours": {...}`, and more | the runs that a stuck one waits for |
| `{"event": "call-after-exit", "call": {...}}` | an outcome to store once its threads are gone |
| `{"event": "idle", "round": n, "started": m}` | burst: it holds nothing, and claims find nothing |
| `{"event": "shutdown"}` | RQ's command: drain the whole worker |
| `{"event": "bye"}` | it exits as planned |
"""

from __future__ import annotations

import asyncio
import json
import socket
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, Final

from coordq.base.json_fields import read_json
from coordq.engine.call import Call

LINE_MAX: Final = 4 * 1024 * 1024
"""Bytes; enough for a child with thousands of task names."""
READ_BYTES: Final = 64 * 1024

Message = dict[str, Any]


def parse(line: bytes) -> Message | None:
    """Returns the message in a line; None if it is no JSON object."""
    try:
        message = read_json(line)
    except ValueError:
        return None
    return message if isinstance(message, dict) else None


def encode(message: Message) -> bytes:
    """Returns a message as a line."""
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"


def dump_call(call: Call[Any]) -> Message:
    """Returns a call of a script as JSON, for the other process to make."""
    args = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in call.args]
    encoded = [b64encode(arg).decode() for arg in args]
    return {"script": call.script, "shard": call.shard, "args": encoded, "paged": call.paged}


def load_call(dumped: Message) -> Call[None]:
    """Rebuilds a call from the result of `dump_call`. Its reply will be ignored."""
    args = tuple(b64decode(arg) for arg in dumped["args"])
    return Call(dumped["script"], dumped["shard"], args, lambda _: None, paged=dumped["paged"])


def receive(sock: socket.socket) -> Message | None:
    """Reads one message without an event loop; None at the end. For a child's first message."""
    line = bytearray()
    while not line.endswith(b"\n"):
        # one byte at a time: what follows the line must be left to the event loop's reader
        byte = sock.recv(1)
        if not byte or len(line) > LINE_MAX:
            return None
        line += byte
    return parse(bytes(line))


def send(sock: socket.socket, message: Message) -> None:
    """Sends a message without an event loop. Does nothing if the other end is closed."""
    with suppress(OSError):
        sock.sendall(encode(message))


class IPCConnection:
    """One end of the socket, on a running event loop.

    It does not use asyncio's transports, which discard unread data after any error. Sending to a
    process that has just exited is such an error, and that process's last messages must arrive.
    """

    def __init__(self, sock: socket.socket) -> None:
        """Takes over a connected socket. Needs a running event loop."""
        sock.setblocking(False)  # noqa: FBT003 - the name says what it is
        self._socket = sock
        self._fd = sock.fileno()
        self._loop = asyncio.get_running_loop()
        self._received = asyncio.StreamReader(limit=LINE_MAX)
        self._unsent = bytearray()
        self._all_sent = asyncio.Event()
        self._all_sent.set()
        self._is_reading = True
        self._loop.add_reader(self._fd, self._read)

    def send(self, message: Message) -> None:
        """Sends a message without waiting. Does nothing if either end is closed."""
        self._unsent += encode(message)
        self._write()

    def _write(self) -> None:
        """Writes what the socket takes now, and has the event loop call again for the rest."""
        try:
            sent_bytes = self._socket.send(self._unsent)
        except BlockingIOError:
            sent_bytes = 0
        except OSError:  # nobody is left to read it
            self._stop_writing()
            return
        del self._unsent[:sent_bytes]
        if not self._unsent:
            self._stop_writing()
        elif self._all_sent.is_set():
            self._all_sent.clear()
            self._loop.add_writer(self._fd, self._write)

    def _stop_writing(self) -> None:
        self._unsent.clear()
        if not self._all_sent.is_set():
            self._loop.remove_writer(self._fd)
            self._all_sent.set()

    def _read(self) -> bool:
        """Reads from the socket once, and returns whether there was data."""
        try:
            data = self._socket.recv(READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:  # the other process has exited without reading all of our messages
            data = b""
        if data:
            self._received.feed_data(data)
        else:
            self._stop_reading()
        return bool(data)

    def _stop_reading(self) -> None:
        if self._is_reading:
            self._is_reading = False
            self._loop.remove_reader(self._fd)
            self._received.feed_eof()

    def end_messages(self) -> None:
        """Makes `messages` end after those that have arrived, even if the other end stays open."""
        while self._is_reading:
            if not self._read():
                self._stop_reading()

    async def messages(self) -> AsyncIterator[Message]:
        """Yields the messages of the other end, until it is closed."""
        while True:
            try:
                line = await self._received.readline()
            except ValueError:  # a line longer than LINE_MAX
                return
            if not line.endswith(b"\n"):
                return
            if (message := parse(line)) is not None:
                yield message

    async def flush(self, timeout_s: float = 1.0) -> None:
        """Waits until all messages are sent, at most `timeout_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._all_sent.wait()

    def close(self) -> None:
        """Closes the socket. Call `flush` first if unsent messages matter."""
        self._stop_reading()
        self._stop_writing()
        self._socket.close()
