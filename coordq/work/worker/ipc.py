"""Messages between a worker's parent and a child, sent over a socket as one JSON object per line.

The kernel closes the socket when either process ends, even after a crash. A child that reads
end-of-file has lost its parent, so it releases its claims and exits.

The parent sends a `ParentCommand`, and the child a `ChildEvent`. Their fields are not validated.
mypy accepts any key in `message.get(key)`, so give the result to a typed variable or parameter.
A renamed field is then an error there too.
"""

from __future__ import annotations

import asyncio
import json
import socket
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Any, Final, Literal, NotRequired, TypedDict, cast

from coordq.base.background_tasks import wait_for_event
from coordq.base.json_fields import read_json
from coordq.base.metrics import Change
from coordq.engine.call import Call

LINE_MAX: Final = 4 * 1024 * 1024
"""The maximum message size in bytes, which is enough for thousands of task names."""
READ_BYTES: Final = 64 * 1024


# -- Commands from the parent ----------------------------------------------------------------------


class StartCommand(TypedDict):
    """The first message to a child, or to the template process of `--preload`.

    A forked child gets its `name`, and inherits the `settings` and `parent_pid` of its template.
    """

    do: Literal["start"]
    log_name: str
    settings: NotRequired[dict[str, Any]]
    parent_pid: NotRequired[int]
    name: NotRequired[str]


class CancelCommand(TypedDict):
    """Stop the handler of the claim whose key is `member`."""

    do: Literal["cancel"]
    member: str
    reason: str


class DrainCommand(TypedDict):
    """Stop claiming, finish the running tasks, and exit."""

    do: Literal["drain"]
    share_slots: NotRequired[bool]
    """Whether to report the occupied slots for a successor."""
    whole_worker: NotRequired[bool]
    """Whether to set `ctx.draining`."""
    has_deadline: NotRequired[bool]
    """Whether the drain timeout applies, so that runs have to be handed over between steps."""


class EndStuckCommand(TypedDict):
    """Like `stop`, but only if a run is still stuck."""

    do: Literal["end-stuck"]
    reason: str


class PingCommand(TypedDict):
    """Reply with `pong` and the same `id`, to show that the event loop is running."""

    do: Literal["ping"]
    id: str


class ClockCommand(TypedDict):
    """Redis's clock has jumped, so adopt the new offset."""

    do: Literal["clock"]
    offset_ms: int


class ReserveCommand(TypedDict):
    """Leave the slots unused that older children still occupy."""

    do: Literal["reserve"]
    tasks: int
    listeners: dict[str, int]


class CheckCommand(TypedDict):
    """With `--burst`, reply with `idle` and the same `round` once there is no work."""

    do: Literal["check"]
    round: int


class TurnCommand(TypedDict):
    """Record whether a suspect runs alone, start it if it waits, and reply `suspect-recorded`."""

    do: Literal["turn"]
    number: int
    is_alone: bool


class PlainCommand(TypedDict):
    """A command without arguments.

    - `stop`: Cancel the running tasks, release their claims, and exit.
    - `dump`: Log the stacks of the async handlers.
    - `claim`: Claim now, because this worker may now try some held tasks.
    - `revoked`: Give up the prefetched claims from before REVOKED_AT.
    """

    do: Literal["stop", "dump", "claim", "revoked"]


ParentCommand = (
    StartCommand
    | CancelCommand
    | DrainCommand
    | EndStuckCommand
    | PingCommand
    | ClockCommand
    | ReserveCommand
    | CheckCommand
    | TurnCommand
    | PlainCommand
)


# -- Events from a child ---------------------------------------------------------------------------


class ReadyEvent(TypedDict):
    """The application is loaded. A child that runs RQ jobs leaves out the optional fields."""

    event: Literal["ready"]
    agents: list[dict[str, Any]]
    """The JSON of an `AgentInfo` for each agent."""
    profiles: list[dict[str, Any]]
    """The metadata of each of the `agents`, in the same order."""
    queues: list[str]
    release: str
    schedules: dict[str, str]
    modules: dict[str, dict[str, str]]
    groups: Sequence[Sequence[str]]
    """The fields of each `GroupVersion` that the child's listeners have joined."""
    example: str
    """With `--reload`, a command that enqueues one of the tasks. Otherwise it is empty."""
    named_queues: NotRequired[list[str]]
    code_version: NotRequired[str]
    retry_rules: NotRequired[dict[str, dict[str, str]]]
    visibilities_s: NotRequired[list[float]]


class BrokenEvent(TypedDict):
    """The application cannot be loaded, for the reason in `message`, and the child exits.

    Includes `address` and `settings` if the application sets another Redis or namespace.
    """

    event: Literal["broken"]
    message: str
    code: NotRequired[str]
    address: NotRequired[dict[str, Any]]
    settings: NotRequired[dict[str, str]]


class ImportedEvent(TypedDict):
    """The child or an isolated process took `seconds` to import the application."""

    event: Literal["imported"]
    seconds: float


class IsolatedEvent(TypedDict):
    """An isolated process has started or ended. In between, it must be killed if the child dies."""

    event: Literal["isolated", "isolated-ended"]
    pid: int


class PongEvent(TypedDict):
    """The reply to `ping`."""

    event: Literal["pong"]
    id: str


class MetricsEvent(TypedDict):
    """The changes to the child's metrics, for the health port."""

    event: Literal["metrics"]
    changes: list[Change]
    cpu_s: float
    """The CPU time used since the last report."""
    memory_mb: float


class RetiringEvent(TypedDict):
    """The child is draining, and needs a replacement."""

    event: Literal["retiring"]
    reason: str


class SlotsEvent(TypedDict):
    """The slots in use by tasks and listeners. The optional fields are sent if a run is stuck."""

    event: Literal["slots"]
    tasks: int
    listeners: dict[str, int]
    stuck: list[str]
    """The IDs of the stuck tasks."""
    stuck_messages: NotRequired[int]
    neighbours: NotRequired[dict[str, str]]
    """The other runs that the child waits for before it exits, as names by ID."""
    has_waits: NotRequired[bool]
    """Whether any of the `neighbours` is in a blocking wait."""


class DumpedCall(TypedDict):
    """A Lua script call whose arguments are in Base64."""

    script: str
    shard: int
    args: list[str]
    paged: bool


class CallAfterExitEvent(TypedDict):
    """A Redis call that stores an outcome, to be sent after the child has exited."""

    event: Literal["call-after-exit"]
    call: DumpedCall


class IdleEvent(TypedDict):
    """The child has no tasks and finds none. `started` counts all tasks that it has started."""

    event: Literal["idle"]
    round: int
    started: int


class SuspectEvent(TypedDict):
    """A suspect waits for its turn. The child has given it a `number`."""

    event: Literal["suspect"]
    number: int
    shared_crashes: int
    started_ms: int | None
    """When a task last started as a suspect, or 0. Messages have no such record."""
    has_survived: bool
    """Whether the task's previous run ended without a crash."""


class TurnEvent(TypedDict):
    """The reply to `turn`, or the news that a suspect no longer waits or runs."""

    event: Literal["suspect-recorded", "suspect-ended"]
    number: int


class PlainEvent(TypedDict):
    """An event without details.

    - `shutdown`: RQ's shutdown command has arrived, so the whole worker should drain.
    - `bye`: The child is exiting intentionally.
    - `prefetching`: The child claims more tasks than it has slots, so watch PREFETCHED_AT.
    """

    event: Literal["shutdown", "bye", "prefetching"]


ChildEvent = (
    ReadyEvent
    | BrokenEvent
    | ImportedEvent
    | IsolatedEvent
    | PongEvent
    | MetricsEvent
    | RetiringEvent
    | SlotsEvent
    | CallAfterExitEvent
    | IdleEvent
    | SuspectEvent
    | TurnEvent
    | PlainEvent
)


class ForkStatus(TypedDict, total=False):
    """With `--preload`, reports first the PID of a forked process, and later its exit code."""

    pid: int
    exit_code: int


# -- Sending and receiving -------------------------------------------------------------------------

Message = ParentCommand | ChildEvent | ForkStatus


def parse(line: bytes) -> dict[str, Any] | None:
    """Parses one line into a message. Returns None unless the line is a JSON object."""
    try:
        message = read_json(line)
    except ValueError:
        return None
    return message if isinstance(message, dict) else None


def encode(message: Message) -> bytes:
    """Encodes a message as one line of JSON."""
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"


def dump_call(call: Call[Any]) -> DumpedCall:
    """Serializes a Lua script call, so that the other process can send it to Redis."""
    args = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in call.args]
    encoded = [b64encode(arg).decode() for arg in args]
    return {"script": call.script, "shard": call.shard, "args": encoded, "paged": call.paged}


def load_call(dumped: DumpedCall) -> Call[None]:
    """Rebuilds a call from the result of `dump_call`. Its reply will be ignored."""
    args = tuple(b64decode(arg) for arg in dumped["args"])
    return Call(dumped["script"], dumped["shard"], args, lambda _: None, paged=dumped["paged"])


def receive(sock: socket.socket) -> ParentCommand | None:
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
    return cast("ParentCommand | None", parse(bytes(line)))


def send(sock: socket.socket, message: Message) -> None:
    """Sends a message without an event loop. Does nothing if the other end is closed."""
    with suppress(OSError):
        sock.sendall(encode(message))


class IPCConnection[SentT: Message, ReceivedT: Message]:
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

    def send(self, message: SentT) -> None:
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

    async def messages(self, tag: str = "") -> AsyncIterator[ReceivedT]:
        """Yields messages from the other process until the connection is closed.

        Args:
            tag: The key that names a message's kind. Objects without it are skipped, because a
                handler may write to the wrong file descriptor.
        """
        with suppress(ValueError):  # `readline` rejects a line that is longer than LINE_MAX.
            while (line := await self._received.readline()).endswith(b"\n"):
                message = parse(line)
                if message is not None and (not tag or tag in message):
                    yield cast("ReceivedT", message)

    async def flush(self, timeout_s: float = 1.0) -> None:
        """Waits until all messages are sent, at most `timeout_s`."""
        await wait_for_event(self._all_sent, timeout_s)

    def close(self) -> None:
        """Closes the socket. Call `flush` first if unsent messages matter."""
        self._stop_reading()
        self._stop_writing()
        self._socket.close()
