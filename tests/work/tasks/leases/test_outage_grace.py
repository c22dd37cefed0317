"""lib/outage: after an outage of Redis, nobody takes a claim before its holder could return."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coordq.work.claims.calls import Claimant, list_ready_routes
from coordq.work.tasks.calls.heartbeat import watch_leases
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient

LEASE_MS = 60_000


def let_be_silent(shard: ShardClient, worker: str, ms: int) -> None:
    """Let the last heartbeat of a worker have been `ms` ago."""
    heard_ms = shard.now_ms() - ms
    shard.execute("ZADD", shard.key("workers"), heard_ms, worker)
    shard.execute("ZADD", shard.key("worker-leases"), heard_ms + LEASE_MS, worker)


FIRST_CALLS: dict[str, Callable[[ShardClient], object]] = {
    "another worker": lambda shard: shard.heartbeat(worker="w2"),
    "the leader": lambda shard: shard.run(watch_leases(0)),
    "an outside agent": lambda shard: shard.reclaim_expired(),
}


@pytest.mark.parametrize("first", FIRST_CALLS)
def test_after_an_outage_nothing_is_reclaimed_for_one_lease(shard: ShardClient, first: str) -> None:
    """All workers were silent, so Redis was unreachable, whoever reaches it first."""
    shard.enqueue()
    shard.claim_only()
    let_be_silent(shard, "w1", 2 * LEASE_MS)

    FIRST_CALLS[first](shard)

    reclaimed = shard.reclaim_expired()
    assert reclaimed.count == 0
    assert LEASE_MS / 2 < reclaimed.grace_ms <= LEASE_MS
    assert shard.heartbeat().held == 1


@pytest.mark.parametrize("first", FIRST_CALLS)
def test_reclaiming_continues_after_the_grace_period(shard: ShardClient, first: str) -> None:
    """Workers that have not returned by then are dead. One silence gives one grace period."""
    shard.enqueue()
    shard.claim_only()
    let_be_silent(shard, "w1", 2 * LEASE_MS)
    FIRST_CALLS[first](shard)
    shard.execute("DEL", shard.key("reclaim-grace"))

    assert shard.reclaim_expired().count == 1


def test_one_silent_worker_is_no_outage(shard: ShardClient) -> None:
    """The others sent heartbeats, so this one is dead and its tasks run elsewhere."""
    shard.enqueue()
    shard.claim_only()
    let_be_silent(shard, "w1", 2 * LEASE_MS)
    let_be_silent(shard, "w2", 100)

    shard.heartbeat(worker="w3")

    assert shard.reclaim_expired().count == 1


def test_the_death_of_the_only_worker_is_no_outage_under_a_leader(shard: ShardClient) -> None:
    """The leader's calls show that Redis was there."""
    shard.enqueue()
    shard.claim_only()
    shard.run(watch_leases(0))
    let_be_silent(shard, "w1", 2 * LEASE_MS)

    assert shard.run(watch_leases(0)) <= 0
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


def test_an_outside_agent_gets_as_much_time_as_the_outage_took(shard: ShardClient) -> None:
    """It renews less often than a worker. A lease that ended before the outage gets nothing."""
    shard.enqueue()
    shard.enqueue()
    cut_off, gone = (shard.claim_only(claimant=f"{name}:a") for name in ("ada", "bob"))
    shard.expire_leases(cut_off, ago_ms=1000)
    shard.expire_leases(gone, ago_ms=50_000)
    claimed_ms = shard.now_ms()
    wait_until(lambda: shard.now_ms() > claimed_ms)  # a claim from after the outage gets nothing
    now_ms = shard.now_ms()
    shard.execute("HSET", shard.key("outage"), "since", now_ms - 40_000, "until", now_ms)

    assert shard.reclaim_expired().count == 1

    assert shard.state(gone.id) == "ready"
    assert 20_000 < (shard.task(cut_off.id).lease_left_ms or 0) <= 40_000


def poll(shard: ShardClient, times: int) -> None:
    """Let an outside agent ask for work."""
    claimant = Claimant("bob", "", (), (), ("default",), LEASE_MS, ())
    for _ in range(times):
        shard.run(list_ready_routes(0, claimant))


def let_time_pass(shard: ShardClient, ms: int) -> None:
    """Move what Redis knows about outages and polls into the past, and end the grace period."""
    for field in "since", "until", "watched":
        if shard.execute("HEXISTS", shard.key("outage"), field):
            shard.execute("HINCRBY", shard.key("outage"), field, -ms)
    shard.execute("DEL", shard.key("reclaim-grace"), shard.key("external-claimants"))


@pytest.mark.parametrize(("polls", "reclaimed"), [(1, 1), (2, 0)])
def test_the_silence_of_a_polling_agent_is_an_outage(
    shard: ShardClient, polls: int, reclaimed: int
) -> None:
    """No worker or supervisor runs. An agent that has asked only once is not expected back."""
    shard.enqueue()
    held = shard.claim_only(claimant="ada:a")
    shard.execute("DEL", shard.key("workers"))
    poll(shard, polls)
    let_time_pass(shard, 40_000)
    shard.expire_leases(held, ago_ms=1000)

    assert shard.reclaim_expired().count == reclaimed


def test_an_agent_that_polls_briefly_once_a_minute_still_takes_over(shard: ShardClient) -> None:
    """Its first pause looks like an outage, but the second does not."""
    shard.enqueue()
    held = shard.claim_only(claimant="ada:a")
    shard.execute("DEL", shard.key("workers"))
    poll(shard, 2)
    shard.expire_leases(held, ago_ms=1000)
    counts = []
    for _ in range(2):
        let_time_pass(shard, 60_000)
        poll(shard, 1)
        counts.append(shard.reclaim_expired().count)
        poll(shard, 2)

    assert counts == [0, 1]
