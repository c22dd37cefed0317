"""Messages between a worker's parent and a child, sent over a socket as one JSON object per line.

The kernel closes the socket when either process ends, even after a crash. A child that reads
end-of-file has lost its parent, so it releases its claims and exits.

The parent sends `{"do": <command>, ...}`:

- `start`: The first message, with the `settings` and the child's name in logs.
- `cancel`: Stop the handler of the claim whose key is `member`, for the given `reason`.
- `drain`: Stop claiming, finish the running tasks, and exit. With `share_slots`, report the
  occupied slots for a successor. With `whole_worker`, set `ctx.draining`.
- `stop`: Cancel the running tasks, release their claims, and exit.
- `end-stuck`: Like `stop`, but only if a run is still stuck. Includes a `reason`.
- `ping`: Reply with `pong` and the same `id`, to show that the event loop is running.
- `clock`: Redis's clock has jumped, so adopt the new `offset_ms`.
- `dump`: Log the stacks of the async handlers.
- `reserve`: Leave the slots unused that older children still occupy with `tasks` and `listeners`.
- `claim`: Claim now, because this worker may now try some held tasks.
- `check`: With `--burst`, reply with `idle` and the same `round` once there is no work.

The child sends `{"event": <name>, ...}`:

- `ready`: The application is loaded. Includes its agents, queues and schedules.
- `broken`: The application cannot be loaded, for the reason in `message`, and the child exits.
  Includes `address` and `settings` if the application sets another Redis or namespace.
- `imported`: The child or an isolated process took `seconds` to import the application.
- `isolated`: The isolated process `pid` has started, and must be killed if this child dies.
- `isolated-ended`: The isolated process `pid` has exited or was killed.
- `pong`: The reply to `ping`.
- `metrics`: The `changes` to the child's metrics, for the health port.
- `retiring`: The child is draining for the given `reason`, and needs a replacement.
- `slots`: The slots in use by `tasks` and `listeners`, and the IDs of `stuck` tasks. If a run is
  stuck, `neighbours` lists the other runs that the child waits for before it exits.
- `call-after-exit`: A Redis `call` that stores an outcome, to be sent after the child has exited.
- `idle`: The child has no tasks and finds none. `started` counts all tasks that it has started.
- `shutdown`: RQ's shutdown command has arrived, so the whole worker should drain.
- `bye`: The child is exiting intentionally.
"""

from __future__ import annotations

import asyncio
import json
import socket
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, Final

from coordq.base.background_tasks import wait_for_event
from coordq.base.json_fields import read_json
from coordq.engine.call import Call

LINE_MAX: Final = 4 * 1024 * 1024
"""The maximum message size in bytes, which is enough for thousands of task names."""
READ_BYTES: Final = 64 * 1024

Message = dict[str, Any]


def parse(line: bytes) -> Message | None:
    """Parses one line into a message. Returns None unless the line is a JSON object."""
    try:
        message = read_json(line)
    except ValueError:
        return None
    return message if isinstance(message, dict) else None


def encode(message: Message) -> bytes:
    """Encodes a message as one line of JSON."""
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"


def dump_call(call: Call[Any]) -> Message:
    """Serializes a Lua script call, so that the other process can send it to Redis."""
    args = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in call.args]
    encoded = [b64encode(arg).decode() for arg in args]
    return {"script": call.script, "shard": call.shard, "args": encoded, "paged": call.paged}


def load_call(dumped: Message) -> Call[None]:
    """Rebuilds a call from the result of `dump_call`. Its reply will be ignored."""
    args = tuple(b64decode(arg) for arg in dumped["args"])
    return Call(dumped["script"], dumped["shard"], args, lambda _: None, paged=dumped["paged"])


def receive(sock: socket.socket) -> Message | None:
    """Reads the parent's first message to a child, without an event loop.

    Returns None at end-of-file.
    """
    line = bytearray()
    while not line.endswith(b"\n"):
        # Read one byte at a time, so that later messages are left for the event loop's reader.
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
        """Writes as much as the socket accepts, and schedules another write for the rest."""
        try:
            sent_bytes = self._socket.send(self._unsent)
        except BlockingIOError:
            sent_bytes = 0
        except OSError:  # The other end is closed.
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
        """Ends the `messages` iterator after the pending messages, even if the socket is open."""
        while self._is_reading:
            if not self._read():
                self._stop_reading()

    async def messages(self) -> AsyncIterator[Message]:
        """Yields messages from the other process until the connection is closed."""
        with suppress(ValueError):  # `readline` rejects a line that is longer than LINE_MAX.
            while (line := await self._received.readline()).endswith(b"\n"):
                if (message := parse(line)) is not None:
                    yield message

    async def flush(self, timeout_s: float = 1.0) -> None:
        """Waits until all messages are sent, at most `timeout_s`."""
        await wait_for_event(self._all_sent, timeout_s)

    def close(self) -> None:
        """Closes the socket. Call `flush` first if unsent messages matter."""
        self._stop_reading()
        self._stop_writing()
        self._socket.close()
