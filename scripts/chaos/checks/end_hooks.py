"""Checks that `on_end` is called for each end of a task, with its state. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final

from chaos.checks.flows import CRASHED_TOO_OFTEN
from chaos.checks.task_timeline import ENDS, TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.workload.tasks import TRACKED
from coordq.engine.codes import END_NOTICE

AFTER_TIME: Final = slice(9, None)
"""The part of its id that a notice shares with its task."""


def check_end_hooks(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """A call may only be missing if its notice is a dead letter after too many crashes."""
    if history.reported_ends is None:
        return
    ends = {
        (event.subject, event.version, "cancelled" if event.kind == "skipped" else event.kind)
        for event in chain.from_iterable(history.events.values())
        if event.kind in ENDS and event.name in TRACKED
    }
    given_up = {
        task_id[AFTER_TIME]
        for task_id, timeline in timelines.items()
        if (timeline.name, timeline.detail) == (END_NOTICE.NAME, CRASHED_TOO_OFTEN)
    }
    for task_id, version, state in sorted(ends - history.reported_ends):
        if task_id[AFTER_TIME] not in given_up:
            yield Violation("on-end", task_id, f"{state} in version {version}, and got no call")
    if not history.failovers:  # which may take back an end
        for task_id, version, state in sorted(history.reported_ends - ends):
            yield Violation("on-end", task_id, f"reported as {state} in version {version}")
