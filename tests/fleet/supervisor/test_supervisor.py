"""Tests of supervisor processes: one leads, and another one takes over when it ends."""

from __future__ import annotations

import json
import signal
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from coordq import Client
from coordq.fleet.supervisor.calls import (
    LeaderCandidate,
    acquire_leadership,
    get_leader,
)
from coordq.work.tasks.events.model import Event
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.fleet.supervisor.supervisor_process import SupervisorProcess
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient


@pytest.fixture
def shard(client: Client) -> ShardClient:
    """Direct access to the shard of this test."""
    return ShardClient(client.engine)


def leader(shard: ShardClient) -> str | None:
    """Return the name of the leader."""
    found = shard.engine.run(get_leader()).leader
    return None if found is None else found.name


def events_of(shard: ShardClient, kind: str) -> list[Event]:
    return [event for event in shard.events() if event.kind == kind]


@pytest.mark.long
def test_one_of_two_supervisors_leads(shard: ShardClient, new_supervisor: NewSupervisor) -> None:
    """The other one stands by."""
    first, second = new_supervisor(), new_supervisor()

    assert leader(shard) == first.name
    assert second.epochs() == []
    assert f"stand-by: {first.name} leads" in second.log()


@pytest.mark.long
def test_leader_that_is_stopped_resigns(shard: ShardClient, new_supervisor: NewSupervisor) -> None:
    """Its successor does not wait for the end of the lease."""
    first, second = new_supervisor(), new_supervisor()

    assert first.stop() == 0

    epoch = second.wait_until_it_leads()
    assert epoch > first.epochs()[-1]
    assert [event.subject for event in events_of(shard, "leader-resigned")] == [first.name]
    assert events_of(shard, "leader-elected")[-1].detail.endswith(f"after {first.name} resigned")


def test_another_supervisor_takes_over_when_the_leader_is_killed(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """It is elected when the lease has expired."""
    first, second = new_supervisor(lease_s=1), new_supervisor()

    first.signal(signal.SIGKILL)

    assert second.wait_until_it_leads() > first.epochs()[-1]
    assert events_of(shard, "leader-elected")[-1].detail.endswith(f"after {first.name} went silent")


@pytest.mark.long
def test_leader_that_was_suspended_changes_nothing(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """It notices that its lease has expired, or its writes are refused; then it stands by."""
    first, second = new_supervisor(lease_s=1), new_supervisor()
    first.signal(signal.SIGSTOP)
    epoch, before = second.wait_until_it_leads(), first.epochs()

    first.signal(signal.SIGCONT)

    first.wait_for(f"stand-by: {second.name} leads")
    assert first.epochs() == before
    assert (leader(shard), int(shard.execute("GET", shard.key("epoch")))) == (second.name, epoch)
    after = shard.events()[shard.events().index(events_of(shard, "leader-elected")[-1]) :]
    assert {event.fence for event in after} == {epoch}


@pytest.mark.long
def test_suspended_stand_by_still_takes_over_later(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """A laptop that slept is a supervisor like others."""
    first, second = new_supervisor(), new_supervisor(lease_s=1)
    second.signal(signal.SIGSTOP)
    wait_until(lambda: not listed(shard, second), what="the stand-by to be off the list")
    second.signal(signal.SIGCONT)
    wait_until(lambda: listed(shard, second), what="the stand-by to be heard again")

    first.stop()

    second.wait_until_it_leads()


def listed(shard: ShardClient, supervisor: SupervisorProcess) -> bool:
    """Return whether a supervisor has sent a heartbeat lately."""
    names = [one.name for one in shard.engine.run(get_leader()).supervisors]
    return supervisor.name in names


def test_second_signal_ends_a_supervisor_at_once(new_supervisor: NewSupervisor) -> None:
    """It does not wait until it has resigned."""
    supervisor = new_supervisor()
    supervisor.signal(signal.SIGSTOP)
    supervisor.signal(signal.SIGTERM)
    supervisor.signal(signal.SIGINT)

    supervisor.signal(signal.SIGCONT)

    assert supervisor.wait() == 1


@pytest.mark.long
def test_stand_by_that_ends_does_not_affect_the_leader(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """Supervisors can be restarted one by one."""
    first, second = new_supervisor(), new_supervisor()

    assert second.stop() == 0

    assert leader(shard) == first.name
    assert not listed(shard, second)


def test_leader_is_elected_again_with_an_epoch_above_that_of_every_shard(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """After a failover, another shard may know an election that shard 0 has lost."""
    supervisor = new_supervisor()
    ahead = supervisor.epochs()[0] + 10**12
    shard.execute("SET", shard.key("epoch"), ahead)

    assert supervisor.wait_until_it_leads(times=2) > ahead
    assert "no longer leads" in supervisor.log()


@pytest.mark.long
def test_settings_of_the_leader_apply(shard: ShardClient, new_supervisor: NewSupervisor) -> None:
    """A stand-by with other settings logs the differences."""
    first = new_supervisor(dead_retention_s=60)
    second = new_supervisor(dead_retention_s=90)

    second.wait_for("the leader's settings apply: dead_retention_s is 60")
    seen = shard.engine.run(get_leader())
    assert seen.leader is not None
    assert seen.leader.settings["dead_retention_s"] == 60
    assert {one.name: one.info["settings"]["dead_retention_s"] for one in seen.supervisors} == {
        first.name: 60,
        second.name: 90,
    }


# -- services of the leader -----------------------------------------------------------------------


def test_leader_reclaims_and_promotes_tasks_without_any_worker(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """The tasks are ready when workers are back."""
    expired, scheduled = shard.enqueue(), shard.enqueue(delay=60)
    shard.expire_leases(shard.claim_only())
    shard.make_due(scheduled)

    new_supervisor()

    wait_until(lambda: {shard.state(expired), shard.state(scheduled)} == {"ready"})


@pytest.mark.long
def test_claim_is_reclaimed_when_its_lease_expires(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """Not only when a worker looks."""
    new_supervisor()
    task_id = shard.enqueue()
    held = shard.claim_only(lease_ms=1500)

    wait_until(lambda: shard.state(task_id) == "ready")

    assert shard.finish_one(held) == "stale"
    assert shard.event_kinds(task_id) == ["ready", "running", "lease-expired", "stale-outcome"]


def test_old_dead_letters_are_deleted_after_their_retention(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """Without a retention in the settings they stay."""
    old, young = shard.enqueue(), shard.enqueue()
    for held in shard.claim(2).claims:
        shard.finish_one(held, "failed")
    shard.execute("ZADD", shard.key("dead"), shard.now_ms() - 120_000, old)

    new_supervisor(dead_retention_s=60)

    wait_until(lambda: shard.execute("ZRANGE", shard.key("dead"), 0, -1) == [young.encode()])


def test_failing_service_does_not_affect_the_others(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """Here the promoter fails because of an unexpected key, and the reclaimer goes on."""
    shard.execute("SET", shard.key("due"), "junk")
    task_id = shard.enqueue()
    shard.expire_leases(shard.claim_by_id(task_id))

    supervisor = new_supervisor()

    supervisor.wait_for("promoter: UnrecognizedData")
    wait_until(lambda: "lease-expired" in shard.event_kinds(task_id), what="the reclaimed task")
    shard.execute("DEL", shard.key("due"))
    scheduled = shard.enqueue(delay=60)
    shard.make_due(scheduled)
    wait_until(lambda: shard.state(scheduled) == "ready", what="the promoter to work again")
    assert len(supervisor.epochs()) == 1


def test_the_health_page_has_stats_of_services(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """The last error is part of them."""
    shard.enqueue()
    shard.expire_leases(shard.claim_only())
    shard.execute("SET", shard.key("due"), "junk")

    supervisor = new_supervisor(health_port=0)

    def stats(service: str) -> Any:
        return fetch(supervisor, "/healthz")[1]["services"][service]

    wait_until(lambda: stats("reclaimer").get("recovered") == 1)
    wait_until(lambda: stats("promoter").get("last_error", "").startswith("Unrecognized"))
    wait_until(lambda: stats("janitor").get("rounds", 0) > 0)


@pytest.mark.long
def test_workers_reclaim_and_promote_tasks_without_a_supervisor(
    shard: ShardClient, new_supervisor: NewSupervisor, new_worker: NewWorker
) -> None:
    """The leader only does it sooner."""
    new_supervisor(lease_s=1).signal(signal.SIGKILL)
    expired, scheduled = (shard.enqueue("echo", {"text": "hi"}, delay=at) for at in (0, 60))
    shard.expire_leases(shard.claim_only(served=["echo"], claimant="gone/1:a"))
    shard.make_due(scheduled)

    new_worker(beat_s=0.2, lease_s=1)

    wait_until(lambda: {shard.state(expired), shard.state(scheduled)} == {"succeeded"})
    wait_until(lambda: leader(shard) is None, what="the last lease to end")


# -- health checks --------------------------------------------------------------------------------


@pytest.fixture
def pair(new_supervisor: NewSupervisor) -> tuple[SupervisorProcess, SupervisorProcess]:
    """A leader and a stand-by with health ports."""
    return new_supervisor(health_port=0), new_supervisor(health_port=0)


def fetch(supervisor: SupervisorProcess, path: str) -> tuple[int, dict[str, Any]]:
    """Return status and body of a health check."""
    supervisor.wait_for("health at ")
    url = supervisor.log().split("health at ")[1].split("/healthz")[0]
    try:
        with urlopen(url + path, timeout=30) as answer:  # noqa: S310 - our own loopback
            return answer.status, json.load(answer)
    except HTTPError as error:
        with error:
            return error.code, json.load(error)


@pytest.mark.long
def test_leader_and_stand_by_are_healthy_and_ready(
    pair: tuple[SupervisorProcess, SupervisorProcess],
) -> None:
    """The body tells which one leads."""
    states = []
    for supervisor in pair:
        assert fetch(supervisor, "/healthz")[0] == 200
        status, body = fetch(supervisor, "/readyz")
        assert status == 200
        assert (body["leader"], body["epoch"]) == (pair[0].name, pair[0].epochs()[0])
        states.append(body["state"])

    assert states == ["leader", "stand-by"]
    assert "reclaimer" in body["services"]


# -- other implementations ------------------------------------------------------------------------


def test_leader_that_is_no_coordq_supervisor_is_respected(
    shard: ShardClient, new_supervisor: NewSupervisor
) -> None:
    """The election is a protocol in Redis, which other programs may use."""
    shard.run(acquire_leadership(LeaderCandidate("other", 60_000)))

    supervisor = new_supervisor(lease_s=1)

    assert supervisor.epochs() == []
    shard.execute("DEL", shard.key("leader"))
    supervisor.wait_until_it_leads()
