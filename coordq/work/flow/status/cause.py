"""Finds the steps because of which a flow failed, in a snapshot with its steps and edges."""

from __future__ import annotations

from typing import Final

from coordq.work.flow.status.view import GONE, SKIPPED, FlowView, StepView
from coordq.work.task import TaskState

NAMED_MAX: Final = 5
"""How many steps `describe_cause` lists at most."""


def causing_steps(view: FlowView) -> list[StepView]:
    """Steps that failed, and cancelled ones that no step ran after. Handled failures come last."""
    needed: set[str] = set()
    handled: set[str] = set()
    for edge in view.edges:
        parent, child = view.by_id.get(edge.parent), view.by_id.get(edge.child)
        if parent is not None and child is not None and not child.is_callback:
            never_ran = child.state == SKIPPED or child.reason == "parent-failed"
            (needed if never_ran else handled).add(view.effective_step(parent).id)
    cancelled = [step for step in view.steps if _was_cancelled(step)]
    last = [
        step for step in cancelled if step.id not in handled and view.outcome == TaskState.FAILED
    ]
    cancelled = [step for step in cancelled if step.id in needed] or last
    gone = (step for step in view.steps if step.state == GONE)
    found = [step for step in (*view.failures(), *cancelled, *gone) if not step.is_callback]
    return sorted(found, key=lambda step: step.id in handled and step.id not in needed)


def describe_cause(view: FlowView) -> str | None:
    """Why a flow failed or was cancelled; None if it did neither."""
    if view.outcome not in (TaskState.FAILED, TaskState.CANCELLED):
        return None
    steps = causing_steps(view)
    reasons = [f"{step.key}: {_why(step)}" for step in steps[:NAMED_MAX]]
    if len(steps) > NAMED_MAX:
        reasons.append(f"and {len(steps) - NAMED_MAX} more")
    if view.outcome == TaskState.CANCELLED:
        last = max(filter(_was_cancelled, view.steps), key=lambda one: one.since_ms, default=None)
        return "; ".join([_message(last), *reasons] if last else reasons) or None
    unmet = (f"{step.key}: {_why(step)}" for step in view.steps if step.reason == "parent-failed")
    return "; ".join(reasons) or next(unmet, "the step that failed has been requeued since")


def _was_cancelled(step: StepView) -> bool:
    return step.state == TaskState.CANCELLED and step.reason != "parent-failed"


def _message(step: StepView) -> str:
    return str((step.error or {}).get("message", "no reason was recorded"))


def _why(step: StepView) -> str:
    if step.state == GONE:
        return "its record was deleted"
    return f"{(step.error or {}).get('type', 'error')}: {_message(step)}"
