"""Estimates the remaining duration of a plan's items."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.progress import ItemForecast
from coordq.coordination.plans.tasks.model import ItemTask
from coordq.work.tasks.options.values import DURATION_MAX_S

_DEFAULTS: Final = {"status": "todo", "progress": 0, "estimate": None, "task": None, "after": ()}


def forecast_fields(plan: PlanView) -> dict[str, dict[str, Any]]:
    """Returns a consistent copy of the fields that `forecast_item` needs, by item."""
    replica = plan._replica  # noqa: SLF001 - this module is a part of the plan
    with replica.lock:
        return {
            state.name: {field: state.value(field, default) for field, default in _DEFAULTS.items()}
            for state in map(replica.generation.item, plan.ids())
        }


def forecast_item(item: Mapping[str, Any], durations_ms: Mapping[str, float]) -> ItemForecast:
    """Returns the forecast for an item, from its fields and the mean duration of each task."""
    fraction = item["progress"] / 100
    estimate_ms = item["estimate"] and 1000 * item["estimate"]
    whole_ms = durations_ms.get(str(item["task"] or ""), estimate_ms)
    left_ms = whole_ms and whole_ms * (1 - fraction)
    return ItemForecast(item["status"], fraction, estimate_ms, left_ms, tuple(item["after"]))


def with_task(
    expected: ItemForecast, task: ItemTask, durations_ms: Mapping[str, float], now_ms: int
) -> ItemForecast:
    """Refines an item's forecast with the state and progress of its started task."""
    whole_ms = durations_ms.get(task.name, expected.estimate_ms or task.estimate_ms or None)
    # For an item taken with `plan.claim`, prefer the item's own estimate to past durations. Past
    # durations are tracked by task name, and all such items share one placeholder task name.
    if task.is_claim:
        whole_ms = expected.estimate_ms or whole_ms
    if task.status == "queued":
        return replace(expected, left_ms=whole_ms and whole_ms + max(0, task.due_ms - now_ms))
    spent_ms = max(0, now_ms - task.since_ms)
    left_s = task.progress.left_s(spent_ms / 1000) if task.progress else None
    left_ms = whole_ms and max(0, whole_ms - spent_ms)
    if left_s is not None:
        left_ms = 1000 * min(max(0, left_s), DURATION_MAX_S)
    blockers = task.progress.blockers if task.progress else ()
    return replace(expected, left_ms=left_ms, waits_for=blockers)
