"""tasks/release_worker_claims releases all claims of a dead worker, and no others."""

from __future__ import annotations

import pytest

from coordq.work.tasks.calls.heartbeat import release_worker_claims
from tests.work.shard_client import ShardClient, task_requests

pytestmark = pytest.mark.integration


def release_all(shard: ShardClient, worker: str, *, reason: str = "crash") -> int:
    """Release all claims of a worker. Returns how many."""
    return shard.engine.run(release_worker_claims(shard.shard, worker, reason=reason))


def test_all_claims_of_a_dead_worker_are_released(shard: ShardClient) -> None:
    """Its child processes died with it, and nobody can ask them what they held."""
    shard.enqueue_requests(task_requests(5))
    shard.claim(2, claimant="w1/1.1:a")
    shard.claim(3, claimant="w1/2.1:b")

    assert release_all(shard, "w1") == 5
    assert (shard.queue().ready, shard.queue().running) == (5, 0)


def test_claims_of_other_workers_stay(shard: ShardClient) -> None:
    """One of them has a name that begins with the same letters."""
    shard.enqueue_requests(task_requests(2))
    mine = shard.claim_only(claimant="w1/1:a")
    other = shard.claim_only(claimant="w11/1:a")

    assert release_all(shard, "w1") == 1
    assert (shard.claims_of("w1"), shard.claims_of("w11")) == (set(), {other.key})
    assert shard.state(mine.id) == "ready"


def test_more_claims_than_fit_a_page_are_released(shard: ShardClient) -> None:
    """A call examines about 100 leases, so Redis is not blocked."""
    shard.enqueue_requests(task_requests(400))
    shard.claim(200, claimant="w1/1:a")
    shard.claim(200, claimant="w2/1:a")

    assert release_all(shard, "w1") == 200
    assert (shard.queue().ready, shard.queue().running) == (200, 200)


@pytest.mark.parametrize(("reason", "crashes"), [("crash", 1), ("shutdown", 0)])
def test_a_crash_is_counted_and_a_shutdown_is_not(
    shard: ShardClient, reason: str, crashes: int
) -> None:
    """A spawner that stopped its worker knows that no task caused it."""
    task_id = shard.enqueue()
    shard.claim_only()

    release_all(shard, "w1", reason=reason)

    task = shard.task(task_id)
    assert (task.state.value, task.attempt, task.crashes) == ("ready", 0, crashes)


def test_outcomes_of_a_worker_that_was_still_alive_are_refused(shard: ShardClient) -> None:
    """It was declared dead by mistake; its outcome does not count, and the task runs again."""
    shard.enqueue()
    held = shard.claim_only()
    release_all(shard, "w1")

    assert shard.finish_one(held) == "stale"
