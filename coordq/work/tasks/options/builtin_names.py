"""The names of coordq's built-in tasks, which user tasks cannot use."""

from __future__ import annotations

from typing import Final

from coordq.base.names import invalid_name
from coordq.engine.codes import PLAN_TASK

RQ_JOB: Final = "rq.job"
"""The task that runs an RQ job. Workers do not publish it in the catalog."""
DJANGO_TASK: Final = "django.task"
"""The name of the one handler that runs all tasks of `django.tasks`.

These tasks also have this string as their role, and workers select them by that role. Workers
cannot select them by name, because Django lets any module define a task, even a module that the
worker has not imported.
"""
RESERVED: Final = "coordq."
APPROVAL: Final = "coordq.approval"
SIGNAL: Final = "coordq.signal"
TIMER: Final = "coordq.timer"
EMPTY: Final = "coordq.empty"
"""The placeholder node for an empty group in a flow. It is a timer with no delay."""
EXPAND: Final = "coordq.expand"
"""The built-in task that creates one task per item when a flow maps over a result."""
SYNTHESIZE: Final = "coordq.synthesize"
"""The built-in task that compares the answers of several tasks."""
VERDICT: Final = "coordq.verdict"
"""The built-in task that asks judges for a verdict and collects their signatures."""
VERDICT_HEADER: Final = "coordq-quorum"
"""The header of a verdict task. Its JSON value contains the judges' `task` name and the quorum."""
PLAN: Final = PLAN_TASK.DRIVER
"""The built-in task that starts a plan's items as they become ready."""
BUILTIN: Final = (EXPAND, SYNTHESIZE, VERDICT, PLAN)
"""Tasks that every worker can run, whatever handlers it has loaded."""


def is_for_every_worker(route: str) -> bool:
    """Returns whether a route names a built-in task that needs none of the user's agents."""
    name, _, requirement = route.partition("@")
    role, _, _ = requirement.partition("+")
    return name in BUILTIN and not (name == EXPAND and role)


def check_not_reserved(name: str) -> None:
    """Raises InvalidInput (invalid-name) for a name that only coordq's own tasks may have."""
    if name.startswith(RESERVED):
        raise invalid_name("task", name, f"names that begin with {RESERVED!r} are coordq's own")


def check_may_enqueue(name: object) -> None:
    """Raises InvalidInput for a reserved name, except that users may enqueue verdicts and plans."""
    if type(name) is str and name not in {PLAN, VERDICT}:
        check_not_reserved(name)


def task_suffix(task_id: str) -> str:
    """Returns a short suffix derived from a task ID.

    A plan runs each item as a child task, whose key is the item's ID plus this suffix.
    """
    return f".{task_id[-6:]}"
