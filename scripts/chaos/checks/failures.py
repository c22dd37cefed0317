"""Finds dead letters of tasks whose handlers give no cause for one. No I/O.

A task that no live worker can read is a dead letter, as guaranteed. So that counts only if a worker
of version 2 was certainly alive: one process of it claimed tasks in each second around the failure.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import chain
from typing import Final

from chaos.checks.flows import CRASHED_TOO_OFTEN
from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.workload.tasks import MUST_NOT_FAIL

ALWAYS_VERSION_2: Final = "worker-0."
"""How the claimants of that worker begin."""
SECONDS_AROUND: Final = range(-3, 3)


def check_failures(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Checks the tasks of MUST_NOT_FAIL."""
    active = _active_seconds(history)
    for task_id, timeline in timelines.items():
        if timeline.ended != "failed" or timeline.name not in MUST_NOT_FAIL:
            continue
        around = {timeline.ended_ms // 1000 + offset for offset in SECONDS_AROUND}
        was_alive = any(around <= seconds for seconds in active)
        if timeline.detail == "invalid-arguments" and not was_alive:
            continue
        if timeline.detail != CRASHED_TOO_OFTEN:
            yield Violation("failed", task_id, f"{timeline.name} failed: {timeline.detail}")


def _active_seconds(history: History) -> list[set[int]]:
    """For each process of version 2, the seconds of Redis's clock in which it claimed a task."""
    seconds = defaultdict(set)
    for event in chain.from_iterable(history.events.values()):
        if event.kind == "running" and event.detail.startswith(ALWAYS_VERSION_2):
            seconds[event.detail].add(event.ms // 1000)
    return list(seconds.values())
