"""Checks leadership: who led, when, and who still wrote afterwards."""

from __future__ import annotations

from collections.abc import Iterator

from chaos.checks.violation import Violation
from chaos.history.history import History
from coordq.work.tasks.events.model import Event


def check_leaders(history: History) -> Iterator[Violation]:
    """Each epoch has one leader, epochs grow, and no leader writes after a newer one was seen."""
    elected: dict[int, str] = {}
    for shard, events in history.events.items():
        highest = 0
        for event in events:
            if not _is_by_leader(event):
                continue
            epoch = event.fence
            if event.kind == "leader-elected":
                first = elected.setdefault(epoch, event.subject)
                if first != event.subject:
                    evidence = f"{first} and {event.subject} were elected under it"
                    yield Violation("leader", str(epoch), evidence)
            if epoch < highest:
                evidence = (
                    f"shard {shard} {event.at}: {event.kind} {event.subject} was written after"
                    f" epoch {highest} had been seen"
                )
                yield Violation("leader", str(epoch), evidence)
            highest = max(highest, epoch)


def _is_by_leader(event: Event) -> bool:
    """Whether a leader wrote the event: it has no queue, and the epoch in place of the fence."""
    return event.queue == "-" and event.version == 1 and event.fence > 0
