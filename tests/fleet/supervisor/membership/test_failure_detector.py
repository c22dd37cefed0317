"""The failure detector over simulated histories: which events it reports, and which it does not."""

from __future__ import annotations

import pytest

from coordq.fleet.supervisor.calls import LeaderEvent
from coordq.fleet.supervisor.membership.failure_detector import DetectorResult
from coordq.fleet.supervisor.membership.member_list import FleetSnapshot, WorkerHealth
from tests.fleet.supervisor.membership.simulated_fleet import BEAT_MS, SimulatedFleet


@pytest.mark.integration
def test_a_stable_fleet_reports_only_joins() -> None:
    """Ten minutes of ten workers without an incident."""
    fleet = SimulatedFleet()
    fleet.add_workers(10)

    fleet.pass_time(600_000)

    assert set(fleet.kinds()) == {"worker-joined"}
    assert len(fleet.members) == 10


def test_a_killed_worker_is_suspected_and_then_dead_in_time() -> None:
    """After 4.5 heartbeat intervals at the latest."""
    fleet = SimulatedFleet()
    killed, *_ = fleet.add_workers(4)
    fleet.pass_time(20_000)
    last_ms = fleet.beats[killed.name]
    fleet.kill(killed)

    while not fleet.kinds("worker-dead"):
        fleet.pass_time(50)

    assert fleet.kinds_about([killed]) == ["worker-suspect", "worker-dead"]
    assert fleet.now_ms - last_ms <= 4.5 * BEAT_MS + fleet.look_ms
    assert "the other 3 workers of zone z are alive" in fleet.detail("worker-dead")
    assert fleet.members[killed.name].health is WorkerHealth.DEAD


def test_a_worker_that_returns_has_a_new_incarnation() -> None:
    """It was paused, not dead, and may have lost its claims."""
    fleet = SimulatedFleet()
    paused, *_ = fleet.add_workers(3)
    fleet.pass_time(20_000)
    fleet.kill(paused)
    fleet.pass_time(30_000)
    fleet.resume(paused)

    fleet.pass_time(5_000)

    assert fleet.kinds_about([paused]) == ["worker-suspect", "worker-dead", "worker-rejoined"]
    assert "; it had been declared dead" in fleet.detail("worker-rejoined")
    assert fleet.members[paused.name].incarnation == 2


def test_a_worker_that_shuts_down_is_not_suspected() -> None:
    """It says so itself."""
    fleet = SimulatedFleet()
    leaver, *_ = fleet.add_workers(3)
    fleet.pass_time(10_000)
    fleet.shut_down(leaver)

    fleet.pass_time(20_000)

    assert fleet.kinds_about([leaver]) == ["worker-left"]
    assert leaver.name not in fleet.members


@pytest.mark.long
def test_a_thousand_workers_cause_no_false_suspicion() -> None:
    """For two minutes, with intervals that vary by a fifth."""
    fleet = SimulatedFleet()
    fleet.add_workers(1000, jitter=0.2)

    fleet.pass_time(120_000)

    assert set(fleet.kinds()) == {"worker-joined"}
    assert {subject for _, subject, _ in fleet.events} == {"fleet"}, "reported together"


@pytest.mark.integration
def test_a_slow_clock_is_learnt() -> None:
    """A worker whose seconds are half as long again is late by its own promise, not dead."""
    fleet = SimulatedFleet()
    fleet.add_workers(20, clock_factor=1.5, jitter=0.1)

    fleet.pass_time(300_000)

    assert set(fleet.kinds()) == {"worker-joined"}


@pytest.mark.integration
def test_a_starved_machine_is_not_dead() -> None:
    """Its heartbeats come up to three quarters of an interval late."""
    fleet = SimulatedFleet()
    fleet.add_workers(50, jitter=0.75)

    fleet.pass_time(300_000)

    assert "worker-dead" not in fleet.kinds()


def test_an_outage_of_redis_suspects_nobody() -> None:
    """One event for eight seconds without Redis, and none while all workers return."""
    fleet = SimulatedFleet()
    fleet.add_workers(30)
    fleet.pass_time(20_000)

    fleet.redis_down = True
    fleet.pass_time(8_000)
    fleet.redis_down = False
    fleet.pass_time(60_000)

    assert fleet.kinds("redis-outage") == ["redis-outage"]
    assert set(fleet.kinds()) == {"worker-joined", "redis-outage"}


def test_a_worker_that_dies_in_an_outage_is_found_after_it() -> None:
    """The grace period lasts one lease."""
    fleet = SimulatedFleet()
    killed, *_ = fleet.add_workers(5)
    fleet.pass_time(20_000)
    fleet.redis_down = True
    fleet.pass_time(4_000)
    fleet.kill(killed)
    fleet.pass_time(4_000)
    fleet.redis_down = False

    fleet.pass_time(25_000)

    assert fleet.kinds_about([killed])[-1] == "worker-dead"
    assert fleet.kinds("worker-dead") == ["worker-dead"]


def test_a_leader_that_was_cut_off_reports_itself() -> None:
    """Others sent heartbeats all the while."""
    fleet = SimulatedFleet()
    fleet.add_workers(5)
    fleet.pass_time(20_000)

    fleet.leader_down = True
    fleet.pass_time(8_000)
    fleet.leader_down = False
    fleet.pass_time(20_000)

    assert set(fleet.kinds()) == {"worker-joined", "leader-isolated"}
    assert "5 of 5 workers sent heartbeats" in fleet.detail("leader-isolated")


def test_a_new_leader_does_not_mistake_an_outage_for_crashes() -> None:
    """It has only the stored members and the last heartbeats."""
    fleet = SimulatedFleet()
    fleet.add_workers(10)
    fleet.pass_time(20_000)
    fleet.redis_down = True
    fleet.pass_time(8_000)
    fleet.redis_down = False
    fleet.change_leader()

    fleet.look(ours=False)
    fleet.pass_time(30_000)

    assert set(fleet.kinds()) <= {"worker-joined", "redis-outage"}


def test_buffered_heartbeats_cause_no_suspicion() -> None:
    """A paused Redis accepts at its end what was sent in the first seconds of the pause."""
    fleet = SimulatedFleet()
    workers = fleet.add_workers(10)
    fleet.pass_time(20_000)
    paused_ms = fleet.now_ms
    fleet.redis_down = True
    fleet.pass_time(6_600)
    fleet.redis_down = False
    for number, worker in enumerate(workers):
        fleet.beats[worker.name] = paused_ms + 200 * (number + 1)
    fleet.change_leader()

    fleet.look(ours=False)
    fleet.pass_time(30_000)

    assert set(fleet.kinds()) <= {"worker-joined", "redis-outage"}


def test_a_new_leader_finds_a_worker_that_the_old_one_suspected() -> None:
    """A leader may die together with the machine that it should have reported."""
    fleet = SimulatedFleet()
    killed, *_ = fleet.add_workers(12)
    fleet.pass_time(20_000)
    last_ms = fleet.beats[killed.name]
    fleet.kill(killed)
    fleet.leader_down = True
    fleet.pass_time(3_300)
    fleet.leader_down = False
    fleet.change_leader()
    fleet.look(ours=False)

    while not fleet.kinds("worker-dead"):
        fleet.pass_time(50)

    assert fleet.now_ms - last_ms <= 10_000
    assert fleet.kinds("worker-joined", "worker-left") == ["worker-joined"] * 12, (
        "nobody joins twice"
    )


def test_flapping_is_reported_once() -> None:
    """A bad cable must not fill the event stream."""
    fleet = SimulatedFleet()
    flapper, *_ = fleet.add_workers(4)
    fleet.pass_time(20_000)

    for _ in range(12):
        fleet._send_heartbeat(flapper)
        fleet.kill(flapper)
        fleet.pass_time(8_000)
        fleet.resume(flapper)
        fleet.pass_time(4_000)

    kinds = fleet.kinds_about([flapper])
    assert kinds.count("worker-flapping") == 1
    assert kinds.count("worker-suspect") == kinds.count("worker-dead") == 3
    assert fleet.members[flapper.name].health in {WorkerHealth.FLAPPING, WorkerHealth.SUSPECT}

    fleet.pass_time(400_000)
    assert fleet.kinds_about([flapper])[-1] == "worker-healthy", "its recovery is reported"


def test_a_restarted_worker_replaces_the_crashed_one() -> None:
    """A restart does not make the fleet larger."""
    fleet = SimulatedFleet()
    fleet.add_workers(3)
    (old,) = fleet.add_workers(1)
    del fleet.workers[old.name]
    old.name = "web.100-aaaa"
    fleet.workers[old.name] = old
    fleet.pass_time(20_000)
    fleet.kill(old)
    fleet.pass_time(15_000)
    (new,) = fleet.add_workers(1)
    del fleet.workers[new.name]
    new.name = "web.200-bbbb"
    fleet.workers[new.name] = new

    fleet.pass_time(5_000)

    assert fleet.found.quorum.known == 4
    assert any("it replaces web.100-aaaa" in detail for _, _, detail in fleet.events)


def test_a_crashed_worker_is_forgotten_after_a_minute() -> None:
    """The size of a fleet that has shrunk for good must follow."""
    fleet = SimulatedFleet()
    killed, *_ = fleet.add_workers(4)
    fleet.pass_time(20_000)
    fleet.kill(killed)

    fleet.pass_time(80_000)

    assert fleet.kinds_about([killed]) == ["worker-suspect", "worker-dead", "worker-forgotten"]
    assert fleet.found.quorum.known == 3


def test_a_worker_that_an_operator_forgets_is_removed() -> None:
    """The stored member list decides, whoever has written it."""
    fleet = SimulatedFleet()
    fleet.add_workers(3, "a")
    away = fleet.add_workers(3, "b")
    fleet.pass_time(20_000)
    fleet.kill(*away)
    fleet.pass_time(20_000)

    for worker in away:
        fleet.members.pop(worker.name)
    fleet.pass_time(5_000)

    assert fleet.found.quorum.known == 3
    assert fleet.found.complete


@pytest.mark.integration
def test_mass_restarts_are_summarized() -> None:
    """200 workers that leave and 200 that join cause a handful of events."""
    fleet = SimulatedFleet()
    old = fleet.add_workers(200)
    fleet.pass_time(20_000)
    for worker in old:
        fleet.shut_down(worker)
    fleet.add_workers(200, "y")

    fleet.pass_time(20_000)

    assert set(fleet.kinds()) == {"worker-joined", "worker-left"}
    assert len(fleet.events) < 60
    assert fleet.found.quorum.known == 200


def test_workers_that_died_before_the_leader_started_are_requested_once() -> None:
    """The list of heartbeats keeps them for a day."""
    fleet = SimulatedFleet()
    fleet.beats = {f"gone.{number}": fleet.now_ms - 3_600_000 for number in range(50)}
    fleet.add_workers(2)

    fleet.pass_time(10_000)

    assert sorted(fleet.members) == ["z.0", "z.1"]
    assert fleet.requested == set()


def running_fleet(amount: int = 3) -> SimulatedFleet:
    """A fleet whose workers are all stored as members."""
    fleet = SimulatedFleet()
    fleet.add_workers(amount)
    fleet.pass_time(10_000)
    return fleet


def judge_without_storing(fleet: SimulatedFleet, *silent: str) -> DetectorResult:
    """Rounds of ten seconds in which some workers are silent, and Redis takes no changes."""
    total = DetectorResult()
    for _ in range(20):
        before_ms, fleet.now_ms = fleet.now_ms, fleet.now_ms + 500
        fleet.beats |= dict.fromkeys(fleet.beats.keys() - silent, fleet.now_ms)
        infos = {name: worker.info() for name, worker in fleet.workers.items()}
        snapshot = FleetSnapshot(fleet.now_ms, before_ms, 0, len(fleet.members), fleet.beats, infos)
        result = fleet.detector.update(snapshot)
        total.events += result.events
        total.new_partitions += result.new_partitions
    return total


def test_a_finding_is_taken_back_if_the_worker_has_sent_a_heartbeat_just_in_time() -> None:
    """The finding on another worker stays. Until Redis has answered, neither counts as back."""
    fleet = running_fleet(8)
    result = judge_without_storing(fleet, "z.0", "z.1")
    assert [change.verb for change in fleet.detector.changes()] == ["dead", "dead"]

    fleet.detector.confirm({"z.0": "alive", "z.1": "ok"}, result)

    assert [event[:2] for event in result.events] == [
        ("worker-suspect", "z.1"),
        ("worker-dead", "z.1"),
    ]
    (change,) = fleet.detector.changes()
    assert (change.verb, change.member.health) == ("set", WorkerHealth.HEALTHY)


@pytest.mark.parametrize(("alive", "zones"), [(["a.8"], ["a", "b"]), (["a.8", "a.9"], ["b"])])
def test_a_partition_is_taken_back_if_all_its_workers_are_alive(
    alive: list[str], zones: list[str]
) -> None:
    """That of another zone stays."""
    fleet = running_fleet(8)
    silent = [worker.name for zone in "ab" for worker in fleet.add_workers(2, zone)]
    fleet.pass_time(10_000)
    result = judge_without_storing(fleet, *silent)

    fleet.detector.confirm(dict.fromkeys(alive, "alive"), result)

    assert sorted(fleet.detector.state.partitions) == zones
    assert sorted(partition.zone for partition in result.new_partitions) == zones
    assert sorted(zone for kind, zone, _ in result.events if kind == "partition-detected") == zones


def test_a_worker_that_returns_before_its_death_is_stored_stays_registered() -> None:
    """The pending change must not remove it from Redis any more."""
    fleet = running_fleet()
    judge_without_storing(fleet, "z.0")

    judge_without_storing(fleet)

    assert [change.verb for change in fleet.detector.changes()] == ["set"]


def test_a_worker_that_was_forgotten_while_it_was_judged_is_no_member() -> None:
    """An operator was quicker than the leader."""
    fleet = running_fleet()
    result = judge_without_storing(fleet, "z.0")

    fleet.detector.confirm({"z.0": "unknown"}, result)

    assert (sorted(fleet.detector.workers.members), fleet.detector.workers.stored) == (
        ["z.1", "z.2"],
        2,
    )


def test_a_worker_is_not_judged_before_it_is_stored() -> None:
    """Nor is it lost when the member list is read again."""
    fleet = running_fleet(8)
    (new,) = fleet.add_workers(1)
    fleet.beats[new.name] = fleet.now_ms

    result = judge_without_storing(fleet, "z.0", new.name)
    fleet.detector.load_members(fleet.members, fleet.members)

    assert [name for kind, name, _ in result.events if kind == "worker-dead"] == ["z.0"]
    verbs = {change.member.name: change.verb for change in fleet.detector.changes()}
    assert verbs == {"z.0": "dead", new.name: "add"}


def test_a_worker_of_another_zone_does_not_replace_a_crashed_one() -> None:
    """That one stays a member until it is forgotten."""
    fleet = running_fleet()
    fleet.kill(fleet.workers["z.0"])
    fleet.pass_time(10_000)

    fleet.add_workers(1, "other")
    fleet.pass_time(4000)

    assert fleet.members["z.0"].health is WorkerHealth.DEAD


def test_a_worker_that_is_suspected_again_and_again_is_only_called_flapping() -> None:
    """From then on its returns are not reported, also by the next leader."""
    fleet = running_fleet()
    worker = fleet.workers["z.0"]

    def falter() -> None:
        fleet.kill(worker)
        while fleet.members[worker.name].health is not WorkerHealth.SUSPECT:
            fleet.pass_time(100)
        fleet.resume(worker)
        fleet.pass_time(2 * BEAT_MS)

    for _ in range(6):
        falter()
    fleet.change_leader()
    falter()

    assert fleet.kinds_about([worker])[:2] == ["worker-suspect", "worker-healthy"]
    assert fleet.kinds_about([worker])[-2:] == ["worker-suspect", "worker-flapping"]
    assert fleet.kinds("worker-flapping") == ["worker-flapping"]


def test_the_lost_claims_of_a_suspect_are_stored() -> None:
    """A report on a partition counts only those that were lost after it began."""
    fleet = running_fleet()
    fleet.workers["z.0"].lost = 3

    fleet.kill(fleet.workers["z.0"])
    fleet.pass_time(10_000)

    assert fleet.members["z.0"].lost_claims == 3


@pytest.mark.parametrize(("run_id", "is_noted"), [("old", False), ("new", True)])
def test_an_outage_says_whether_another_server_answers(run_id: str, *, is_noted: bool) -> None:
    """Then writes may have been lost."""

    def events_after_an_outage(*run_ids: str) -> list[LeaderEvent]:
        fleet = running_fleet()
        fleet.redis_down = True
        fleet.pass_time(20_000)
        for one in run_ids:
            fleet.detector.set_server(one)
        return fleet.look().events

    assert (events_after_an_outage("old", run_id) != events_after_an_outage()) is is_noted
