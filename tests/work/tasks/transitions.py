"""Which event leads a task from which state to which.

`lua/lib` carries the transitions out, and `test_states.py` compares the two. The diagram in
docs/concepts/lifecycle.md shows the usual ones.
"""

from __future__ import annotations

from typing import Final

from coordq.work.tasks.model import TaskState

NEXT: Final[dict[TaskState, dict[str, TaskState]]] = {
    TaskState.WAITING: {
        "unblock": TaskState.READY,
        "delay": TaskState.SCHEDULED,
        "wait": TaskState.SUSPENDED,
        "skip": TaskState.CANCELLED,
        "parent-failed": TaskState.CANCELLED,
        "cancel": TaskState.CANCELLED,
        "overrun": TaskState.FAILED,
    },
    TaskState.SCHEDULED: {
        "promote": TaskState.READY,
        "elapse": TaskState.SUCCEEDED,
        "requeue": TaskState.READY,
        "cancel": TaskState.CANCELLED,
        "expire": TaskState.FAILED,
        "overrun": TaskState.FAILED,
    },
    TaskState.READY: {
        "claim": TaskState.RUNNING,
        "cancel": TaskState.CANCELLED,
        "expire": TaskState.FAILED,
        "overrun": TaskState.FAILED,
        "shed": TaskState.FAILED,
    },
    TaskState.RUNNING: {
        "succeed": TaskState.SUCCEEDED,
        "retry": TaskState.SCHEDULED,
        "snooze": TaskState.SCHEDULED,
        "hold": TaskState.SCHEDULED,
        "release": TaskState.READY,
        "crash": TaskState.READY,
        "reclaim": TaskState.READY,
        "suspend": TaskState.SUSPENDED,
        "fail": TaskState.FAILED,
        "poison": TaskState.FAILED,
        "cancelled": TaskState.CANCELLED,
    },
    TaskState.SUSPENDED: {
        "resume": TaskState.READY,
        "approve": TaskState.SUCCEEDED,
        "signal": TaskState.SUCCEEDED,
        "reject": TaskState.FAILED,
        "time-out": TaskState.FAILED,
        "cancel": TaskState.CANCELLED,
        "overrun": TaskState.FAILED,
    },
    TaskState.SUCCEEDED: {"requeue": TaskState.READY},
    TaskState.FAILED: {"requeue": TaskState.READY},
    TaskState.CANCELLED: {"requeue": TaskState.READY},
}
"""State -> event -> next state."""
