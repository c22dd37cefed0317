"""Checks who is blamed when a task gets its whole worker killed. No I/O.

In its last run such a task is the only suspect that runs. So no other task of that worker may
become a dead letter with it. The exception is a run that had begun before and never ended: another
fault has killed its child, which passed the turn on.
"""

from __future__ import annotations

from collections.abc import Iterator

from chaos.checks.flows import CRASHED_TOO_OFTEN
from chaos.checks.task_timeline import TaskTimeline
from chaos.checks.violation import Violation
from chaos.history.history import History
from chaos.workload.containers import KILLED
from coordq.engine.codes import END_NOTICE


def check_blame(history: History, timelines: dict[str, TaskTimeline]) -> Iterator[Violation]:
    """Finds tasks that became dead letters because another task, the hog, killed their worker."""
    blamed = {
        task_id: timeline
        for task_id, timeline in timelines.items()
        if timeline.detail == CRASHED_TOO_OFTEN
    }
    for hog_id, hog in blamed.items():
        fatal = history.runs.get((hog_id, hog.fence))
        if fatal is None or fatal.outcome != KILLED:
            continue
        for task_id, other in blamed.items():
            is_later = other.ended_ms > fatal.ended_ms + history.offset_ms
            if other is hog or other.worker != hog.worker or not is_later:
                continue
            # No journal says when the run of a notice began, but that was after its claim.
            if (
                other.name == END_NOTICE.NAME
                and other.claimed_ms <= fatal.began_ms + history.offset_ms
            ):
                continue
            run = history.runs.get((task_id, other.fence))
            if run is None or run.outcome or run.began_ms > fatal.began_ms:
                evidence = f"{other.name} is a dead letter, but {hog_id} has killed {hog.worker}"
                yield Violation("blame", task_id, evidence)
