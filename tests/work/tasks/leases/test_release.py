"""tasks/release returns claims at once, because their worker stops or has died."""

from __future__ import annotations

from coordq.work.tasks.calls.heartbeat import release
from tests.work.shard_client import ShardClient


def test_a_shutdown_counts_nothing(shard: ShardClient) -> None:
    """Neither an attempt nor a crash, and the task keeps its position."""
    first, _ = shard.enqueue(), shard.enqueue()

    assert shard.release(shard.claim_only()) == 1

    task = shard.task(first)
    assert (task.state.value, task.attempt, task.crashes) == ("ready", 0, 0)
    assert shard.claim_only().id == first


def test_a_crash_is_counted(shard: ShardClient) -> None:
    """The third one is the last."""
    task_id = shard.enqueue()
    for _ in range(3):
        assert shard.release(shard.claim_only(), reason="crash") == 1

    assert (shard.state(task_id), shard.task(task_id).reason) == ("failed", "poison")


def test_a_claim_that_is_not_held_is_not_released(shard: ShardClient) -> None:
    """The reply names those that were."""
    shard.enqueue()
    shard.enqueue()
    lost, kept = shard.claim(2).claims
    shard.finish_one(lost)

    members = shard.run(release(0, [lost.key, kept.key]))

    assert members == (kept.key,)


def test_a_repeated_release_does_nothing(shard: ShardClient) -> None:
    """Even if another worker has the task by now."""
    shard.enqueue()
    claim = shard.claim_only()
    shard.release(claim)
    shard.claim_only(claimant="w2/1:a")

    assert shard.release(claim, reason="crash") == 0
    assert shard.task(claim.id).crashes == 0


def test_the_last_grant_of_a_claimant_is_released(shard: ShardClient) -> None:
    """A child process died before the reply to its claim arrived, so nobody knows its claims."""
    shard.enqueue()
    shard.enqueue()
    shard.claim(2, claimant="w1/1:a")

    members = shard.run(release(0, [], claimants=["w1/1:a", "w1/1:b"], reason="crash"))

    assert len(members) == 2
    assert shard.queue().ready == 2


def test_a_claim_named_twice_is_released_once(shard: ShardClient) -> None:
    """By itself, and by its claimant."""
    shard.enqueue()
    claim = shard.claim_only()

    assert shard.release(claim, claimants=("w1/1:a",), reason="crash") == 1
    assert shard.task(claim.id).crashes == 1


def test_a_released_grant_is_not_repeated(shard: ShardClient) -> None:
    """A claim of the dead process that arrives late must not be answered from memory."""
    shard.enqueue()
    shard.claim(1, nonce="a")
    shard.run(release(0, [], claimants=["w1/1:a"]))
    taken = shard.claim_only(claimant="w2/1:a")

    assert shard.claim(1, nonce="a").claims == ()
    assert shard.finish_one(taken) == "ok"


def test_releasing_a_task_to_be_cancelled_cancels_it(shard: ShardClient) -> None:
    """Otherwise another worker would have to claim it first."""
    task_id = shard.enqueue()
    claim = shard.claim_only()
    shard.cancel(task_id)

    shard.release(claim)

    assert shard.state(task_id) == "cancelled"


def test_unrecognized_records_are_skipped(shard: ShardClient) -> None:
    """The other claims are released."""
    shard.audit_at_end = False
    shard.enqueue()
    shard.enqueue()
    spoilt, fine = shard.claim(2).claims
    shard.execute("DEL", shard.key(f"t:{spoilt.id}"))
    shard.execute("RPUSH", shard.key(f"t:{spoilt.id}"), "junk")

    assert shard.run(release(0, [spoilt.key, fine.key])) == (fine.key,)


def test_a_worker_is_woken_for_each_released_task(shard: ShardClient) -> None:
    """Eight tasks of a dead process do not wait for one worker."""
    for _ in range(3):
        shard.enqueue()
    claims = shard.claim(3).claims
    shard.execute("DEL", shard.key("marker:default:job"))

    shard.release(*claims)

    assert shard.count_markers() >= 1


def test_events_distinguish_crashes_from_shutdowns(shard: ShardClient) -> None:
    """Operators want to know."""
    task_id = shard.enqueue()
    shard.release(shard.claim_only())
    shard.release(shard.claim_only(), reason="crash")

    kinds = shard.event_kinds(task_id)
    assert kinds == ["ready", "running", "released", "running", "crashed"]
