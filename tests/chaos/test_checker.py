"""Each rule of the checker, on a history that keeps it and on one that breaks it.

A checker that accepts everything is worse than none, so these histories are made by hand.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.checks.checker import check
from chaos.history.history import AcknowledgedTask, FinalState
from coordq.base.ids import child_id
from tests.chaos.history_builder import (
    START_MS,
    A,
    B,
    BuildHistory,
    HistoryBuilder,
    broken_rules,
)

pytestmark = pytest.mark.integration

# -- allowed ---------------------------------------------------------------------------------------


def one_task(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.succeed(A, 10)


def retried(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.event(A, "running", 2, 10)
    builder.run(A, 10, "failed")
    builder.event(A, "retrying", 3, 10, detail="100")
    builder.event(A, "ready", 4, 10)
    builder.succeed(A, 11, version=5)


def expired_and_refused(builder: HistoryBuilder) -> None:
    """A slow worker comes back too late, and its finish is refused. That is correct."""
    builder.enqueue(A)
    builder.event(A, "running", 2, 10)
    builder.event(A, "lease-expired", 3, 0, detail="10 worker-0.1-ab/0.1")
    builder.succeed(A, 11, version=4)
    builder.run(A, 10)
    builder.event(A, "stale-outcome", 5, 11, detail="10")


def given_up_after_crashes(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.event(A, "running", 2, 10)
    builder.event(A, "failed", 3, 0, detail="poison")


def cancelled_while_waiting(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.event(A, "cancelled", 2, 0, detail="changed my mind")


def released_by_a_shutdown(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.event(A, "running", 2, 10)
    builder.event(A, "released", 3, 10)
    builder.succeed(A, 11, version=4)


def one_key_after_another(builder: HistoryBuilder) -> None:
    builder.enqueue(A, key="k")
    builder.succeed(A, 10)
    builder.enqueue(B, key="k")
    builder.succeed(B, 11)


def two_leaderships(builder: HistoryBuilder) -> None:
    builder.leader("leader-elected", "supervisor-0.1", 100)
    builder.leader("worker-suspect", "worker-1.1", 100)
    builder.leader("leader-elected", "supervisor-1.1", 200)
    builder.leader("worker-healthy", "worker-1.1", 200)
    builder.leader("worker-healthy", "worker-1.1", 100, shard=1)


def a_write_repeated_after_a_crash(builder: HistoryBuilder) -> None:
    """The first run wrote and died; the second one finds that the write was made."""
    builder.enqueue(A, name="fenced")
    builder.event(A, "running", 2, 10)
    builder.event(A, "crashed", 3, 0, detail="10 worker-0.1-ab/0.1")
    builder.succeed(A, 11, version=4)
    builder.history.resource_answers += [
        (A, 10, "ok"),
        (A, 10, "applied"),
        (A, 11, "ok"),
        (A, 11, "known"),
    ]


def right_counters(builder: HistoryBuilder) -> None:
    one_task(builder)
    counters = {"enqueued": 1, "succeeded": 1, "ready": 0}
    builder.history.final_state = FinalState(counters={0: {"default": counters}})


@pytest.mark.parametrize(
    "build",
    [
        one_task,
        retried,
        expired_and_refused,
        given_up_after_crashes,
        cancelled_while_waiting,
        released_by_a_shutdown,
        one_key_after_another,
        two_leaderships,
        a_write_repeated_after_a_crash,
        right_counters,
    ],
)
def test_allowed_histories_have_no_violations(build: BuildHistory) -> None:
    """After false alarms everybody would ignore the checker."""
    assert broken_rules(build) == set()


# -- forbidden -------------------------------------------------------------------------------------


def a_gap(builder: HistoryBuilder) -> None:
    one_task(builder)
    builder.history.gaps.append("shard 0: from 1-0 to 9-0")


def acknowledged_and_never_seen(builder: HistoryBuilder) -> None:
    builder.history.attempted[A] = "-"
    builder.history.acknowledged[A] = AcknowledgedTask("quick", START_MS - 1, START_MS)


def never_ended(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.event(A, "running", 2, 10)
    builder.history.final_state = FinalState(open_tasks={A: "running"})


def a_lease_left_behind(builder: HistoryBuilder) -> None:
    one_task(builder)
    builder.history.final_state = FinalState(leases=[f"{A}|10"])


def an_expiry_of_a_plain_task(builder: HistoryBuilder) -> None:
    one_task(builder)
    builder.history.final_state = FinalState(due=[f"s{A}"])


def ended_twice(builder: HistoryBuilder) -> None:
    one_task(builder)
    builder.event(A, "succeeded", 4, 10)


def run_again_after_its_end(builder: HistoryBuilder) -> None:
    one_task(builder)
    builder.event(A, "running", 4, 11)
    builder.run(A, 11)
    builder.event(A, "succeeded", 5, 11)


def a_version_left_out(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.succeed(A, 10, version=3)


def a_fence_that_did_not_grow(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.enqueue(B)
    builder.succeed(A, 10)
    builder.succeed(B, 10)


def committed_by_an_old_fence(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.event(A, "running", 2, 10)
    builder.event(A, "lease-expired", 3, 0, detail="10 worker-0.1-ab/0.1")
    builder.event(A, "running", 4, 11)
    builder.run(A, 10)
    builder.event(A, "succeeded", 5, 10)


def committed_after_the_claim_was_given_back(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.event(A, "running", 2, 10)
    builder.event(A, "lease-expired", 3, 0, detail="10 worker-0.1-ab/0.1")
    builder.run(A, 10)
    builder.event(A, "succeeded", 4, 10)


def success_without_a_run(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.event(A, "running", 2, 10)
    builder.event(A, "succeeded", 3, 10)


def success_of_a_run_that_died(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.event(A, "running", 2, 10)
    builder.run(A, 10, "")
    builder.event(A, "succeeded", 3, 10)


def success_before_the_run_was_done(builder: HistoryBuilder) -> None:
    one_task(builder)
    builder.history.runs[A, 10].ended_ms += 1000


def a_write_made_twice(builder: HistoryBuilder) -> None:
    builder.enqueue(A, name="fenced")
    builder.succeed(A, 10)
    builder.history.resource_answers += [(A, 10, "applied"), (A, 10, "applied")]


def a_success_whose_write_was_not_made(builder: HistoryBuilder) -> None:
    builder.enqueue(A, name="fenced")
    builder.succeed(A, 10)


def a_commit_that_the_resource_refused(builder: HistoryBuilder) -> None:
    builder.enqueue(A, name="fenced")
    builder.succeed(A, 10)
    builder.history.resource_answers += [(A, 10, "applied"), (A, 10, "refused")]


def one_key_held_twice(builder: HistoryBuilder) -> None:
    builder.enqueue(A, key="k")
    builder.enqueue(B, key="k")
    builder.succeed(A, 10)
    builder.succeed(B, 11)


def a_key_left_behind(builder: HistoryBuilder) -> None:
    one_task(builder)
    builder.history.final_state = FinalState(unique_keys={"digest": A})


def a_dead_letter_without_a_reason(builder: HistoryBuilder) -> None:
    builder.enqueue(A)
    builder.event(A, "running", 2, 10)
    builder.event(A, "failed", 3, 10, detail="")


def a_task_that_nobody_enqueued(builder: HistoryBuilder) -> None:
    builder.event(A, "ready", 1)
    builder.succeed(A, 10)


def two_leaders_of_an_epoch(builder: HistoryBuilder) -> None:
    builder.leader("leader-elected", "supervisor-0.1", 100)
    builder.leader("leader-elected", "supervisor-1.1", 100)


def a_write_of_a_former_leader(builder: HistoryBuilder) -> None:
    builder.leader("leader-elected", "supervisor-0.1", 100)
    builder.leader("leader-elected", "supervisor-1.1", 200)
    builder.leader("worker-suspect", "worker-1.1", 100)


def a_counter_that_drifted(builder: HistoryBuilder) -> None:
    one_task(builder)
    builder.history.final_state = FinalState(
        counters={0: {"default": {"enqueued": 1, "succeeded": 2}}}
    )


def a_gauge_that_is_not_zero(builder: HistoryBuilder) -> None:
    one_task(builder)
    counters = {"enqueued": 1, "succeeded": 1, "running": 1}
    builder.history.final_state = FinalState(counters={0: {"default": counters}})


def a_worker_with_an_error(builder: HistoryBuilder) -> None:
    one_task(builder)
    builder.history.tracebacks.append(("worker-1", "ValueError: mmap closed or invalid"))


def a_repair(builder: HistoryBuilder) -> None:
    one_task(builder)
    builder.leader("repaired", A, 100)


@pytest.mark.parametrize(
    ("build", "rule"),
    [
        (a_gap, "incomplete"),
        (acknowledged_and_never_seen, "lost"),
        (never_ended, "stuck"),
        (a_lease_left_behind, "stuck"),
        (an_expiry_of_a_plain_task, "stuck"),
        (ended_twice, "ended-twice"),
        (run_again_after_its_end, "ended-twice"),
        (a_version_left_out, "version"),
        (a_fence_that_did_not_grow, "fence"),
        (committed_by_an_old_fence, "stale-fence"),
        (committed_after_the_claim_was_given_back, "stale-fence"),
        (success_without_a_run, "premature-success"),
        (success_of_a_run_that_died, "premature-success"),
        (success_before_the_run_was_done, "premature-success"),
        (a_write_made_twice, "fenced-write"),
        (a_success_whose_write_was_not_made, "fenced-write"),
        (a_commit_that_the_resource_refused, "fenced-write"),
        (one_key_held_twice, "unique"),
        (a_key_left_behind, "unique"),
        (a_dead_letter_without_a_reason, "reason"),
        (a_task_that_nobody_enqueued, "unknown-task"),
        (two_leaders_of_an_epoch, "leader"),
        (a_write_of_a_former_leader, "leader"),
        (a_counter_that_drifted, "counters"),
        (a_gauge_that_is_not_zero, "counters"),
        (a_repair, "repaired"),
        (a_worker_with_an_error, "traceback"),
    ],
)
def test_each_rule_finds_its_violations(build: BuildHistory, rule: str) -> None:
    """The violation has the right rule; a rule that can never be broken checks nothing."""
    assert rule in broken_rules(build)


# -- failovers -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("reason", "was_end_lost", "is_stuck"),
    [("poison", False, False), ("error", True, False), ("error", False, True)],
)
def test_an_order_may_wait_for_an_approver_that_has_ended(
    reason: str, *, was_end_lost: bool, is_stuck: bool
) -> None:
    """Nobody answers if the approver crashed three times, or saw an end that a failover lost."""
    builder, approver = HistoryBuilder(), child_id(A, "approver")
    for version, kind in enumerate(("ready", "running", "suspended", "succeeded"), 1):
        builder.event(A, kind, version, 10, name="order")
    if was_end_lost:
        builder.lose_last_event()
    else:
        builder.history.events[0].pop()
    for version, kind in enumerate(("ready", "running", "failed"), 1):
        builder.event(approver, kind, version, 11, name="approver", detail=reason)
    for version, kind in enumerate(("ready", "running", "succeeded"), 1):
        # Another order has the same millisecond in its id, and so has its approver.
        builder.event(child_id(A[:-1] + "v", "approver"), kind, version, 12, name="approver")

    found = {(one.rule, one.subject) for one in check(builder.history).violations}

    assert (("stuck", A) in found) is is_stuck


@pytest.mark.parametrize(
    ("is_durable", "excused", "violations"), [(False, [A], [B]), (True, [], [A, B])]
)
def test_a_missing_task_is_excused_only_by_the_loss_of_its_own_write(
    *, is_durable: bool, excused: list[str], violations: list[str]
) -> None:
    """The other one vanished a millisecond later. With the setting, neither may be missing."""
    builder = HistoryBuilder()
    builder.history.is_durable = is_durable
    builder.enqueue(A)
    builder.lose_last_event()
    builder.enqueue(B)
    builder.history.events[0].pop()

    checked = check(builder.history)

    assert [one.subject for one in checked.violations] == violations
    assert [one.subject for one in checked.excused] == excused


def test_with_the_setting_an_event_that_was_read_may_not_be_lost() -> None:
    """The promise covers what coordq has shown, too."""
    builder = HistoryBuilder()
    builder.history.is_durable = True
    builder.event(A, "ready", 1)
    builder.history.rolled_back_events[0] = [[builder.history.events[0].pop()]]

    assert [one.rule for one in check(builder.history).violations] == ["lost"]


@pytest.mark.parametrize("number", [0, 99])
@pytest.mark.parametrize("earlier_ms", [0, 1])
def test_a_claim_may_have_a_lower_fence_than_a_later_one_that_was_lost(
    number: int, earlier_ms: int
) -> None:
    """The old primary can grant a claim while the script of the new one runs."""
    builder = HistoryBuilder()
    builder.enqueue(A)
    builder.succeed(A, 20)
    claim = next(event for event in builder.history.events[0] if event.kind == "running")
    later = replace(claim, at=f"{claim.ms - earlier_ms}-{number}", subject=B, fence=21)
    builder.history.rolled_back_events[0] = [[later]]

    assert check(builder.history).violations == ()


def test_fences_grow_over_a_failover_too() -> None:
    """The next claim must not get the fence of a claim that was lost."""
    builder = HistoryBuilder()
    builder.enqueue(A)
    builder.event(A, "running", 2, 20)
    builder.history.rolled_back_events[0] = [[builder.history.events[0].pop()]]
    builder.ms += 1000  # the failover
    builder.succeed(A, 20)

    assert {one.rule for one in check(builder.history).violations} == {"fence"}
