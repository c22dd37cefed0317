"""What happens when time has passed: delayed tasks become ready, and time limits end tasks."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Flow
from coordq.engine.codes import DUE
from tests.work.flows.flow_client import FlowClient
from tests.work.replay.waits.wait_helpers import send_signal_page, suspended_task, wait
from tests.work.shard_client import CLAIMANT, ShardClient

pytestmark = pytest.mark.integration


def test_a_delayed_task_becomes_ready_when_it_is_due(shard: ShardClient) -> None:
    """Any claim promotes it, and may claim it."""
    task_id = shard.enqueue(delay=60)
    shard.make_due(task_id)

    assert shard.claim_only().id == task_id
    assert shard.event_kinds(task_id) == ["scheduled", "ready", "running"]


def test_a_delayed_task_ages_from_its_due_time(shard: ShardClient) -> None:
    """Its age counts from when it became ready, not from its creation."""
    late = shard.enqueue(delay=60)
    early = shard.enqueue()
    shard.make_due(late)

    assert [each.id for each in shard.claim(2).claims] == [early, late]


def test_many_due_tasks_are_promoted_over_several_claims(shard: ShardClient) -> None:
    """A call promotes at most fifty, so no call takes long."""
    ids = [shard.enqueue(delay=60) for _ in range(75)]
    shard.make_due(*ids)

    first = shard.claim(1, served=("another",))
    assert (shard.queue().ready, first.next_due_ms) == (50, 0)
    shard.promote()
    assert shard.queue().ready == 75


def test_promotion_wakes_a_worker_that_can_run_the_task(shard: ShardClient) -> None:
    """The worker that promotes it may not be able to."""
    shard.make_due(shard.enqueue("rare", delay=60))

    shard.promote()

    assert shard.count_markers("rare") == 1


def test_a_task_that_nobody_started_in_time_is_a_dead_letter(shard: ShardClient) -> None:
    """`expires` is for tasks that are useless when late."""
    task_id = shard.enqueue(expires=30)
    shard.make_due(f"x{task_id}")

    assert shard.claim(1).claims == ()
    assert (shard.state(task_id), shard.task(task_id).reason) == ("failed", "expired")


def test_a_delay_does_not_count_for_the_queue_timeout(shard: ShardClient) -> None:
    """It counts from when the task could have started."""
    task_id = shard.enqueue(delay=100, expires=30)

    assert 100_000 < (shard.details(task_id).expires_in_ms or 0) <= 130_000


@pytest.mark.parametrize("kind", ["retry", "snooze", "release"])
def test_a_started_task_cannot_expire(shard: ShardClient, kind: str) -> None:
    """The first start ends the queue timeout, whatever happens afterwards."""
    task_id = shard.enqueue(expires=30)
    shard.finish_one(shard.claim_only(), kind, delay_ms=60_000)

    assert shard.details(task_id).expires_in_ms is None


def test_a_task_claimed_by_id_cannot_expire(shard: ShardClient) -> None:
    """That is a start, too."""
    task_id = shard.enqueue(expires=30)
    shard.claim_by_id(task_id)

    assert shard.details(task_id).expires_in_ms is None


@pytest.mark.parametrize("delay", [0, 60])
def test_a_total_timeout_ends_waiting_tasks(shard: ShardClient, delay: int) -> None:
    """Whether they are ready or scheduled."""
    task_id = shard.enqueue(total_timeout=100, delay=delay)
    shard.make_due(f"y{task_id}")
    shard.promote()

    assert (shard.state(task_id), shard.task(task_id).reason) == ("failed", "deadline")


def test_a_total_timeout_due_before_a_delay_ends_the_task_once(shard: ShardClient) -> None:
    """There was no claim for a while, and both times have passed."""
    task_id = shard.enqueue(total_timeout=30, delay=60)
    shard.make_due(f"y{task_id}", ago_ms=20)
    shard.make_due(task_id, ago_ms=10)

    shard.promote()

    assert shard.state(task_id) == "failed"
    assert shard.queue().failed == 1


def test_a_delay_due_before_a_total_timeout_ends_the_task_once(shard: ShardClient) -> None:
    """In this order it was ready for a moment."""
    task_id = shard.enqueue(total_timeout=90, delay=60)
    shard.make_due(task_id, ago_ms=20)
    shard.make_due(f"y{task_id}", ago_ms=10)

    shard.promote()

    assert shard.state(task_id) == "failed"


def overrun(shard: ShardClient, **options: Any) -> tuple[str, Any]:
    """A running task whose total time has passed."""
    task_id = shard.enqueue(total_timeout=100, **options)
    claim = shard.claim_only()
    shard.make_due(f"y{task_id}")
    shard.promote()
    return task_id, claim


def test_a_total_timeout_asks_the_worker_to_stop(shard: ShardClient) -> None:
    """By a message, and by every heartbeat in case the message is lost."""
    task_id = shard.enqueue(total_timeout=100)
    claim = shard.claim_only()
    shard.make_due(f"y{task_id}")
    shard.promote()

    assert shard.state(task_id) == "running"
    assert b'"reason":"deadline"' in shard.execute("LPOP", shard.key("inbox:w1"))
    assert shard.heartbeat().cancelled == {claim.key}


@pytest.mark.parametrize("kind", ["cancelled", "retry", "snooze", "release"])
def test_a_task_over_its_total_timeout_does_not_run_again(shard: ShardClient, kind: str) -> None:
    """However its worker stops it, it becomes a dead letter."""
    task_id = shard.enqueue(total_timeout=100)
    claim = shard.claim_only()
    shard.make_due(f"y{task_id}")
    shard.promote()

    shard.finish_one(claim, kind)

    assert (shard.state(task_id), shard.task(task_id).reason) == ("failed", "deadline")


def test_a_task_that_still_succeeds_has_succeeded(shard: ShardClient) -> None:
    """There is no use in throwing away its result."""
    task_id = shard.enqueue(total_timeout=100)
    claim = shard.claim_only()
    shard.make_due(f"y{task_id}")
    shard.promote()

    assert shard.finish_one(claim) == "ok"
    assert shard.state(task_id) == "succeeded"


def test_a_retried_task_has_no_old_deadline(shard: ShardClient) -> None:
    """Its limits start again, and its worker is not asked to stop."""
    task_id = shard.enqueue(total_timeout=100, expires=50)
    claim = shard.claim_only()
    shard.make_due(f"y{task_id}")
    shard.promote()
    shard.finish_one(claim, "cancelled")
    shard.requeue(task_id)

    glance = shard.details(task_id)
    shard.claim_only()

    assert 25_000 < (glance.expires_in_ms or 0) <= 50_000
    assert 75_000 < (glance.total_left_ms or 0) <= 100_000
    assert not shard.heartbeat().cancelled


def test_an_earlier_due_time_wakes_a_worker(shard: ShardClient) -> None:
    """A sleeping worker expects nothing to be due for longer."""
    shard.enqueue("a", delay=100)
    assert shard.count_markers("a") == 1
    shard.enqueue("b", delay=200)
    assert shard.count_markers("b") == 0
    shard.enqueue("c", delay=50)
    assert shard.count_markers("c") == 1


def test_an_earlier_time_limit_wakes_a_worker(shard: ShardClient) -> None:
    """The total timeout comes first; this task has still changed the next due time."""
    shard.enqueue("a", delay=100, total_timeout=50)

    assert shard.count_markers("a") == 1


def test_due_entries_without_a_task_are_skipped(shard: ShardClient) -> None:
    """They stay behind when a record is deleted by hand."""
    shard.audit_at_end = False
    gone, fine = shard.enqueue(delay=60), shard.enqueue(delay=60)
    shard.execute("DEL", shard.key(f"t:{gone}"))
    shard.make_due(gone, f"x{gone}", f"y{gone}", fine)

    assert [each.id for each in shard.claim(10).claims] == [fine]


def test_the_message_to_stop_goes_to_the_worker(shard: ShardClient) -> None:
    """The main process reads the inbox: its name is the part before the slash."""
    overrun(shard)

    assert shard.execute("LLEN", shard.key(f"inbox:{CLAIMANT.partition('/')[0]}")) == 1


def test_a_late_queue_timeout_spares_a_task_that_has_run(shard: ShardClient) -> None:
    """It only waits for its retry."""
    held = shard.claim_by_id(shard.enqueue(expires=60))
    shard.finish_one(held, "retry", delay_ms=60_000)

    shard.make_due(DUE.QUEUE_TIMEOUT + held.id)
    shard.promote()

    assert shard.state(held.id) == "scheduled"


def test_the_late_timeout_of_a_wait_does_not_restart_a_running_task(shard: ShardClient) -> None:
    """It would run twice."""
    held = shard.claim_by_id(shard.enqueue())

    shard.make_due(DUE.WAIT_TIMEOUT + held.id)
    shard.promote()

    assert shard.finish_one(held) == "ok"


def test_the_late_timeout_of_a_wait_does_not_fail_a_node_that_had_its_signal(
    shard: ShardClient,
) -> None:
    """A task ends only once."""
    flow = Flow("f")
    flow.signal("go", timeout=600)
    (node,) = flow.compile().nodes
    FlowClient(shard).start(node)
    send_signal_page(shard, "go")

    shard.make_due(DUE.WAIT_TIMEOUT + node.id)
    shard.promote()

    assert shard.state(node.id) == "succeeded"


def test_a_task_with_a_damaged_wait_is_resumed_by_its_timeout(shard: ShardClient) -> None:
    """Its handler waits again."""
    held = suspended_task(shard, wait("approval"), timeout_ms=60_000)
    shard.execute("HSET", shard.key(f"checkpoint:{held.id}"), "wait", "junk")

    shard.make_due(DUE.WAIT_TIMEOUT + held.id)
    shard.promote()

    assert shard.state(held.id) == "ready"


@pytest.mark.parametrize(
    ("prefix", "dead_letters"), [("", 1), (DUE.WAIT_TIMEOUT, 1), (DUE.QUEUE_TIMEOUT, 0)]
)
def test_an_unreadable_task_is_a_dead_letter_once_nothing_else_would_find_it(
    shard: ShardClient, prefix: str, dead_letters: int
) -> None:
    """A task with a queue timeout still has an entry in a ready list."""
    shard.audit_at_end = False
    task_id = shard.enqueue()
    shard.execute("SET", shard.key(f"t:{task_id}"), "junk")

    shard.make_due(prefix + task_id)
    shard.promote()

    assert shard.stats().dead_letters == dead_letters


@pytest.mark.parametrize("is_running", [False, True])
def test_a_clean_up_gets_no_further_run_after_its_time(
    shard: ShardClient, *, is_running: bool
) -> None:
    """A run that has begun may end first."""
    task_id = shard.cleaning_task()
    held = shard.claim_by_id(task_id) if is_running else None

    shard.make_due(DUE.TOTAL_TIMEOUT + task_id)
    shard.promote()

    if held:
        assert shard.state(task_id) == "running"
        shard.finish_one(held, "retry")
    task = shard.task(task_id)
    assert task.state == "cancelled"
    assert "it has not cleaned up" in str(task.error)


def test_a_clean_up_is_retried_within_its_time(shard: ShardClient) -> None:
    """Afterwards the task is cancelled, stays so, and can be retried like any other."""
    task_id = shard.cleaning_task()
    shard.finish_one(shard.claim_by_id(task_id), "release")
    assert shard.requeue(task_id) == ["running"]

    shard.finish_one(shard.claim_by_id(task_id), "cancelled")
    ended = shard.task(task_id)
    assert shard.execute("ZSCORE", shard.key("due"), DUE.TOTAL_TIMEOUT + task_id) is None
    shard.make_due(DUE.TOTAL_TIMEOUT + task_id)
    shard.promote()

    assert (ended.state, shard.task(task_id).version) == ("cancelled", ended.version)
    assert shard.requeue(task_id) == ["ok"]
