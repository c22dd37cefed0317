"""Finds out how long the items of a plan will still take."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from coordq.coordination.plans.progress import ItemForecast
from coordq.coordination.plans.runs.item_tasks import flow_of
from coordq.coordination.plans.runs.model import ENDED_STATUSES, ItemRun
from coordq.errors import InvalidInput
from coordq.work.flows.render.graph import graph_of_compiled
from coordq.work.flows.status.critical_path import Forecast, compute_forecast
from coordq.work.tasks.option_values import DURATION_MAX_S


def forecast_item(item: Mapping[str, Any], durations_ms: Mapping[str, float]) -> ItemForecast:
    """Returns the forecast for an item, from its fields and the mean duration of each task."""
    fraction = item["progress"] / 100
    estimate_ms = item["estimate"] and 1000 * item["estimate"]
    whole_ms = durations_ms.get(str(item["task"] or ""), estimate_ms)
    left_ms = whole_ms and whole_ms * (1 - fraction)
    expected = ItemForecast(item["status"], fraction, estimate_ms, left_ms, tuple(item["after"]))
    if item["flow"] is None or item["run"] or item["status"] in ENDED_STATUSES:
        return expected
    try:
        flow = flow_of(item, None, {}).compile()
    except InvalidInput:  # starting it says why
        return expected
    estimates_ms = {
        node.key: spec.estimate_ms
        for node in flow.nodes
        if (spec := node.template.spec).estimate_ms and spec.name not in durations_ms
    }
    return with_flow(
        expected, compute_forecast(graph_of_compiled(flow), durations_ms, given_ms=estimates_ms)
    )


def with_task(
    expected: ItemForecast, run: ItemRun, durations_ms: Mapping[str, float], now_ms: int
) -> ItemForecast:
    """Corrects a forecast by what is known about the task of the item."""
    whole_ms = durations_ms.get(run.name, expected.estimate_ms or run.estimate_ms or None)
    if run.is_claim:  # all claims have one task name, so its durations say little about this item
        whole_ms = expected.estimate_ms or whole_ms
    if run.status == "queued":
        return replace(expected, left_ms=whole_ms and whole_ms + max(0, run.due_ms - now_ms))
    spent_ms = max(0, now_ms - run.since_ms)
    left_s = run.progress.left_s(spent_ms / 1000) if run.progress else None
    left_ms = whole_ms and max(0, whole_ms - spent_ms)
    if left_s is not None:
        left_ms = 1000 * min(max(0, left_s), DURATION_MAX_S)
    return replace(
        expected, left_ms=left_ms, waits_for=run.progress.blockers if run.progress else ()
    )


def with_flow(expected: ItemForecast, forecast: Forecast) -> ItemForecast:
    """Corrects a forecast by the flow's critical path, if the time of each task is known."""
    if forecast.finish_ms is None or forecast.estimated:
        return replace(expected, waits_for=forecast.waits_for)
    return replace(
        expected, left_ms=sum(forecast.timings[key].duration_ms for key in forecast.path)
    )
