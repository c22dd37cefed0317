"""tasks/heartbeat: a worker has one lease, and keeps all its claims by renewing it."""

from __future__ import annotations

from coordq.work.tasks.calls.heartbeat import count_claims, unregister_worker
from tests.work.shard_client import ShardClient, task_requests

LEASE_MS = 60_000


def test_a_heartbeat_keeps_all_claims_of_its_worker(shard: ShardClient) -> None:
    """It names none of them, and writes none of them."""
    shard.enqueue_requests(task_requests(3))
    claims = shard.claim(2, lease_ms=1000).claims
    other = shard.claim_only(claimant="w2/1:a", lease_ms=20_000)
    leases = shard.execute("ZRANGE", shard.key("lease"), 0, -1, "WITHSCORES")

    reply = shard.heartbeat(lease_ms=LEASE_MS)

    assert (reply.held, reply.cancelled) == (2, frozenset())
    assert 0 < reply.lease_expires_in_ms <= 20_000
    assert all((shard.task(each.id).lease_left_ms or 0) > LEASE_MS / 2 for each in claims)
    assert 0 < (shard.task(other.id).lease_left_ms or 0) <= 20_000
    assert shard.execute("ZRANGE", shard.key("lease"), 0, -1, "WITHSCORES") == leases


def test_the_claims_of_a_worker_are_listed_page_by_page(shard: ShardClient) -> None:
    """Those of other workers lie before and after them."""
    shard.enqueue_requests(task_requests(1100))
    for number in range(2, 12):
        shard.claim_only(claimant=f"w{number}/1:a")
    claims = shard.claim_all(1090)

    assert shard.claims_of("w1") == {claim.key for claim in claims}
    assert shard.claims_of("w99") == set()


def test_a_heartbeat_does_not_restore_a_lost_claim(shard: ShardClient) -> None:
    """Another worker may have the task."""
    shard.enqueue()
    late = shard.claim_only()
    shard.expire_worker_lease()
    shard.reclaim_expired()
    shard.claim_only(claimant="w2/1:a")

    assert shard.heartbeat().held == 0
    assert shard.execute("ZSCORE", shard.key("lease"), late.key) is None


def test_a_heartbeat_renews_an_expired_lease_that_nobody_has_reclaimed(shard: ShardClient) -> None:
    """It was late, but no harm is done."""
    shard.enqueue()
    shard.claim_only()
    shard.expire_worker_lease()
    assert shard.run(count_claims(0)) == [1, 1]

    assert shard.heartbeat().held == 1
    assert shard.run(count_claims(0)) == [1, 0]
    assert shard.reclaim_expired().count == 0


def test_a_heartbeat_repeats_cancels(shard: ShardClient) -> None:
    """It does so until the worker has stopped the task."""
    shard.enqueue()
    shard.enqueue()
    _, unwanted = shard.claim(2).claims
    shard.cancel(unwanted.id)

    assert shard.heartbeat().cancelled == {unwanted.key}
    assert shard.heartbeat().cancelled == {unwanted.key}
    shard.finish_one(unwanted, "cancelled")
    assert not shard.heartbeat().cancelled


def test_a_heartbeat_reports_expired_leases(shard: ShardClient) -> None:
    """They may belong to any worker; the one that is told reclaims them."""
    shard.enqueue()
    shard.claim_only(claimant="w2/1:a")
    shard.expire_worker_lease("w2")

    assert shard.heartbeat().lease_expires_in_ms <= 0


def test_the_expired_lease_of_an_idle_worker_is_removed(shard: ShardClient) -> None:
    """There is nothing to reclaim, so nobody is told to."""
    shard.heartbeat(worker="w2")
    shard.expire_worker_lease("w2")

    assert shard.heartbeat().lease_expires_in_ms > 0
    assert shard.execute("ZRANGE", shard.key("worker-leases"), 0, -1) == [b"w1"]


def test_info_is_requested_when_redis_has_lost_it(shard: ShardClient) -> None:
    """Workers send it only when it has changed."""
    assert not shard.heartbeat(info=b"").known
    assert shard.heartbeat(info=b'{"slots":4}').known
    assert shard.heartbeat(info=b"").known
    shard.execute("DEL", shard.key("worker:w1"))
    assert not shard.heartbeat(info=b"").known


def test_a_worker_is_listed_while_it_sends_heartbeats(shard: ShardClient) -> None:
    """It stays listed for three more leases."""
    shard.heartbeat(info=b'{"slots":4}', lease_ms=LEASE_MS)

    (view,) = shard.stats().workers
    assert (view.name, view.info, view.heartbeat_age_ms < LEASE_MS) == ("w1", {"slots": 4}, True)
    assert LEASE_MS * 2 < shard.execute("PTTL", shard.key("worker:w1")) <= LEASE_MS * 3


def test_an_unregistered_worker_is_not_listed(shard: ShardClient) -> None:
    """Unregistering it again returns false."""
    shard.heartbeat()

    assert shard.run(unregister_worker(0, "w1"))
    assert not shard.run(unregister_worker(0, "w1"))
    assert shard.stats().workers == ()


def test_a_claim_that_an_unregistered_worker_has_left_still_expires(shard: ShardClient) -> None:
    """Without the worker's lease it would run for ever."""
    shard.enqueue()
    shard.claim_only()

    shard.run(unregister_worker(0, "w1"))

    assert shard.reclaim_expired().lease_expires_in_ms is not None


def test_changed_info_still_expires(shard: ShardClient) -> None:
    """The info of a killed worker would else stay in Redis for ever."""
    shard.heartbeat(worker="w1")
    shard.heartbeat(worker="w1", info=b'{"running":1}')

    assert shard.execute("GET", shard.key("worker:w1")) == b'{"running":1}'
    assert shard.execute("PTTL", shard.key("worker:w1")) > 0


def test_a_lost_claim_is_not_told_of_the_cancel_of_a_later_one(shard: ShardClient) -> None:
    """Its worker would store an outcome for a task that it no longer has."""
    lost = shard.claim_by_id(shard.enqueue())
    shard.release(lost)
    shard.cancel(shard.claim_only(claimant="w2/1:a").id)

    assert not shard.heartbeat().cancelled
