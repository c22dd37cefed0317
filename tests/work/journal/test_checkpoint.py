"""Checkpoints: a later run continues from them, however the earlier run ended."""

from __future__ import annotations

import pytest

from coordq.base.ids import new_id
from coordq.work.journal.calls import checkpoint
from coordq.work.journal.model import WriteLabel
from coordq.work.tasks.calls.maintenance import cleanup
from coordq.work.tasks.calls.task_data import get_checkpoints
from tests.work.replay.waits.wait_helpers import suspended_task, wait
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

STATE = b'{"page":3}'


def checkpoint_of(shard: ShardClient, task_id: str) -> dict[str, bytes]:
    """What a task has saved."""
    (found,) = shard.run(get_checkpoints(0, [task_id]))
    assert isinstance(found, dict)
    return found


@pytest.mark.parametrize("how", ["retry", "release", "snooze", "reclaim", "crash"])
def test_the_next_run_has_the_last_checkpoint(shard: ShardClient, how: str) -> None:
    """Its claim says that there is one, unless the task has succeeded."""
    shard.enqueue()
    held = shard.claim_only()
    assert not held.has_checkpoint
    for state in (b"1", STATE):
        assert shard.run(checkpoint(held.key, state))

    if how == "reclaim":
        shard.expire_leases(held)
        shard.reclaim_expired()
    elif how == "crash":
        shard.release(held, reason="crash")
    else:
        shard.finish_one(held, how, delay_ms=1)
        shard.make_due(held.id) if how != "release" else None

    again = shard.claim_only()
    assert again.has_checkpoint
    assert checkpoint_of(shard, again.id) == {"state": STATE}


def test_a_checkpoint_of_a_lost_claim_is_refused(shard: ShardClient) -> None:
    """Another run is ahead, and would be set back."""
    shard.enqueue()
    lost = shard.claim_only()
    shard.expire_leases(lost)
    shard.reclaim_expired()
    held = shard.claim_only()
    shard.run(checkpoint(held.key, STATE))
    before = shard.dump()

    assert not shard.run(checkpoint(lost.key, b"0"))
    assert not shard.run(checkpoint(f"{new_id()}|7", b"0"))
    assert shard.dump() == before


def test_a_successful_task_keeps_no_checkpoint(shard: ShardClient) -> None:
    """Its record does not mention one either."""
    shard.enqueue()
    held = shard.claim_only()
    shard.run(checkpoint(held.key, STATE))

    shard.finish_one(held)

    assert checkpoint_of(shard, held.id) == {}
    assert shard.execute("GET", shard.key(f"t:{held.id}")).split(b"\n")[0].endswith(b" -")


def test_a_retried_dead_letter_continues(shard: ShardClient) -> None:
    """What it had done before is still done."""
    task_id = shard.enqueue()
    held = shard.claim_only()
    shard.run(checkpoint(held.key, STATE))
    shard.finish_one(held, "failed")

    shard.requeue(task_id)

    assert shard.claim_only().has_checkpoint
    assert checkpoint_of(shard, task_id) == {"state": STATE}


def test_a_checkpoint_of_a_cancelled_task_expires_with_its_record(shard: ShardClient) -> None:
    """Unless the task is retried before."""
    for _ in range(2):
        shard.enqueue()
        held = shard.claim_only()
        shard.run(checkpoint(held.key, STATE))
        shard.finish_one(held, "cancelled")
        record, keeping = (
            shard.execute("PTTL", shard.key(f"{kind}:{held.id}")) for kind in ("t", "checkpoint")
        )
        assert 0 < keeping <= record + 1000
    shard.requeue(held.id)

    assert shard.execute("PTTL", shard.key(f"checkpoint:{held.id}")) == -1


@pytest.mark.parametrize("how", ["delete", "cleanup"])
def test_a_deleted_task_leaves_nothing_behind(shard: ShardClient, how: str) -> None:
    """All its keys are deleted together."""
    task_id = shard.enqueue()
    held = shard.claim_only()
    shard.run(checkpoint(held.key, STATE))
    shard.finish_one(held, "failed")

    if how == "delete":
        shard.delete(task_id)
    else:
        shard.execute("ZADD", shard.key("dead"), 1, task_id)
        shard.run(cleanup(0, dead_ms=1))

    assert shard.keys_of_task(task_id) == []


def test_a_cancel_of_a_task_with_a_checkpoint_reaches_its_worker(shard: ShardClient) -> None:
    """The record has a flag for each, and an audit tells them apart."""
    shard.enqueue()
    held = shard.claim_only()
    shard.run(checkpoint(held.key, STATE))
    assert not shard.heartbeat().cancelled

    shard.cancel(held.id)

    assert shard.heartbeat().cancelled == {held.key}
    assert shard.task(held.id).cancel_requested
    shard.run(checkpoint(held.key, STATE))
    assert shard.finish_one(held, "cancelled") == "ok"


def test_a_late_copy_does_not_replace_a_later_checkpoint(shard: ShardClient) -> None:
    """The next attempt would repeat the work between the two."""
    held = shard.claim_by_id(shard.enqueue())
    shard.run(checkpoint(held.key, b"1", WriteLabel(1, 0)))
    shard.run(checkpoint(held.key, b"2", WriteLabel(2, 1)))

    assert shard.run(checkpoint(held.key, b"1", WriteLabel(1, 0)))
    assert checkpoint_of(shard, held.id)["state"] == b"2"


def test_a_full_page_still_says_what_later_tasks_wait_for(shard: ShardClient) -> None:
    """And until when. Their other fields follow with the cursor."""
    large = shard.claim_by_id(shard.enqueue())
    shard.run(checkpoint(large.key, b"1" * 300_000))
    waiter = suspended_task(shard, wait("approval"), timeout_ms=60_000)

    _, rest = shard.run(get_checkpoints(0, [large.id, waiter.id]))

    whole = checkpoint_of(shard, waiter.id)
    assert rest == {"wait": whole["wait"], "until": whole["until"], "cursor": b"0"}
    assert "until" in rest
