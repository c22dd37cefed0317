"""Forecasts of flows, with the critical path."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.work.flows.flow import Flow
from coordq.work.flows.render.graph import Graph, RenderEdge, RenderNode, graph_of_compiled
from coordq.work.flows.status.critical_path import Forecast, compute_forecast, mean_durations

PACE = {"fetch": 100.0, "parse": 50.0, "slow": 400.0, "sum": 10.0}


def diamond() -> Graph:
    """A fast and a slow path."""
    flow = Flow("f")
    first = flow.task("fetch")
    flow.task("parse", after=first)
    flow.task("slow", after=first)
    flow.join("sum", [flow["parse"], flow["slow"]])
    return graph_of_compiled(flow.compile())


def in_states(graph: Graph, **states: str) -> Graph:
    """The graph with tasks in these states, by key; all others wait."""
    nodes = (replace(node, state=states.get(node.key, "waiting")) for node in graph.nodes)
    return replace(graph, nodes=tuple(nodes))


def test_the_critical_path_is_the_longest_one() -> None:
    """It decides when the flow ends."""
    forecast = compute_forecast(diamond(), PACE)

    assert forecast.path == ("fetch", "slow", "sum")
    assert forecast.finish_ms == 510
    assert forecast.timings["parse"].start_ms == 100
    assert forecast.timings["sum"].finish_ms == 510


def test_ended_and_running_tasks_shorten_the_forecast() -> None:
    """`slow` has run for 100 ms of its 400."""
    graph = in_states(diamond(), fetch="succeeded", parse="succeeded", slow="running")
    ids = {node.key: node.id for node in graph.nodes}
    forecast = compute_forecast(graph, PACE, now_ms=1000, since_ms={ids["slow"]: 900})

    assert forecast.path == ("slow", "sum")
    assert forecast.finish_ms == 1000 + 300 + 10
    assert forecast.timings.keys() == {"slow", "sum"}


def test_an_overdue_task_is_expected_now() -> None:
    """Not in the past."""
    graph = in_states(diamond(), fetch="succeeded", parse="succeeded", slow="running")
    ids = {node.key: node.id for node in graph.nodes}

    assert compute_forecast(graph, PACE, now_ms=5000, since_ms={ids["slow"]: 0}).finish_ms == 5010


def test_bottlenecks_are_sorted_by_duration() -> None:
    """With the number of tasks after them."""
    first, second, *_ = compute_forecast(diamond(), PACE).bottlenecks

    assert (first.name, first.keys, first.total_ms, first.waiting) == ("slow", ("slow",), 400, 1)
    assert (second.name, second.total_ms, second.waiting) == ("fetch", 100, 3)


def test_unknown_durations_are_estimated() -> None:
    """By the average. Without any known duration there is no forecast."""
    graph = diamond()

    assert compute_forecast(graph, {"fetch": 100.0, "sum": 300.0}).estimated == ("parse", "slow")
    assert compute_forecast(graph, {"fetch": 100.0, "sum": 300.0}).finish_ms == 100 + 200 + 300
    assert compute_forecast(graph, {}).finish_ms is None
    assert compute_forecast(graph, {}, given_ms=dict.fromkeys(PACE, 1.0)).finish_ms == 3


def test_an_approval_has_no_duration() -> None:
    """The path is known, its end is not."""
    flow = Flow("f")
    flow.chain("fetch", flow.approval("ok"), "parse")
    forecast = compute_forecast(graph_of_compiled(flow.compile()), PACE)

    assert (forecast.finish_ms, forecast.waits_for) == (None, ("ok",))
    assert forecast.path == ("fetch", "ok", "parse")


def test_failures_are_not_expected_until_they_happen() -> None:
    """Fallbacks and tasks after a failure are left out."""
    flow = Flow("f")
    first = flow.task("fetch", fallback="slow")
    flow.task("parse", after=first)
    flow.task("sum", after=first, on="failure")
    graph = graph_of_compiled(flow.compile())

    assert compute_forecast(graph, PACE).timings.keys() == {"fetch", "parse"}
    failed = in_states(graph, fetch="failed", **{"fetch.fallback": "ready", "parse": "waiting"})
    assert compute_forecast(failed, PACE).path[0] == "fetch.fallback"


def test_an_ended_flow_has_an_empty_forecast() -> None:
    """It ends now."""
    graph = in_states(diamond(), **dict.fromkeys(PACE, "succeeded"))
    forecast = compute_forecast(graph, PACE, now_ms=7)

    assert forecast == Forecast(7, (), {}, (), (), ())


def test_a_forecast_as_json() -> None:
    """For `--json` and the dashboard."""
    result = compute_forecast(diamond(), PACE).to_json()

    assert result["finish_ms"] == 510
    assert result["timings"][0] == {
        "key": "fetch",
        "name": "fetch",
        "duration_ms": 100,
        "start_ms": 0,
        "finish_ms": 100,
    }
    assert result["bottlenecks"][0]["name"] == "slow"


@pytest.mark.parametrize(
    ("fields", "pace"),
    [
        ({}, {}),
        ({"a:n": "4", "a:ms": "200"}, {"a": 50.0}),
        ({"a:b:n": "1", "a:b:ms": "3"}, {"a:b": 3.0}),
        ({"a:n": "0", "a:ms": "0", "b:n": "1"}, {}),
        ({"a:n": "x", "a:ms": "1", "\xff": ""}, {}),
        ({"a:n": "1", "a:ms": "-1"}, {}),
    ],
)
def test_durations_are_averages_of_earlier_flows(
    fields: dict[str, str], pace: dict[str, float]
) -> None:
    """Malformed fields are ignored."""
    assert mean_durations(fields) == pace


WEIGHED = st.lists(st.integers(0, 100), min_size=1, max_size=10).flatmap(
    lambda weights: st.lists(
        st.tuples(st.integers(0, len(weights) - 1), st.integers(0, len(weights) - 1)), max_size=20
    ).map(lambda pairs: (weights, sorted({(a, b) for a, b in pairs if a < b})))
)


@pytest.mark.integration
@given(WEIGHED)
def test_the_critical_path_adds_up_to_the_duration(
    case: tuple[list[int], list[tuple[int, int]]],
) -> None:
    """In any graph, and no task ends after it."""
    weights, pairs = case
    nodes = tuple(RenderNode(f"i{at}", str(at), f"t{at}") for at in range(len(weights)))
    graph = Graph("f", nodes, tuple(RenderEdge(f"i{a}", f"i{b}") for a, b in pairs))
    pace = {f"t{at}": float(weight) for at, weight in enumerate(weights)}
    forecast = compute_forecast(graph, pace)
    path = [int(key) for key in forecast.path]

    assert forecast.finish_ms == sum(weights[at] for at in path)
    assert all(pair in pairs for pair in pairwise(path))
    assert max(timing.finish_ms for timing in forecast.timings.values()) == forecast.finish_ms


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, set()),
        ({"on": "always"}, {"parse", "sum"}),
        ({"if_failed": "continue"}, {"parse", "sum"}),
    ],
)
def test_only_tasks_that_run_despite_a_failure_are_expected(
    options: dict[str, Any], expected: set[str]
) -> None:
    """That also decides about the tasks after them."""
    flow = Flow("f")
    flow.task("sum", after=flow.task("parse", after=flow.task("fetch"), **options))
    graph = in_states(graph_of_compiled(flow.compile()), fetch="failed")

    assert compute_forecast(graph, PACE).timings.keys() == expected
