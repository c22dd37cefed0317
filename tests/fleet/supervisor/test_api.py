"""client.fleet: the status with and without a leader, and an operator's overrides."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.errors import CoordqError, InvalidOption, ReadOnly, Refused, StaleEpoch
from coordq.fleet.supervisor.calls import (
    LeaderCandidate,
    acquire_leadership,
    publish_epoch,
    set_leader_report,
)
from coordq.fleet.supervisor.membership.member_list import (
    MemberChange,
    WorkerHealth,
    forget_on_shard,
    new_member,
    set_fleet_policy,
    update_members,
)
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat
from coordq.work.tasks.queues.worker_info import WorkerInfo
from tests.raising import raises_code
from tests.work.shard_client import ShardClient

HEARTBEAT_MS = 20_000
"""The interval is so long that no worker becomes suspect while a test runs."""
LEASE_MS = 5 * HEARTBEAT_MS


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client of the namespace of this test."""
    with coordq.connect(redis_url, namespace=namespace) as client:
        yield client


@pytest.fixture
def shard(client: Client) -> ShardClient:
    """Direct access to the client's shard."""
    return ShardClient(client.engine)


def add_worker(shard: ShardClient, name: str, *, silent_ms: int = 0, **facts: Any) -> None:
    """Registers a worker whose last heartbeat was `silent_ms` ago."""
    info = {"zone": "a", "beat_ms": HEARTBEAT_MS, "lease_ms": LEASE_MS, "incarnation": 1}
    text = json.dumps(info | facts).encode()
    shard.run(heartbeat(0, HeartbeatRequest(name, text, LEASE_MS)))
    shard.execute("ZADD", shard.key("workers"), shard.now_ms() - silent_ms, name)


def health_by_worker(client: Client) -> dict[str, str]:
    """Returns the health of each worker, by name."""
    return {worker.name: worker.health.value for worker in client.fleet.status().workers}


def test_without_a_leader_the_client_computes_health(client: Client, shard: ShardClient) -> None:
    """The status comes from the heartbeats and shows that there is no leader."""
    add_worker(shard, "fine")
    add_worker(shard, "late", silent_ms=50_000, zone="b")
    add_worker(shard, "gone", silent_ms=95_000)

    status = client.fleet.status()

    assert status.leader is None
    assert health_by_worker(client) == {"fine": "healthy", "gone": "dead", "late": "suspect"}
    assert status.zones == {"a": {"dead": 1, "healthy": 1}, "b": {"suspect": 1}}
    assert (status.quorum.known, status.quorum.reachable) == (3, 2)


def test_with_a_leader_its_member_list_is_used(client: Client, shard: ShardClient) -> None:
    """The leader knows more than one snapshot shows, such as a partition."""
    epoch = shard.run(acquire_leadership(LeaderCandidate("sup", lease_ms=60_000))).leader.epoch
    add_worker(shard, "fine")
    first_worker = client.fleet.status().workers[0]
    member = new_member(
        "away", _worker_info(), now_ms=shard.now_ms(), last_beat_ms=shard.now_ms() - 600_000
    )
    fields: dict[str, Any] = _fields(member) | {"health": WorkerHealth.PARTITIONED}
    partitioned = type(member)(**fields)
    shard.run(update_members(epoch, [MemberChange("add", partitioned)]))

    status = client.fleet.status()

    assert status.leader is not None
    assert (status.leader.name, status.leader.epoch) == ("sup", epoch)
    assert health_by_worker(client) == {"away": "partitioned", "fine": "healthy"}
    assert first_worker.name == "fine"
    assert json.loads(json.dumps(status.to_json()))["leader"]["epoch"] == epoch


def _worker_info() -> WorkerInfo:
    return WorkerInfo(zone="b", beat_ms=HEARTBEAT_MS, lease_ms=LEASE_MS, incarnation=1)


def _fields(member: Any) -> dict[str, Any]:
    import dataclasses

    return {field.name: getattr(member, field.name) for field in dataclasses.fields(member)}


def test_forgetting_a_silent_worker_releases_its_claims(client: Client, shard: ShardClient) -> None:
    """Its tasks are ready at once, not when their leases expire."""
    task_id = shard.enqueue()
    shard.claim_only(claimant="gone.1-aa/0.0:a", lease_ms=600_000)
    add_worker(shard, "gone.1-aa", silent_ms=50_000)

    assert client.fleet.forget("gone.1-aa", by="ada") == 1

    assert shard.state(task_id) == "ready"
    assert client.fleet.status().workers == ()
    (forgotten,) = [event for event in shard.events() if event.kind == "worker-forgotten"]
    assert forgotten.subject == "gone.1-aa"
    assert forgotten.detail == "by ada, who declared it dead; 1 claim released"


def test_a_live_worker_is_not_forgotten(client: Client, shard: ShardClient) -> None:
    """Its tasks would run twice; the error says how to end it."""
    add_worker(shard, "alive")

    with pytest.raises(Refused, match="coordq fleet workers stop alive"):
        client.fleet.forget("alive")

    assert health_by_worker(client) == {"alive": "healthy"}


def test_an_unknown_worker_cannot_be_forgotten(client: Client, shard: ShardClient) -> None:
    """The error lists the known workers."""
    add_worker(shard, "w1")

    with raises_code("worker-not-found", match="there are: w1"):
        client.fleet.forget("w2")
    with raises_code("invalid-name"):
        client.fleet.forget("no such name")


def test_an_expected_size_replaces_the_count(client: Client, shard: ShardClient) -> None:
    """None restores the count of known workers."""
    add_worker(shard, "w1")
    client.fleet.set_expected_size(5)
    expected = client.fleet.status().quorum
    client.fleet.set_expected_size(None)
    counted = client.fleet.status().quorum

    assert (expected.known, expected.expected, expected.minority) == (5, True, True)
    assert (counted.known, counted.expected, counted.minority) == (1, False, False)


@pytest.mark.parametrize("amount", [0, -1, 1.5, "5", True, 10**9])
def test_an_invalid_size_is_refused(client: Client, amount: Any) -> None:
    """The quorum stays unchanged."""
    with pytest.raises(InvalidOption, match=r"^size="):
        client.fleet.set_expected_size(amount)

    assert not client.fleet.status().quorum.expected


def test_read_only_mode_is_set_reported_and_cleared(client: Client, shard: ShardClient) -> None:
    """The status names the operator and the reason; a repeated call changes nothing."""
    assert client.fleet.set_read_only(on=True, reason="maintenance", by="ada")
    assert not client.fleet.set_read_only(on=True, reason="maintenance", by="ada")
    mode = client.fleet.status().read_only
    task = client.tasks.enqueue("job", force=True)
    explanation = client.tasks.why(task.id)
    with pytest.raises(ReadOnly):
        client.tasks.enqueue_many([("job", {})] * 3)
    handles = client.tasks.enqueue_many([("job", {}), ("job", {}, {"force": True})], force=True)

    assert client.fleet.set_read_only(on=False, by="ada")
    assert not client.fleet.set_read_only(on=False, by="ada")

    assert mode is not None
    assert (mode.by_operator, mode.who, mode.reason) == (True, "ada", "maintenance")
    assert "an operator, ada, has stopped all new work (maintenance)" in explanation
    assert len(handles) == 2
    assert client.fleet.status().read_only is None
    kinds = [(event.kind, event.detail) for event in shard.events() if event.subject == "fleet"]
    assert kinds == [("read-only", "by ada: maintenance"), ("writable", "by ada")]


@pytest.mark.parametrize(("on", "reason"), [("yes", ""), (1, ""), (True, 7)])
def test_invalid_read_only_arguments_are_refused(client: Client, on: Any, reason: Any) -> None:
    """The fleet stays writable."""
    with pytest.raises(InvalidOption):
        client.fleet.set_read_only(on, reason)

    assert client.fleet.status().read_only is None


@pytest.mark.parametrize("force", ["yes", 1])
def test_force_is_true_or_false(client: Client, force: Any) -> None:
    """A value that is merely truthy must not bypass read-only mode."""
    with pytest.raises(CoordqError, match="force="):
        client.tasks.enqueue("job", force=force)


def test_agent_stats_combine_totals_and_recent_rates(client: Client, shard: ShardClient) -> None:
    """Totals come from the workers' heartbeats, and recent rates from the leader's report."""
    done = {"succeeded": 3, "failed": 1, "worked_ms": 400, "running": 1}
    for name in ("w1", "w2"):
        add_worker(shard, name, agents=[{"name": "ada", "role": "critic"}], by_agent={"ada": done})
    shard.run(publish_epoch(0, 7))
    recent = {"ended_s": 2.5, "success_percent": 50.0, "mean_ms": None}
    shard.run(set_leader_report(7, "rates", {"agents": {"ada": recent, "gone": recent}}, 60_000))

    (ada,) = client.agents.stats()

    assert ada.to_json() == {
        "name": "ada",
        "roles": ["critic"],
        "workers": 2,
        "running": 2,
        "succeeded": 6,
        "failed": 2,
        "worked_ms": 800,
        "success_percent": 75.0,
        "mean_ms": 100.0,
        "recent": recent,
    }


async def test_the_async_client_behaves_the_same(
    redis_url: str, client: Client, shard: ShardClient
) -> None:
    """A forced enqueue passes read-only mode, and an unforced one does not."""
    add_worker(shard, "w1", silent_ms=50_000, agents=[{"name": "ada"}])
    async with coordq.connect_async(redis_url, namespace=client.namespace) as aclient:
        status = await aclient.fleet.status()
        assert await aclient.agents.stats() == client.agents.stats()
        await aclient.fleet.set_expected_size(3)
        assert await aclient.fleet.set_read_only(on=True, reason="because")
        forced = await aclient.tasks.enqueue("job", force=True)
        with pytest.raises(ReadOnly):
            await aclient.tasks.enqueue("job")
        why = await aclient.tasks.why(forced.id)
        assert await aclient.fleet.set_read_only(on=False)
        assert await aclient.fleet.forget("w1") == 0

    assert [worker.name for worker in status.workers] == ["w1"]
    assert "read-only" in why
    assert client.fleet.status().quorum.known == 3


def store_member(shard: ShardClient, name: str, health: WorkerHealth) -> None:
    """Stores a member as a leader does."""
    member = new_member(name, _worker_info(), now_ms=shard.now_ms(), last_beat_ms=shard.now_ms())
    shard.run(update_members(1, [MemberChange("add", replace(member, health=health))]))


@pytest.mark.parametrize(
    ("stored", "has_beat", "has_info", "shown"),
    [
        ("partitioned", True, True, "healthy"),
        ("partitioned", True, False, "partitioned"),
        ("partitioned", False, False, "partitioned"),
        ("healthy", False, False, None),
    ],
    ids=["has returned", "has only an old heartbeat", "is still away", "has shut down"],
)
def test_the_status_shows_what_has_happened_since_the_leader_judged_a_worker(
    client: Client,
    shard: ShardClient,
    stored: str,
    shown: str | None,
    *,
    has_beat: bool,
    has_info: bool,
) -> None:
    """The member list is only as new as the last leader."""
    store_member(shard, "w", WorkerHealth(stored))
    if has_beat:
        add_worker(shard, "w", beat_ms=600_000)
    if not has_info:
        shard.execute("DEL", shard.key("worker:w"))

    assert health_by_worker(client).get("w") == shown


def test_the_json_of_the_status_says_who_has_stopped_the_fleet(client: Client) -> None:
    """Scripts and the dashboard read it."""
    client.fleet.set_read_only(on=True, reason="a move")

    facts = client.fleet.status().to_json()

    assert (facts["mode"], facts["read_only"]["reason"]) == ("read-only", "a move")


def test_a_worker_is_forgotten_whatever_is_left_of_it(client: Client, shard: ShardClient) -> None:
    """That may be only its membership, or only its last heartbeat."""
    store_member(shard, "member", WorkerHealth.DEAD)
    shard.execute("ZADD", shard.key("workers"), 1, "beat")

    assert [client.fleet.forget(name) for name in ("member", "beat")] == [0, 0]


def test_a_leader_drops_a_member(client: Client, shard: ShardClient) -> None:
    """It no longer counts for the size of the fleet."""
    store_member(shard, "w", WorkerHealth.DEAD)
    member = new_member("w", _worker_info(), now_ms=0, last_beat_ms=0)

    shard.run(update_members(1, [MemberChange("drop", member)]))

    assert health_by_worker(client) == {}


@pytest.mark.parametrize(("last_seen_ms", "forgotten"), [(999, 0), (1000, 1)])
def test_another_shard_keeps_a_worker_that_it_has_heard_later(
    shard: ShardClient, last_seen_ms: int, forgotten: int
) -> None:
    """It may still be working there."""
    shard.execute("ZADD", shard.key("workers"), 1000, "w")

    assert shard.run(forget_on_shard(0, 1, {"w": last_seen_ms})) == forgotten


def test_a_former_leader_cannot_change_the_policy(shard: ShardClient) -> None:
    """It would end what an operator has just chosen."""
    shard.run(publish_epoch(0, 2))

    with pytest.raises(StaleEpoch):
        shard.run(set_fleet_policy("writable", 0, epoch=1))
