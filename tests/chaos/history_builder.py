"""Builds histories by hand, one for each rule."""

from __future__ import annotations

from collections.abc import Callable

from chaos.checks.checker import check
from chaos.history.history import AcknowledgedTask, History, TaskRun
from chaos.history.lost_writes import (
    DELIVERED,
    FailoverLosses,
    LostWrite,
    MessageChange,
)
from coordq.work.tasks.events.model import Event

A, B = "1k7unajoj0064rnikppl00", "1k7unajoj0064rnikppl01"
START_MS = 1_000_000


class HistoryBuilder:
    """Builds a history; each step takes a millisecond. Redis's clock is the machine's."""

    def __init__(self) -> None:
        self.history = History()
        self.ms = START_MS

    def enqueue(
        self, task_id: str, *, name: str = "quick", key: str = "-", limits: tuple[str, ...] = ()
    ) -> None:
        """A producer enqueues a task, and Redis acknowledges it."""
        self.history.attempted[task_id] = key
        if limits:
            self.history.limits[task_id] = limits
        self.event(task_id, "ready", 1)
        self.history.acknowledged[task_id] = AcknowledgedTask(name, self.ms - 1, self.ms)

    def event(
        self,
        subject: str,
        kind: str,
        version: int,
        fence: int = 0,
        *,
        detail: str = "",
        queue: str = "default",
        shard: int = 0,
        name: str = "quick",
    ) -> None:
        """Something happens in Redis."""
        self.ms += 1
        event = Event(f"{self.ms}-0", shard, subject, kind, version, fence, queue, name, detail)
        self.history.events.setdefault(shard, []).append(event)

    def lose_last_event(self, shard: int = 0) -> None:
        """A failover loses the write of the newest event."""
        event = self.history.events[shard].pop()
        self.lose(LostWrite(event.ms, events=(event,)))

    def lose_message(self, command: str, message_id: str, group: str = "") -> None:
        """A failover loses a publication, delivery or acknowledgement."""
        change = MessageChange(command, message_id, group, attempt=int(command == DELIVERED))
        self.lose(LostWrite(START_MS, messages=(change,), until_ms=self.ms))

    def lose(self, write: LostWrite) -> None:
        """A failover loses a write."""
        self.history.lost = FailoverLosses([*self.history.lost.writes, write])

    def wait(self, ms: int) -> None:
        """Time passes."""
        self.ms += ms

    def run(self, task_id: str, fence: int, outcome: str = "done") -> None:
        """A handler runs to its end."""
        self.ms += 1
        self.history.runs[task_id, fence] = TaskRun(task_id, fence, self.ms, outcome, self.ms)

    def succeed(self, task_id: str, fence: int, *, version: int = 2) -> None:
        """A claim, a run, a success."""
        self.event(task_id, "running", version, fence)
        self.run(task_id, fence)
        self.event(task_id, "succeeded", version + 1, fence)

    def leader(self, kind: str, subject: str, epoch: int, *, shard: int = 0) -> None:
        """A leader writes an event."""
        self.event(subject, kind, 1, epoch, queue="-", shard=shard)


def lost_write(command: str, ms: int = 0, until_ms: int = 0) -> LostWrite:
    """A lost command, whose key is given without its root."""
    return LostWrite(ms, (command.replace(" ", " cq:{chaos.0}:", 1),), until_ms=until_ms)


BuildHistory = Callable[[HistoryBuilder], None]


def broken_rules(build: BuildHistory) -> set[str]:
    """Returns the rules that a history breaks."""
    builder = HistoryBuilder()
    build(builder)
    return {violation.rule for violation in check(builder.history).violations}
