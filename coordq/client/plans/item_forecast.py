"""Finds out how long the items of a plan will still take."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from coordq.client.operations import flow_lookup
from coordq.client.operations.flow_progress import read_flow_progress
from coordq.client.operations.operation import Operation, RedisCommand
from coordq.client.plans.item_runs import ItemRuns
from coordq.client.plans.item_work import flow_of
from coordq.engine import keys
from coordq.errors import FlowNotFound, InvalidInput, UnrecognizedData
from coordq.state.plans.item_run import ENDED_STATUSES, ItemRun
from coordq.state.plans.plan_progress import ItemForecast
from coordq.work.flow.render.graph import graph_of_plan
from coordq.work.flow.status.critical_path import Forecast, compute_forecast, read_durations
from coordq.work.options import DURATION_MAX_S


def read_forecasts(
    where: ItemRuns,
    items: Mapping[str, Mapping[str, Any]],
    runs: Mapping[str, ItemRun],
    now_ms: int,
) -> Operation[dict[str, ItemForecast]]:
    """Returns what is expected of each item, by its run, by history, or by its estimate."""
    flat = yield RedisCommand(where.shard, ("HGETALL", keys.task_durations(where.root)))
    durations_ms = read_durations(dict(zip(flat[::2], flat[1::2], strict=True)))
    found = {}
    for key, item in items.items():
        run = runs.get(key)
        found[key] = expected = forecast_item(item, durations_ms)
        if run is None or run.status in ENDED_STATUSES:
            continue
        if not run.is_flow:
            found[key] = _with_task(expected, run, durations_ms, now_ms)
            continue
        with suppress(FlowNotFound, UnrecognizedData):
            flow = yield from read_flow_progress(
                where.namespace, flow_lookup.get(run.id, steps=True)
            )
            found[key] = _with_flow(expected, flow.forecast)
    return found


def forecast_item(item: Mapping[str, Any], durations_ms: Mapping[str, float]) -> ItemForecast:
    """Returns what the fields of an item, and mean durations by task name, let expect."""
    fraction, estimate_ms = item["progress"] / 100, item["estimate"] and 1000 * item["estimate"]
    whole_ms = durations_ms.get(str(item["task"] or ""), estimate_ms)
    left_ms = whole_ms and whole_ms * (1 - fraction)
    expected = ItemForecast(item["status"], fraction, estimate_ms, left_ms, tuple(item["after"]))
    if item["flow"] is None or item["run"] or item["status"] in ENDED_STATUSES:
        return expected
    try:
        flow = flow_of(item, None, {}).plan()
    except InvalidInput:  # starting it says why
        return expected
    estimates_ms = {
        step.key: spec.estimate_ms
        for step in flow.steps
        if (spec := step.template.spec).estimate_ms and spec.name not in durations_ms
    }
    return _with_flow(
        expected, compute_forecast(graph_of_plan(flow), durations_ms, given_ms=estimates_ms)
    )


def _with_task(
    expected: ItemForecast, run: ItemRun, durations_ms: Mapping[str, float], now_ms: int
) -> ItemForecast:
    whole_ms = durations_ms.get(run.name, expected.estimate_ms or run.estimate_ms or None)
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


def _with_flow(expected: ItemForecast, forecast: Forecast) -> ItemForecast:
    """The critical path counts when the time of each step is known, else the item's estimate."""
    if forecast.finish_ms is None or forecast.estimated:
        return replace(expected, waits_for=forecast.waits_for)
    return replace(
        expected, left_ms=sum(forecast.timings[key].duration_ms for key in forecast.path)
    )
