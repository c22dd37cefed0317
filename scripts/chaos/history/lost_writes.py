"""The writes that failovers lost. Only one of these can excuse a finding of the checker.

With `--durability off`, they are found by comparing the append-only file of each replaced server
with that of its successor. A write is one script or command, so it may be a heartbeat, or a batch
of tasks. `report.json` names a write for each excused finding. These are the findings, each with
the write that must be lost:

- A task, flow, message, turn or memory entry is missing: its creation.
- A flow never starts, and `result()` says so: its start.
- A step runs again, or a question gets another answer: the earlier result, question or answer, or
  the claim of the second run.
- The steps of a child are not found through its parent: the child's entry in the parent's list of
  children.
- A message comes again: the delivery or acknowledgement of each run that had ended it, or the new
  delivery.
- A turn comes too early: the acknowledgement of the turn before it, or both its own creation and
  that delivery.
- A read of the memory misses a write to the new primary: the reader's next add, which shows that it
  still used the old primary.
- A task or listener runs again: the outcome of the earlier run, one of its steps, or one of the two
  deliveries.
- A limit is exceeded: the permit or the end of each excess task; a permit counts until it is
  granted again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from coordq.work.tasks.events.model import Event

PUBLISHED: Final = "XADD"
DELIVERED: Final = "XCLAIM"
ACKNOWLEDGED: Final = "XACK"
SHOWN_CHARACTERS: Final = 200


class MessageChange(NamedTuple):
    """What a write did to a message or turn."""

    command: str
    """PUBLISHED, DELIVERED or ACKNOWLEDGED."""
    id: str
    group: str = ""
    """Without the name of a process, which follows a colon."""
    attempt: int = 0
    """The number of a delivery."""


@dataclass(frozen=True, slots=True)
class LostWrite:
    """A script or command that a primary executed, and that its successor does not have."""

    ms: int
    """The time of its event, or else of the last event before it."""
    commands: tuple[str, ...] = ()
    events: tuple[Event, ...] = ()
    messages: tuple[MessageChange, ...] = ()
    until_ms: int = field(default=0, compare=False)
    """When its server wrote for the last time, before it died or was demoted."""
    granted_again_ms: Mapping[str, int] = field(default_factory=dict, compare=False)
    """For each task whose permit it wrote: by when a surviving write had replaced that permit."""
    published_again: frozenset[str] = field(default=frozenset(), compare=False)
    """Those of its messages that have survived all the same, because the call was repeated."""

    def __str__(self) -> str:
        return f"{self.ms}: " + "; ".join(command[:SHOWN_CHARACTERS] for command in self.commands)


class FailoverLosses:
    """Looks lost writes up by what they changed. A lookup returns None if nothing fits."""

    def __init__(self, writes: Sequence[LostWrite] = ()) -> None:
        self.writes = writes
        self._by_key = defaultdict[str, list[tuple[str, LostWrite]]](list)
        self._by_subject = defaultdict[str, list[tuple[Event, LostWrite]]](list)
        self._by_message = defaultdict[MessageChange, list[LostWrite]](list)
        for write in writes:
            for change in write.messages:
                self._by_message[change].append(write)
            for command in write.commands:
                key = command.partition("}:")[2].partition(" ")[0]
                self._by_key[key].append((command, write))
            for event in write.events:
                self._by_subject[event.subject].append((event, write))

    def all_to_key(self, key: str, *texts: str) -> Iterator[LostWrite]:
        """Yields the writes with a command that has this key, without its root, and all texts."""
        for command, write in self._by_key.get(key, ()):
            if all(text in command for text in texts):
                yield write

    def to_key(self, key: str, *texts: str) -> LostWrite | None:
        """The first of `all_to_key`."""
        return next(self.all_to_key(key, *texts), None)

    def all_with_event(self, subject: str, kinds: Container[str]) -> Iterator[LostWrite]:
        """Yields the writes with an event of one of these kinds."""
        return (write for event, write in self._by_subject.get(subject, ()) if event.kind in kinds)

    def with_event(self, subject: str, *kinds: str) -> LostWrite | None:
        """The first of `all_with_event`."""
        return next(self.all_with_event(subject, kinds), None)

    def creation(self, task_id: str) -> LostWrite | None:
        """The write that created a task."""
        for event, write in self._by_subject.get(task_id, ()):
            if event.version == 1 and event.kind in {"ready", "scheduled", "waiting"}:
                return write
        return None

    def claim(self, task_id: str, fence: int) -> LostWrite | None:
        """The write that began the run with this fence."""
        for event, write in self._by_subject.get(task_id, ()):
            if (event.kind, event.fence) == ("running", fence):
                return write
        return None

    def journal_entry(self, task_id: str, *texts: str) -> LostWrite | None:
        """The write that stored a step or an answer with these texts."""
        return self.to_key(f"journal:{task_id}", *texts)

    def publication(self, message_id: str) -> LostWrite | None:
        """The write that added a message or turn."""
        return next(iter(self._by_message.get(MessageChange(PUBLISHED, message_id), ())), None)

    def deliveries(self, message_id: str, group: str, attempt: int) -> Sequence[LostWrite]:
        """The writes that gave a message to a member of a group, as this attempt."""
        change = MessageChange(DELIVERED, message_id, group.partition(":")[0], attempt)
        return self._by_message.get(change, ())

    def acknowledgements(self, message_id: str, group: str) -> Sequence[LostWrite]:
        """The writes with which a group ended a message."""
        change = MessageChange(ACKNOWLEDGED, message_id, group.partition(":")[0])
        return self._by_message.get(change, ())
