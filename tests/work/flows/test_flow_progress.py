"""The speed of a flow and the time that is left, computed from a fixed view."""

from __future__ import annotations

from dataclasses import replace

from coordq.work.flows.status.progress import compute_progress
from coordq.work.flows.status.view import FlowView, NodeView
from coordq.work.tasks.progress import Progress

NOW_MS = 20_000
RUNNING = NodeView("id", "last", "job", "default", state="running", since_ms=16_000)
FLOW = FlowView(
    id="flow",
    name="report",
    state="running",
    created_ms=5000,
    started_ms=10_000,
    ended_ms=0,
    total=6,
    left=1,
    succeeded=5,
    failed=0,
    handled=0,
    cancelled=0,
    skipped=0,
    progressed_ms=16_000,
    ttl_s=60,
    nodes=(RUNNING,),
)


def node_left_s(
    node: NodeView, durations_ms: dict[str, float], reported: Progress | None = None
) -> float | None:
    """Returns the seconds that are left for the only running node of a flow."""
    view = replace(FLOW, nodes=(node,))
    progress = compute_progress(
        view, durations_ms=durations_ms, progress={node.id: reported}, now_ms=NOW_MS
    )
    return progress.active_tasks[0].left_s


def test_the_speed_counts_from_the_start_until_now_or_the_end() -> None:
    """A flow that has ended must not seem slower each time it is shown."""
    ended_flow = replace(FLOW, state="succeeded", left=0, ended_ms=12_000, nodes=())

    running = compute_progress(FLOW, durations_ms={}, progress={}, now_ms=NOW_MS)
    ended = compute_progress(ended_flow, durations_ms={}, progress={}, now_ms=NOW_MS)

    assert (running.tasks_per_s, running.left_s) == (0.5, 2)
    assert (ended.tasks_per_s, ended.left_s) == (3, None)


def test_a_report_counts_before_earlier_runs_and_those_before_an_estimate() -> None:
    """The node has run for 4 s. The durations of other tasks say nothing about it."""
    estimated = replace(RUNNING, estimate_ms=60_000)

    assert node_left_s(estimated, {"job": 10_000}, Progress(1, 4)) == 12
    assert node_left_s(estimated, {"job": 10_000}) == 6
    assert node_left_s(estimated, {"other": 10_000}) == 56
    assert node_left_s(RUNNING, {"other": 10_000}) is None


def test_a_flow_that_has_only_just_started_has_no_speed() -> None:
    """Nothing is divided by zero, and no time is counted from 1970."""
    for started_ms in (0, NOW_MS):
        view = replace(FLOW, started_ms=started_ms)

        assert (
            compute_progress(view, durations_ms={}, progress={}, now_ms=NOW_MS).tasks_per_s is None
        )
    assert replace(FLOW, total=0, left=0).fraction == 1


def test_only_the_estimates_of_unfinished_nodes_lengthen_the_time_that_is_left() -> None:
    """Otherwise the speed of the flow decides, whatever earlier runs took."""

    def left_s(*nodes: NodeView) -> float | None:
        view = replace(FLOW, nodes=nodes)
        return compute_progress(
            view, durations_ms={"job": 10_000}, progress={}, now_ms=NOW_MS
        ).left_s

    ended = NodeView("other", "first", "job", "default", state="succeeded", estimate_ms=60_000)

    assert left_s(replace(RUNNING, estimate_ms=60_000)) == 6
    assert left_s(ended, RUNNING) == 2


def test_a_node_that_does_not_run_has_no_time_left() -> None:
    """Nobody knows when it goes on."""
    assert node_left_s(replace(RUNNING, state="suspended"), {"job": 10_000}) is None
