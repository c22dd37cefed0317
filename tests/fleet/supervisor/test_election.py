"""Leader election: there is one leader at a time, whoever crashes, pauses or loses a reply."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier
from typing import Any

import pytest

from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import StaleEpoch, UnrecognizedData
from coordq.fleet.supervisor.calls import (
    ElectionReply,
    LeaderCandidate,
    acquire_leadership,
    get_leader,
    publish_epoch,
    release_leadership,
)
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

LEASE_MS = 60_000
"""No lease ends during a test: see `expire_lease`."""


def request_leadership(
    shard: ShardClient, name: str, *, lease_ms: int = LEASE_MS, floor: int = 0, **facts: Any
) -> ElectionReply:
    """One request to lead."""
    return shard.engine.run(
        acquire_leadership(LeaderCandidate(name, lease_ms, **facts), above_epoch=floor)
    )


def events(shard: ShardClient) -> list[tuple[str, str, str]]:
    """The events: kind, subject, detail."""
    return [(event.kind, event.subject, event.detail) for event in shard.events()]


def expire_lease(shard: ShardClient) -> None:
    """End the leader's lease."""
    shard.execute("DEL", shard.key("leader"))


def test_the_first_candidate_leads(shard: ShardClient) -> None:
    """Under an epoch that follows the clock of Redis, for one lease."""
    answer = request_leadership(shard, "a", settings={"lease_s": 60})

    assert answer.is_leader
    assert answer.leader.epoch // 1000 == pytest.approx(shard.now_ms(), abs=60_000)
    assert 0 < int(shard.execute("PTTL", shard.key("leader"))) <= LEASE_MS
    assert (answer.leader.name, answer.leader.settings) == ("a", {"lease_s": 60})


def test_other_candidates_learn_who_leads_and_for_how_long(shard: ShardClient) -> None:
    """They wait that long, and warn when their own settings differ."""
    first = request_leadership(shard, "a", settings={"lease_s": 60})

    second = request_leadership(shard, "b", settings={"lease_s": 9})

    assert not second.is_leader
    assert (second.leader.name, second.leader.epoch) == ("a", first.leader.epoch)
    assert second.leader.settings == {"lease_s": 60}
    assert 0 < second.leader.lease_left_ms <= LEASE_MS


def test_a_leader_renews_its_lease_and_keeps_its_epoch(shard: ShardClient) -> None:
    """Each request is a new lease."""
    first = request_leadership(shard, "a")

    again = request_leadership(shard, "a", lease_ms=10 * LEASE_MS, floor=first.leader.epoch - 1)

    assert again.is_leader
    assert (again.leader.epoch, again.leader.since_ms) == (
        first.leader.epoch,
        first.leader.since_ms,
    )
    assert int(shard.execute("PTTL", shard.key("leader"))) > LEASE_MS


def test_after_a_lease_the_next_leader_has_a_higher_epoch(shard: ShardClient) -> None:
    """The event names the leader before it."""
    first = request_leadership(shard, "a")
    expire_lease(shard)

    second = request_leadership(shard, "b")

    assert second.is_leader
    assert second.leader.epoch > first.leader.epoch
    assert events(shard)[-1] == (
        "leader-elected",
        "b",
        "leads after a went silent",
    )


def test_a_leader_that_returns_has_a_new_epoch(shard: ShardClient) -> None:
    """Another may have led in between, so the old epoch is never used again."""
    first = request_leadership(shard, "a")
    expire_lease(shard)

    again = request_leadership(shard, "a", floor=first.leader.epoch - 1)

    assert again.leader.epoch > first.leader.epoch
    assert events(shard)[-1][2] == "leads after a pause"


def test_a_leader_that_stepped_down_gets_a_new_epoch(shard: ShardClient) -> None:
    """Its lease may still run, so it asks for a higher one."""
    first = request_leadership(shard, "a")

    again = request_leadership(shard, "a", floor=first.leader.epoch)

    assert again.is_leader
    assert again.leader.epoch > first.leader.epoch


def test_a_released_lease_is_free_at_once(shard: ShardClient) -> None:
    """A candidate that waits is woken."""
    request_leadership(shard, "a")
    request_leadership(shard, "b")

    assert shard.run(release_leadership("a"))

    assert shard.execute("BLPOP", shard.key("handover"), 1)[1] == b"a"
    second = request_leadership(shard, "b")
    assert second.is_leader
    assert events(shard)[1:] == [
        ("leader-resigned", "a", "no longer leads"),
        ("leader-elected", "b", "leads after a resigned"),
    ]


def test_a_candidate_that_shuts_down_does_not_affect_the_leader(shard: ShardClient) -> None:
    """Only its own registration is removed."""
    leader = request_leadership(shard, "a").leader
    request_leadership(shard, "b")

    assert not shard.run(release_leadership("b"))

    seen = shard.run(get_leader())
    assert (seen.leader.name, seen.leader.epoch) == ("a", leader.epoch)
    assert [one.name for one in seen.supervisors] == ["a"]
    assert shard.execute("EXISTS", shard.key("handover")) == 0


def test_epochs_grow_after_data_loss(shard: ShardClient) -> None:
    """As in a failover to a replica that lags behind, or a restart without a disk."""
    first = request_leadership(shard, "a").leader.epoch
    shard.execute("DEL", shard.key("leader"), shard.key("epoch"), shard.key("last-leader"))

    second = request_leadership(shard, "b").leader.epoch

    assert second > first


def test_epochs_grow_when_the_clock_of_redis_is_set_back(shard: ShardClient) -> None:
    """The counter, and the highest epoch that the candidate knows, still hold."""
    ahead = request_leadership(shard, "a").leader.epoch + 10**15
    expire_lease(shard)
    heard = request_leadership(shard, "b", floor=ahead).leader.epoch
    expire_lease(shard)

    assert heard == ahead + 1
    assert request_leadership(shard, "c").leader.epoch == ahead + 2


def test_a_shard_refuses_older_epochs(shard: ShardClient) -> None:
    """The same epoch, or a newer one, may come as often as it likes."""
    for epoch in (5, 5, 9):
        shard.run(publish_epoch(0, epoch))

    with pytest.raises(StaleEpoch) as refused:
        shard.run(publish_epoch(0, 8))

    assert refused.value.epoch == 9


def test_running_supervisors_are_listed(shard: ShardClient) -> None:
    """One that has been silent for four leases is not."""
    for name in "abc":
        request_leadership(shard, name, info={"host": f"host-{name}"})
    shard.execute("PEXPIRE", shard.key("supervisor:b"), 0)

    seen = shard.run(get_leader())

    assert [(one.name, one.info["host"]) for one in seen.supervisors] == [
        ("a", "host-a"),
        ("c", "host-c"),
    ]
    assert seen.leader.name == "a"
    assert all(seen.now_ms - one.last_seen_ms < 60_000 for one in seen.supervisors)


def test_a_fleet_without_supervisors_has_no_leader(shard: ShardClient) -> None:
    """That is no error."""
    seen = shard.run(get_leader())

    assert (seen.leader, seen.supervisors) == (None, ())


def test_an_unreadable_leader_is_no_leader(shard: ShardClient) -> None:
    """The next candidate replaces it."""
    shard.execute("SET", shard.key("leader"), "junk")

    assert shard.run(get_leader()).leader is None
    assert request_leadership(shard, "a").is_leader


def test_a_key_of_another_type_is_an_error(shard: ShardClient) -> None:
    """Nobody leads then."""
    shard.execute("RPUSH", shard.key("leader"), "junk")

    with pytest.raises(UnrecognizedData):
        request_leadership(shard, "a")


THREADS = 12
ROUNDS = 25


def test_one_of_many_candidates_wins_each_epoch(
    redis_url: str, namespace: str, shard: ShardClient
) -> None:
    """Round after round the lease ends and all candidates come at once."""
    barrier = Barrier(THREADS)
    engines = [open_engine(redis_url, namespace=namespace) for _ in range(THREADS)]

    def one(at: int, engine: Engine) -> list[ElectionReply]:
        answers = []
        for _ in range(ROUNDS):
            if barrier.wait() == 0:
                expire_lease(shard)
            barrier.wait()
            answers.append(engine.run(acquire_leadership(LeaderCandidate(f"s{at}", LEASE_MS))))
        return answers

    with ThreadPoolExecutor(THREADS) as pool:
        rounds = list(zip(*pool.map(one, range(THREADS), engines), strict=True))
    for engine in engines:
        engine.close()

    epochs = [answers[0].leader.epoch for answers in rounds]
    assert all(sum(answer.is_leader for answer in answers) == 1 for answers in rounds)
    assert all(
        {answer.leader.epoch for answer in answers} == {epoch}
        for answers, epoch in zip(rounds, epochs, strict=True)
    )
    assert epochs == sorted(set(epochs))
    assert [event.fence for event in shard.events() if event.kind == "leader-elected"] == epochs
