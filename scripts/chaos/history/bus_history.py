"""Messages and turns of sessions, as producers and listeners recorded them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from sys import intern
from typing import Any, NamedTuple

from coordq.base.ids import shard_of


class AcknowledgedMessage(NamedTuple):
    """A message, or a turn of a session, that Redis acknowledged to its producer."""

    producer: str
    stream: str
    """The letter of its priority and the channel; `n~<session>` for a turn."""
    receivers: int
    """How many groups receive it, as the producer was told; for a turn its number."""
    requested_ms: int
    """When the producer sent it, on the machine's monotonic clock."""
    ms: int
    """When the producer had the acknowledgement."""

    @property
    def priority(self) -> str:
        """The letter of its priority."""
        return self.stream[0]

    @property
    def channel(self) -> str:
        """The name of its channel."""
        return self.stream[1:]


@dataclass(slots=True, eq=False)
class ListenerRun:
    """One run of a listener."""

    process: str
    group: str
    id: str
    """The message's id."""
    attempt: int
    began_ms: int
    outcome: str = ""
    """done, failed, refused by Redis, or stopped when told to; empty when it never ended."""
    ended_ms: int = 0

    @property
    def shard(self) -> int:
        """The shard of the message."""
        return shard_of(self.id)

    @property
    def pid(self) -> int:
        """The pid of its process."""
        return int(self.process.split("-")[1])

    @property
    def description(self) -> str:
        """The run in words."""
        return f"{self.group} received it, attempt {self.attempt}, in {self.process}"


class TranscriptTurn(NamedTuple):
    """A turn as the transcript has it."""

    number: int
    speaker: str
    """Empty for turns that nobody has spoken."""
    id: str
    body: Any


@dataclass(frozen=True, slots=True)
class BusFinalState:
    """What Redis had of messages at the end."""

    in_flight: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Messages that are in flight or wait for redelivery, by group: `<stream> <entry>`."""
    ready_streams: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Streams that may have something to read, by group."""
    entries: Mapping[str, int] = field(default_factory=dict)
    """The number of entries of each stream, without sessions."""
    dead_letters: Mapping[tuple[str, str], str] = field(default_factory=dict)
    """Dead letters: group and message to reason."""
    transcripts: Mapping[str, Sequence[TranscriptTurn]] = field(default_factory=dict)
    """By session."""
    counters: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """What the groups have counted, see `coordq.fleet.bus.calls.queries.COUNTERS`."""
    given_up_ms: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """When each dead letter was made, on Redis's clock."""


@dataclass(slots=True)
class BusHistory:
    """The records of all producers and listeners."""

    attempted: set[str] = field(default_factory=set)
    """Messages that producers have tried to publish."""
    messages: dict[str, AcknowledgedMessage] = field(default_factory=dict)
    """Acknowledged messages by id, in the order of each producer's journals."""
    turns: dict[str, AcknowledgedMessage] = field(default_factory=dict)
    """Acknowledged turns, by message id."""
    runs: list[ListenerRun] = field(default_factory=list)
    returned_ms: dict[tuple[str, str], int] = field(default_factory=dict)
    """When a worker first gave a message back without using up an attempt, by group and id."""
    rejected: int = 0
    """How many messages a full channel rejected at first."""
    _running: dict[tuple[str, str], ListenerRun] = field(default_factory=dict)

    def read(self, line: Sequence[str]) -> None:
        """Adds a line of a journal."""
        match line:
            case ["publishing", message_id]:
                self.attempted.add(message_id)
            case ["channel-full", _, amount]:
                self.rejected += int(amount)
            case [
                "published" | "turn-said" as kind,
                message_id,
                producer,
                stream,
                number,
                requested_ms,
                ms,
            ]:
                message = AcknowledgedMessage(
                    intern(producer), intern(stream), int(number), int(requested_ms), int(ms)
                )
                by_id = self.messages if kind == "published" else self.turns
                by_id[message_id] = message
            case ["delivery-began", process, number, group, message_id, attempt, ms]:
                run = ListenerRun(intern(process), intern(group), message_id, int(attempt), int(ms))
                self.runs.append(run)
                self._running[process, number] = run
            case ["delivery-ended", process, number, _, _, _, outcome, ms]:
                run = self._running.pop((process, number))
                run.outcome = intern(outcome)
                run.ended_ms = int(ms)
            case ["delivery-returned", group, message_id, ms]:
                key = intern(group), message_id
                self.returned_ms[key] = min(int(ms), self.returned_ms.get(key, int(ms)))
