"""The rule about flows, on flows that keep their shape and on flows that do not.

Each task may be right by itself and the flow still wrong: a missing result of a parent, or an early
end.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.checks.checker import CheckResult, check
from chaos.checks.flows import EXPECTED_ENDS
from chaos.history.history import AcknowledgedTask, FinalState, SubmittedFlow
from tests.chaos.history_builder import (
    START_MS,
    A,
    BuildHistory,
    HistoryBuilder,
    broken_rules,
)

FLOW = f"{A[:20]}vv"
IDS = {key: f"{A[:20]}{number:02}" for number, key in enumerate(EXPECTED_ENDS)}


def submitted(builder: HistoryBuilder, *, acknowledged: bool = True) -> SubmittedFlow:
    """A producer has submitted the flow."""
    flow = builder.history.flows[FLOW] = SubmittedFlow(
        IDS, requested_ms=START_MS, acknowledged=acknowledged
    )
    builder.history.attempted |= dict.fromkeys(IDS.values(), "-")
    if acknowledged:
        ack = AcknowledgedTask("member", START_MS, START_MS + 1)
        builder.history.acknowledged |= dict.fromkeys(IDS.values(), ack)
    return flow


def flow(
    builder: HistoryBuilder, *, early: str = "", seen: str = "[10, 11, 9]", state: str = "succeeded"
) -> None:
    """A complete flow, in which task `early` runs first."""
    submitted(builder)
    builder.event(FLOW, "flow-started", 1, detail=str(len(IDS)), queue="-")
    first = [early] if early else []
    for fence, key in enumerate([*first, *(one for one in EXPECTED_ENDS if one not in first)], 10):
        builder.event(IDS[key], "waiting", 1)
        if EXPECTED_ENDS[key] == "skipped":
            builder.event(IDS[key], "skipped", 2)
            continue
        builder.event(IDS[key], "unblocked", 2)
        builder.event(IDS[key], "running", 3, fence)
        builder.run(IDS[key], fence)
        builder.event(IDS[key], EXPECTED_ENDS[key], 4, fence, detail="exception")
        builder.history.parent_results[IDS[key], fence] = seen
    builder.event(FLOW, "flow-ended", 1, detail=state, queue="-")


def ended_twice(builder: HistoryBuilder) -> None:
    flow(builder)
    builder.event(FLOW, "flow-ended", 1, detail="succeeded", queue="-")


def left_behind(builder: HistoryBuilder) -> None:
    flow(builder)
    builder.history.final_state = FinalState(open_flows=[FLOW])


def never_acknowledged(builder: HistoryBuilder) -> None:
    """A producer repeats the call until it has an answer, even after a restart."""
    flow(builder)
    builder.history.flows[FLOW].acknowledged = False


def a_skipped_task_that_ran(builder: HistoryBuilder) -> None:
    flow(builder)
    skipped = next(event for event in builder.history.events[0] if event.kind == "skipped")
    builder.history.events[0].remove(skipped)
    builder.event(IDS["low"], "unblocked", 2)
    builder.succeed(IDS["low"], 99, version=3)


def failed_in_the_end(builder: HistoryBuilder, reason: str) -> None:
    """The last task of the flow fails, and so does the flow."""
    flow(builder, state="failed")
    last = next(event for event in builder.history.events[0] if event.subject == IDS["last"])
    builder.history.events[0] = [
        event for event in builder.history.events[0] if event.subject != last.subject
    ]
    builder.event(last.subject, "waiting", 1)
    builder.event(last.subject, "unblocked", 2)
    builder.event(last.subject, "failed", 3, 0, detail=reason)


def test_a_task_given_up_after_three_crashes_may_change_a_flow() -> None:
    """Giving up after three crashes is guaranteed; any other failure is a bug."""
    assert "flow" not in broken_rules(lambda builder: failed_in_the_end(builder, "poison"))
    assert "flow" in broken_rules(lambda builder: failed_in_the_end(builder, "exception"))


def test_a_complete_flow_has_no_violations() -> None:
    """The fallback's result replaces that of the first task."""
    assert broken_rules(flow) == set()


@pytest.mark.parametrize(
    "build",
    [
        lambda builder: flow(builder, early="join"),
        lambda builder: flow(builder, seen="[10, 11]"),
        lambda builder: flow(builder, state="failed"),
        ended_twice,
        left_behind,
        never_acknowledged,
        a_skipped_task_that_ran,
    ],
    ids=[
        "a join before its parents",
        "a parent unseen",
        "failed",
        "ended twice",
        "left behind",
        "never acknowledged",
        "a branch that was not taken",
    ],
)
def test_a_flow_of_another_shape_is_found(build: BuildHistory) -> None:
    """The violation says what is wrong."""
    assert broken_rules(build) == {"flow"}


# -- failovers -------------------------------------------------------------------------------------


def submitted_only(builder: HistoryBuilder) -> None:
    """The tasks exist and wait; the start of the flow is lost, though it was acknowledged."""
    submitted(builder)
    for task_id in IDS.values():
        builder.event(task_id, "waiting", 1)
    builder.history.final_state = FinalState(
        open_tasks=dict.fromkeys(IDS.values(), "waiting"), open_flows=[FLOW]
    )


def check_with_lost_start(build: BuildHistory) -> CheckResult:
    """Checks the flow after a failover that lost its start."""
    builder = HistoryBuilder()
    builder.event(FLOW, "flow-started", 1)
    builder.lose_last_event()
    build(builder)
    return check(builder.history)


def test_a_flow_may_not_wait_for_ever_for_its_lost_start() -> None:
    """The loss explains that it has not run, but not that it is left behind."""
    checked = check_with_lost_start(submitted_only)

    assert {one.rule for one in checked.violations} == {"stuck", "flow"}
    assert {one.rule for one in checked.excused} == {"flow"}


def test_a_flow_may_stay_if_its_start_is_lost_and_waiters_are_told() -> None:
    """The error alone is no excuse."""

    def build(builder: HistoryBuilder) -> None:
        submitted_only(builder)
        builder.history.final_state = replace(builder.history.final_state, refused_flows=[FLOW])

    assert check_with_lost_start(build).violations == ()
    assert broken_rules(build) == {"stuck", "flow"}


def test_a_flow_that_has_started_keeps_its_shape_over_a_failover() -> None:
    """What was lost of it is done again."""
    checked = check_with_lost_start(lambda builder: flow(builder, state="failed"))

    assert {one.rule for one in checked.violations} == {"flow"}
