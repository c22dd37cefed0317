"""The failure detector with gossip events as values, in a simulated fleet."""

from __future__ import annotations

import random

import pytest

from coordq.coordination.gossip.model import GossipEvent, GossipMember, MemberState
from coordq.fleet.supervisor.membership import gossip_view
from coordq.fleet.supervisor.membership.failure_detector import FailureDetector
from tests.fleet.supervisor.membership.simulated_fleet import SimulatedFleet, SimulatedWorker

pytestmark = pytest.mark.integration


def hear(
    fleet: SimulatedFleet, state: MemberState, *workers: SimulatedWorker, **metadata: str
) -> None:
    for worker in workers:
        member = GossipMember(worker.name, "10.0.0.1:7946", state, metadata)
        fleet.gossip.append(GossipEvent("member-updated" if member.live else "member-dead", member))


def start() -> tuple[SimulatedFleet, list[SimulatedWorker]]:
    """A fleet of two zones, all members of gossip; and the workers of the smaller zone."""
    fleet = SimulatedFleet()
    fleet.add_workers(5, "a")
    zone = fleet.add_workers(3, "b")
    hear(fleet, "alive", *fleet.workers.values())
    fleet.pass_time(20_000)
    return fleet, zone


def cut_off(fleet: SimulatedFleet, *workers: SimulatedWorker) -> None:
    fleet.kill(*workers)
    hear(fleet, "alive", *workers, redis="unreachable")
    fleet.pass_time(12_000)


def healths(fleet: SimulatedFleet, workers: list[SimulatedWorker]) -> list[str]:
    return [fleet.members[worker.name].health.value for worker in workers]


def test_a_worker_without_redis_is_cut_off_and_never_dead() -> None:
    """It stays a member under the next leader too, and returns as a new incarnation."""
    fleet, (worker, *_) = start()

    cut_off(fleet, worker)
    fleet.change_leader()
    hear(fleet, "alive", worker, redis="unreachable")
    fleet.pass_time(120_000)
    fleet.resume(worker)
    fleet.pass_time(3000)

    assert fleet.kinds_about([worker]) == ["worker-suspect", "worker-cut-off", "worker-rejoined"]
    assert "; it was cut off from Redis" in fleet.detail("worker-rejoined")


@pytest.mark.parametrize(("late_ms", "says"), [(1000, "in gossip too"), (7500, "gossip")])
def test_a_crash_is_never_called_cut_off(late_ms: int, says: str) -> None:
    """Also when heartbeats notice it first, and gossip still has the worker as alive."""
    fleet, (worker, *_) = start()

    fleet.kill(worker)
    fleet.pass_time(late_ms)
    hear(fleet, "suspect", worker)
    fleet.pass_time(30_000)

    assert fleet.kinds_about([worker]) == ["worker-suspect", "worker-dead"]
    assert says in fleet.detail("worker-dead")


def test_a_worker_that_talks_to_another_redis_is_cut_off() -> None:
    """It reports no trouble, but it keeps answering long after its last heartbeat."""
    fleet, zone = start()

    fleet.kill(zone[0])
    fleet.pass_time(12_000)

    assert healths(fleet, zone) == ["cut-off", "healthy", "healthy"]


@pytest.mark.parametrize("planted_bug", [False, True])
def test_a_death_for_a_moment_is_ignored(
    monkeypatch: pytest.MonkeyPatch, *, planted_bug: bool
) -> None:
    """As kinship 0.4 reports one after a heal. A detector that does not wait falls for it."""
    fleet, zone = start()
    cut_off(fleet, zone[0])
    if planted_bug:
        monkeypatch.setattr(gossip_view, "CONFIRM_MS", 0)

    hear(fleet, "dead", *zone)
    fleet.pass_time(3000)
    hear(fleet, "alive", *zone)
    fleet.pass_time(20_000)

    assert bool(fleet.kinds("worker-dead")) == planted_bug
    assert healths(fleet, zone) == ["cut-off", "healthy", "healthy"]


@pytest.mark.parametrize("how", ["dead", "events-lost", "leader without gossip"])
def test_a_cut_off_worker_that_gossip_loses_is_dead(how: str) -> None:
    """Nobody stays cut off for ever without a sign of life."""
    fleet, (worker, *_) = start()
    cut_off(fleet, worker)

    if how == "dead":
        hear(fleet, "dead", worker)
    elif how == "events-lost":
        fleet.gossip.append(GossipEvent("events-lost", GossipMember("leader", "", "alive", {})))
    else:
        fleet.change_leader()
    fleet.pass_time(70_000)

    assert fleet.kinds_about([worker])[-2:] == ["worker-dead", "worker-forgotten"]


def test_a_zone_that_is_silent_in_both_is_partitioned() -> None:
    """Its workers stay members, however long it lasts."""
    fleet, zone = start()

    fleet.kill(*zone)
    hear(fleet, "dead", *zone)
    fleet.pass_time(120_000)

    assert healths(fleet, zone) == ["partitioned"] * 3
    assert fleet.detail("partition-detected").endswith("; silent in gossip too")


@pytest.mark.quick
def test_a_crash_is_seen_within_a_zone_without_redis() -> None:
    """One that is silent while its zone answers has crashed; the rest together is a partition."""
    fleet, zone = start()
    cut_off(fleet, *zone)
    assert healths(fleet, zone) == ["cut-off"] * 3

    hear(fleet, "dead", zone[0])
    fleet.pass_time(6000)
    for worker in zone[1:]:
        hear(fleet, "dead", worker)
        fleet.pass_time(3500)
    fleet.pass_time(3000)

    assert healths(fleet, zone) == ["dead", "partitioned", "partitioned"]
    assert "unlike 2 workers of zone b" in fleet.detail("worker-dead")


@pytest.mark.parametrize("seed", range(10))
def test_gossip_never_changes_who_is_reachable(seed: int) -> None:
    """Two equal fleets with the same faults; the leader of one hears random lies."""
    rng, (plain, _), (lied_to, _) = random.Random(seed), start(), start()
    for _ in range(30):
        name, stops = rng.choice(sorted(plain.workers)), rng.random() < 0.4
        states: list[MemberState] = ["alive", "suspect", "dead", "left"]
        some = rng.sample(list(plain.workers.values()), 2)
        hear(lied_to, rng.choice(states), *some, redis=rng.choice(["", "unreachable"]))
        for fleet in (plain, lied_to):
            (fleet.kill if stops else fleet.resume)(fleet.workers[name])
            fleet.pass_time(10_000)

        assert plain.beats == lied_to.beats
        assert plain.found.quorum.reachable == lied_to.found.quorum.reachable


@pytest.mark.parametrize("redis_first", [False, True])
def test_a_minority_stays_read_only_while_gossip_loses_a_zone_slowly(*, redis_first: bool) -> None:
    """A lone leader probes one after the other. The first ones are no crashes to be forgotten."""
    fleet = SimulatedFleet(FailureDetector(on_minority="read-only"))
    fleet.add_workers(3, "a")
    zone = fleet.add_workers(8, "b")
    hear(fleet, "alive", *fleet.workers.values())
    fleet.pass_time(20_000)

    fleet.kill(*zone)
    if redis_first:
        cut_off(fleet, *zone)
    for worker in zone:
        hear(fleet, "dead", worker)
        fleet.pass_time(6000)
    fleet.pass_time(120_000)

    assert fleet.kinds("read-only", "writable") == ["read-only"]
    assert fleet.found.quorum.known == 11
    assert redis_first or not fleet.kinds("worker-dead", "worker-cut-off")


def test_a_crash_within_a_partition_is_forgotten_once_that_has_healed() -> None:
    """And it is reported once."""
    fleet, zone = start()
    cut_off(fleet, *zone)
    hear(fleet, "dead", zone[0])
    fleet.pass_time(120_000)

    fleet.resume(*zone[1:])
    fleet.pass_time(120_000)

    assert fleet.kinds("worker-dead") == ["worker-dead"]
    assert not fleet.detector.state.partitions
    assert zone[0].name not in fleet.members


def test_a_broadcast_does_not_make_its_sender_a_member() -> None:
    """Only events about members say who is alive."""
    view = gossip_view.GossipView()

    view.update([GossipEvent("broadcast", GossipMember("w", "10.0.0.1:7946", "alive", {}))], 0)

    assert (view.knows("w"), view.reports_cut_off("w")) == (False, False)


def test_a_worker_that_reports_from_a_silent_zone_shows_that_the_others_have_crashed() -> None:
    """Gossip would hear them too."""
    fleet, (survivor, *others) = start()
    fleet.kill(survivor, *others)
    hear(fleet, "dead", *others)
    hear(fleet, "alive", survivor, redis="unreachable")

    fleet.pass_time(25_000)

    assert healths(fleet, [survivor, *others]) == ["cut-off", "dead", "dead"]
