"""The failure detector over simulated partitions: detection, read-only mode, healing."""

from __future__ import annotations

import pytest

from coordq.fleet.supervisor.membership.failure_detector import FailureDetector
from coordq.fleet.supervisor.membership.member_list import FleetPolicy
from coordq.fleet.supervisor.membership.partition import CounterSnapshot, Partition
from tests.fleet.supervisor.membership.simulated_fleet import SimulatedFleet


def test_a_silent_zone_is_one_event() -> None:
    """It is one cause, not five crashes, and its workers stay members."""
    fleet = SimulatedFleet()
    fleet.add_workers(5, "a")
    cut_off = fleet.add_workers(5, "b")
    fleet.pass_time(20_000)

    fleet.kill(*cut_off)
    fleet.pass_time(120_000)

    assert fleet.kinds("partition-detected", "worker-dead") == ["partition-detected"]
    assert "5 of 5 workers" in fleet.detail("partition-detected")
    assert fleet.found.quorum.known == 10
    assert fleet.found.quorum.reachable == 5


def test_a_partition_heals_with_one_report() -> None:
    """It says who returned, and for how long they were cut off."""
    fleet = SimulatedFleet()
    fleet.add_workers(5, "a")
    cut_off = fleet.add_workers(3, "b")
    fleet.pass_time(20_000)
    fleet.kill(*cut_off)
    fleet.pass_time(30_000)
    for worker in cut_off:
        worker.lost = 2
    fleet.resume(*cut_off)

    while not fleet.found.healed_partitions:
        fleet.pass_time(50)

    (partition,) = fleet.found.healed_partitions
    assert partition.returned == {worker.name: 2 for worker in cut_off}
    assert partition.crashed == []
    assert fleet.kinds("worker-rejoined") == ["worker-rejoined"] * 3
    assert not fleet.detector.state.partitions


def test_a_worker_that_does_not_return_with_its_zone_has_crashed() -> None:
    """The report waits for it, but not for ever."""
    fleet = SimulatedFleet()
    fleet.add_workers(5, "a")
    cut_off = fleet.add_workers(3, "b")
    fleet.pass_time(20_000)
    fleet.kill(*cut_off)
    fleet.pass_time(30_000)
    fleet.resume(*cut_off[:2])

    while not fleet.found.healed_partitions:
        fleet.pass_time(50)

    assert fleet.found.healed_partitions[0].crashed == [cut_off[2].name]
    assert fleet.kinds_about([cut_off[2]])[-1] == "worker-dead"


def test_a_partition_outlives_its_leader() -> None:
    """The next leader neither reports it again nor forgets it."""
    fleet = SimulatedFleet()
    fleet.add_workers(3, "a")
    cut_off = fleet.add_workers(3, "b")
    fleet.pass_time(20_000)
    fleet.kill(*cut_off)
    fleet.pass_time(20_000)

    fleet.change_leader()
    fleet.pass_time(20_000)
    fleet.resume(*cut_off)
    fleet.pass_time(1_000)
    while not fleet.found.healed_partitions and fleet.detector.state.partitions:
        fleet.pass_time(50)

    assert fleet.kinds("partition-detected") == ["partition-detected"]
    assert fleet.kinds("worker-rejoined") == ["worker-rejoined"] * 3


def is_read_only(fleet: SimulatedFleet) -> bool:
    """Whether the leader has made the fleet read-only."""
    return fleet.detector.state.read_only


def fleet_in_minority(**options: object) -> SimulatedFleet:
    """A fleet of which more than half is cut off."""
    fleet = SimulatedFleet(FailureDetector(**options))  # type: ignore[arg-type]
    fleet.replicas = (1,)
    fleet.add_workers(2, "a")
    cut_off = fleet.add_workers(3, "b")
    fleet.pass_time(20_000)
    fleet.kill(*cut_off)
    fleet.replicas = (0,)
    fleet.pass_time(15_000)
    return fleet


@pytest.mark.parametrize(("on_minority", "replicas"), [("auto", 0), ("read-only", 1)])
def test_a_minority_becomes_read_only_and_writable_again(on_minority: str, replicas: int) -> None:
    """Most of the fleet may be working elsewhere; the event has the numbers."""
    fleet = fleet_in_minority(on_minority=on_minority)

    assert is_read_only(fleet)
    assert "2 of 5 known workers can be reached, fewer than the majority of 3" in fleet.detail(
        "read-only"
    )

    fleet.replicas = (replicas,)
    fleet.resume(*(worker for worker in fleet.workers.values() if worker.zone == "b"))
    fleet.pass_time(5_000)
    assert not is_read_only(fleet)
    assert fleet.kinds("read-only", "writable") == ["read-only", "writable"]
    assert fleet.detail("writable").endswith("of 5 known workers can be reached")


@pytest.mark.integration
@pytest.mark.parametrize("zones", ["bbb", "bcd"])
@pytest.mark.parametrize(("before", "after"), [((1,), (0,)), ((2,), (1,)), ((1, 1), (2, 0))])
def test_a_minority_stays_read_only_while_replicas_are_missing(
    zones: str, before: tuple[int, ...], after: tuple[int, ...]
) -> None:
    """Neither time nor a new leader ends it, even if each missing worker looks like a crash."""
    fleet = SimulatedFleet(replicas=before)
    fleet.add_workers(2, "a")
    cut_off = [fleet.add_workers(1, zone)[0] for zone in zones]
    fleet.pass_time(20_000)

    fleet.replicas = after
    fleet.pass_time(2_000)
    fleet.kill(*cut_off)
    fleet.pass_time(20_000)
    fleet.change_leader()
    fleet.pass_time(700_000)

    assert fleet.kinds("read-only", "writable", "worker-forgotten") == ["read-only"]
    assert "Redis has lost a replica" in fleet.detail("read-only")


def test_a_minority_is_writable_once_the_replicas_are_back() -> None:
    """The workers need not return, since no other primary is left."""
    fleet = fleet_in_minority()

    fleet.replicas = (1,)
    fleet.pass_time(1_000)

    assert "Redis has all its replicas" in fleet.detail("writable")


@pytest.mark.parametrize("replicas", [(0,), (1,), (1, 2)])
def test_replacing_a_machine_leaves_the_fleet_writable(replicas: tuple[int, ...]) -> None:
    """So does scaling in afterwards. The lost workers are forgotten after ten minutes."""
    fleet = SimulatedFleet(replicas=replicas)
    lost = fleet.add_workers(2, "a")
    fleet.pass_time(20_000)

    fleet.kill(*lost)
    replacements = fleet.add_workers(3, "b")
    fleet.pass_time(60_000)
    fleet.shut_down(replacements[0])
    fleet.change_leader()
    fleet.pass_time(530_000)
    assert fleet.found.quorum.minority

    fleet.pass_time(20_000)
    assert fleet.kinds("read-only", "worker-forgotten") == ["worker-forgotten"] * 2
    assert fleet.found.complete


def test_a_replica_that_a_complete_fleet_has_lost_is_not_missed_later() -> None:
    """That happens in a failover, and when an operator removes a replica."""
    fleet = SimulatedFleet(replicas=(2,))
    fleet.add_workers(2, "a")
    lost = fleet.add_workers(3, "b")
    fleet.pass_time(20_000)
    fleet.replicas = (1,)
    fleet.change_leader()
    fleet.pass_time(10_000)

    fleet.kill(*lost)
    fleet.pass_time(20_000)

    assert fleet.found.quorum.minority
    assert not fleet.kinds("read-only")


def test_a_minority_stays_writable_if_the_operator_has_chosen_that() -> None:
    """Some would rather lose tasks than refuse them."""
    fleet = fleet_in_minority(on_minority="continue")

    assert fleet.found.quorum.minority
    assert not is_read_only(fleet)


def test_an_operator_keeps_the_fleet_writable_until_it_is_complete() -> None:
    """After that the leader decides again."""
    fleet = fleet_in_minority(on_minority="read-only")

    fleet.policy = FleetPolicy(writable=True)
    fleet.pass_time(2_000)
    assert not fleet.detector.state.read_only
    assert not fleet.found.complete, "not yet"

    fleet.resume(*(worker for worker in fleet.workers.values() if worker.zone == "b"))
    fleet.pass_time(10_000)
    assert fleet.found.complete


def test_an_expected_size_makes_a_small_fleet_a_minority() -> None:
    """Also after a restart in the smaller half, which has never seen the others."""
    fleet = SimulatedFleet(
        FailureDetector(on_minority="read-only"), policy=FleetPolicy(expected_size=7)
    )
    fleet.add_workers(3)

    fleet.pass_time(5_000)

    assert fleet.detector.state.read_only
    assert "of 7 expected workers" in fleet.detail("read-only")


def test_a_worker_that_outlasts_its_zone_joins_the_partition() -> None:
    """It is reported by itself, and is no second partition."""
    fleet = SimulatedFleet()
    fleet.add_workers(6, "a")
    *early, late = fleet.add_workers(4, "b")
    fleet.pass_time(10_000)
    fleet.kill(*early)
    fleet.pass_time(12_000)

    fleet.kill(late)
    fleet.pass_time(12_000)

    assert fleet.kinds("partition-detected", "worker-dead") == ["partition-detected", "worker-dead"]
    assert len(fleet.detector.state.partitions["b"].missing) == 4


@pytest.mark.parametrize(
    ("returned", "crashed", "workers"),
    [({"x": 0}, [], "1 worker rejoined (x);"), ({}, ["x"], "0 workers rejoined, x did not;")],
)
def test_the_report_of_a_partition_names_who_is_back_and_who_is_not(
    returned: dict[str, int], crashed: list[str], workers: str
) -> None:
    """Claims that others have lost do not count."""
    partition = Partition("b", 0, set(), {}, returned=returned, crashed=crashed)
    partition.set_lost_claims("other", 5)

    report = partition.report(1000, counters=CounterSnapshot(), refused=0)

    assert workers in report
    assert "lost 0 claims" in report
