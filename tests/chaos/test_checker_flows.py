"""The rule about flows, on flows that keep their shape and on flows that do not.

Each task may be right by itself and the flow still wrong: a missing result of a parent, or an early
end.
"""

from __future__ import annotations

import pytest

from chaos.checks.checker import CheckResult, check
from chaos.checks.flows import EXPECTED_ENDS
from chaos.history.history import AcknowledgedTask, FinalState, SubmittedFlow
from tests.chaos.history_builder import START_MS, A, BuildHistory, HistoryBuilder, broken_rules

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


def check_after_failover(
    build: BuildHistory, *, window: tuple[int, int] | None = None, replicated: bool = False
) -> CheckResult:
    """Checks the flow after a failover that lost the writes of a period."""
    builder = HistoryBuilder()
    build(builder)
    builder.history.replicated = replicated
    if window is not None:
        builder.history.rollbacks[0] = [window]
    return check(builder.history)


def test_a_start_lost_by_a_failover_is_excused_and_counted() -> None:
    """The flow was acknowledged and waits for ever: exactly that was lost."""
    checked = check_after_failover(submitted_only, window=(START_MS - 5, START_MS + 5))

    assert checked.violations == ()
    assert {one.subject for one in checked.excused} == {FLOW, *IDS.values()}


@pytest.mark.parametrize(
    ("window", "replicated"),
    [(None, False), ((START_MS - 60_000, START_MS - 50_000), False), ((START_MS, START_MS), True)],
    ids=["no failover", "an earlier failover", "it was on a replica"],
)
def test_a_flow_that_waits_for_ever_is_found(
    window: tuple[int, int] | None,
    replicated: bool,  # noqa: FBT001 - a parameter of the test
) -> None:
    """A failover excuses only what was acknowledged then, and nothing that a replica had."""
    checked = check_after_failover(submitted_only, window=window, replicated=replicated)

    assert {"stuck", "flow"} <= {one.rule for one in checked.violations}
    assert checked.excused == ()


def test_a_flow_hit_by_a_failover_may_end_in_another_way() -> None:
    """A handler was waiting for tasks that it had added, and that are lost."""
    hit = (START_MS + 10, START_MS + 12)
    build = lambda builder: flow(builder, state="failed")  # noqa: E731 - a history with an argument

    assert check_after_failover(build, window=hit).violations == ()
    assert {one.rule for one in check_after_failover(build).violations} == {"flow"}
