"""Checks that the tasks of an ordered key start in the order in which Redis accepted them. No I/O.

All of them are on one shard, so its stream has their creations, claims and ends in their true
order. That their handlers did not overlap is checked by `limits`, from the handlers' journals.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from chaos.checks.task_timeline import ENDS, TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.workload.tasks import is_ordered
from coordq.work.limits.model import LIMITS_SHARD
from coordq.work.tasks.events.model import Event

CREATIONS: Final = frozenset({"ready", "scheduled"})
INTERRUPTIONS: Final = frozenset(
    {"retrying", "snoozed", "suspended", "released", "crashed", "lease-expired"}
)
"""After these events a task does not run, but keeps its key."""


def check_ordered_keys(history: History, _: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Finds each start of a task before an earlier one of its key had ended."""
    for event, key, unfinished in _follow_keys(history):
        if event.kind == "running" and event.subject != unfinished[0]:
            evidence = f"{event.at}: it started before {unfinished[0]} of {key} had ended"
            yield Violation("order", event.subject, evidence)


def count_chances_to_overtake(history: History) -> int:
    """Returns how often the first task of a key was interrupted while another was behind it."""
    return sum(
        event.kind in INTERRUPTIONS and len(unfinished) > 1
        for event, _, unfinished in _follow_keys(history)
    )


def _follow_keys(history: History) -> Iterator[tuple[Event, str, list[str]]]:
    """Yields each event of an unfinished ordered task, its key, and that key's unfinished tasks."""
    unfinished_by_key: dict[str, list[str]] = {}
    for event in history.events.get(LIMITS_SHARD, ()):
        for key in filter(is_ordered, history.limits.get(event.subject, ())):
            unfinished = unfinished_by_key.setdefault(key, [])
            if event.kind == "requeued" or (event.kind in CREATIONS and event.version == 1):
                unfinished.append(event.subject)
            if event.subject not in unfinished:
                continue  # the rule `ended-twice` reports it if it runs
            yield event, key, unfinished
            if event.kind in ENDS:
                unfinished.remove(event.subject)
