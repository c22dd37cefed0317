"""tasks/heartbeat: a worker keeps its claims, and no worker is declared dead after an outage."""

from __future__ import annotations

from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat, unregister_worker
from tests.work.shard_client import ShardClient

LEASE_MS = 60_000


def let_be_silent(shard: ShardClient, worker: str, ms: int) -> None:
    """Let the last heartbeat of a worker have been `ms` ago."""
    shard.execute("ZADD", shard.key("workers"), shard.now_ms() - ms, worker)


def test_a_heartbeat_extends_all_held_leases(shard: ShardClient) -> None:
    """One call does it for all claims."""
    shard.enqueue()
    shard.enqueue()
    claims = shard.claim(2, lease_ms=1000).claims

    beaten = shard.heartbeat(*claims, lease_ms=LEASE_MS)

    assert (beaten.lost, beaten.cancelled, beaten.has_expired_leases) == ((), (), False)
    assert all((shard.task(each.id).lease_left_ms or 0) > LEASE_MS / 2 for each in claims)


def test_a_heartbeat_returns_lost_claims(shard: ShardClient) -> None:
    """Their runs must stop, since their outcomes would be refused."""
    shard.enqueue()
    shard.enqueue()
    kept, lost = shard.claim(2).claims
    shard.expire_leases(lost)
    shard.reclaim_expired()

    assert shard.heartbeat(kept, lost).lost == (lost.key,)


def test_a_heartbeat_does_not_restore_a_lost_claim(shard: ShardClient) -> None:
    """Another worker may have the task."""
    shard.enqueue()
    late = shard.claim_only()
    shard.expire_leases(late)
    shard.reclaim_expired()
    shard.claim_only(claimant="w2/1:a")

    shard.heartbeat(late)

    assert shard.execute("ZSCORE", shard.key("lease"), late.key) is None


def test_a_heartbeat_renews_an_expired_claim_that_is_still_held(shard: ShardClient) -> None:
    """It was late, but nobody has taken the claim back."""
    shard.enqueue()
    claim = shard.claim_only()
    shard.expire_leases(claim)

    assert shard.heartbeat(claim).lost == ()
    assert shard.reclaim_expired().count == 0


def test_a_heartbeat_repeats_cancels(shard: ShardClient) -> None:
    """It does so until the worker has stopped the task."""
    shard.enqueue()
    shard.enqueue()
    wanted, unwanted = shard.claim(2).claims
    shard.cancel(unwanted.id)

    assert shard.heartbeat(wanted, unwanted).cancelled == (unwanted.key,)
    assert shard.heartbeat(wanted, unwanted).cancelled == (unwanted.key,)
    shard.finish_one(unwanted, "cancelled")
    assert shard.heartbeat(wanted).cancelled == ()


def test_a_heartbeat_reports_expired_leases(shard: ShardClient) -> None:
    """They may belong to any worker; the one that is told reclaims them."""
    shard.enqueue()
    other = shard.claim_only(claimant="w2/1:a")
    shard.expire_leases(other)

    assert shard.heartbeat().has_expired_leases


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


def test_a_heartbeat_takes_a_thousand_claims(shard: ShardClient) -> None:
    """Lua's stack is limited, and so is the call."""
    members = tuple(f"{n:022d}|{n}" for n in range(1000))

    assert shard.run(heartbeat(0, HeartbeatRequest("w1", members))).lost == members


# -- outages -----------------------------------------------------------------------------------


def test_after_an_outage_nothing_is_reclaimed_for_one_lease(shard: ShardClient) -> None:
    """All workers were silent, so Redis was unreachable: each needs time for a heartbeat."""
    shard.enqueue()
    claim = shard.claim_only()
    let_be_silent(shard, "w1", LEASE_MS)
    shard.expire_leases(claim)

    shard.heartbeat(worker="w2")

    reaped = shard.reclaim_expired()
    assert reaped.count == 0
    assert LEASE_MS / 2 < reaped.grace_ms <= LEASE_MS
    assert shard.heartbeat(claim).lost == ()


def test_one_silent_worker_is_no_outage(shard: ShardClient) -> None:
    """The others sent heartbeats, so this one is dead and its tasks run elsewhere."""
    shard.enqueue()
    claim = shard.claim_only()
    let_be_silent(shard, "w1", LEASE_MS)
    let_be_silent(shard, "w2", 100)
    shard.expire_leases(claim)

    shard.heartbeat(worker="w3")

    assert shard.reclaim_expired().count == 1


def test_a_short_silence_is_no_outage(shard: ShardClient) -> None:
    """Less than half a lease is normal."""
    let_be_silent(shard, "w1", LEASE_MS // 4)

    shard.heartbeat(worker="w2")

    assert shard.reclaim_expired().grace_ms == 0


def test_the_first_worker_causes_no_outage(shard: ShardClient) -> None:
    """There was no other worker that could be silent."""
    shard.heartbeat()

    assert shard.reclaim_expired().grace_ms == 0


def test_reclaiming_continues_after_the_grace_period(shard: ShardClient) -> None:
    """Workers that have not returned by then are dead."""
    shard.enqueue()
    claim = shard.claim_only()
    let_be_silent(shard, "w1", LEASE_MS)
    shard.expire_leases(claim)
    shard.heartbeat(worker="w2")
    shard.execute("DEL", shard.key("reclaim-grace"))

    assert shard.reclaim_expired().count == 1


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
    shard.cancel(shard.claim_by_id(lost.id).id)

    reply = shard.heartbeat(lost)

    assert (reply.lost, reply.cancelled) == ((lost.key,), ())
