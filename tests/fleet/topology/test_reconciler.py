"""Tests that the leader adapts an automatic topology to its fleet."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable

import pytest

from coordq import Client
from coordq.engine.async_engine import open_async_engine
from coordq.errors import StaleEpoch
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.topology.factory import make_topology
from coordq.fleet.topology.services import TopologyReconciler, mean_load
from tests.fixtures.processes import NewSupervisor
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient

SETTINGS = {"star_max": 2, "tree_max": 4, "settle_s": 0}


@pytest.fixture
def shard(client: Client) -> ShardClient:
    """Direct access to the shard of this test."""
    return ShardClient(client.engine)


@pytest.fixture
def reconcile(shard: ShardClient, redis_url: str) -> Callable[..., None]:
    """Runs a reconciler once as the leader."""

    def run(reconciler: TopologyReconciler, *, epoch: int = 7) -> None:
        async def run_once() -> None:
            async with await open_async_engine(
                redis_url, namespace=shard.engine.namespace
            ) as engine:
                await reconciler.run_once(LeadershipTerm(engine, name="s", epoch=epoch))

        asyncio.run(run_once())

    return run


def beat(shard: ShardClient, worker: str, *names: str, running: int = 0) -> None:
    """Send a heartbeat of a worker with these agents."""
    agents = [{"name": name, "role": "r"} for name in names]
    info = {"started_ms": 1, "slots": 4, "running": running, "agents": agents}
    shard.heartbeat(worker=worker, info=json.dumps(info).encode())


def test_topology_changes_when_the_fleet_grows(
    shard: ShardClient, client: Client, reconcile: Callable[..., None]
) -> None:
    """That is what `auto` is for."""
    reconciler = TopologyReconciler()
    beat(shard, "w1", "a", "b")
    client.topology.set("auto", adapt=SETTINGS)
    reconcile(reconciler)
    assert client.topology.get().version == 1

    beat(shard, "w2", "c", "d")
    reconcile(reconciler)

    seen = client.topology.get()
    assert seen.topology is not None
    assert (seen.version, seen.topology.kind, seen.set_by) == (2, "tree", "supervisor")
    assert seen.topology.members == ("a", "b", "c", "d")
    assert seen.reason == "2 joined, 4 agents at 0% load need the kind tree"
    assert shard.events()[-1].fence == 7
    reconcile(reconciler)
    assert client.topology.get().version == 2


def test_load_counts_like_size(
    shard: ShardClient, client: Client, reconcile: Callable[..., None]
) -> None:
    """A busy hub has less time for each agent."""
    beat(shard, "w1", "a", "b", running=4)
    client.topology.set("auto", adapt=SETTINGS)

    reconcile(TopologyReconciler())

    assert client.topology.get().topology == client.topology.view().topology
    assert client.topology.get().topology.kind == "tree"  # type: ignore[union-attr]


def test_topology_of_an_operator_is_not_changed(
    shard: ShardClient, client: Client, reconcile: Callable[..., None]
) -> None:
    """Neither is one created if none is set."""
    reconciler = TopologyReconciler()
    reconcile(reconciler)
    beat(shard, "w1", "a", "b", "c")
    client.topology.set("star", ["a", "b"])

    reconcile(reconciler)

    assert client.topology.get().version == 1


def test_concurrent_change_by_an_operator_wins(
    shard: ShardClient, client: Client, redis_url: str
) -> None:
    """The leader must not undo what a person has just set."""
    client.topology.set("auto", ["a", "b"], adapt=SETTINGS)
    client.topology.set("mesh", ["a", "b"], by="ada")
    reconciler = TopologyReconciler()

    async def late() -> None:
        async with await open_async_engine(redis_url, namespace=shard.engine.namespace) as engine:
            term = LeadershipTerm(engine, name="s", epoch=7)
            await reconciler.replace(
                term, 1, make_topology("star", ["a", "b"]), "it was a good idea"
            )

    asyncio.run(late())

    assert (client.topology.get().version, client.topology.get().set_by) == (2, "ada")
    assert reconciler.counts == {"conflicts": 1}


def test_former_leader_changes_nothing(
    shard: ShardClient, client: Client, reconcile: Callable[..., None]
) -> None:
    """Its view of the fleet is old."""
    beat(shard, "w1", "a", "b", "c")
    client.topology.set("auto", ["a"], adapt=SETTINGS)
    shard.run(publish_epoch(0, 9))

    with pytest.raises(StaleEpoch):
        reconcile(TopologyReconciler(), epoch=8)

    assert client.topology.get().version == 1


def test_supervisor_adapts_the_topology(
    shard: ShardClient, client: Client, new_supervisor: NewSupervisor
) -> None:
    """The reconciler is part of a real supervisor."""
    calm = {"beat_ms": 600_000, "lease_ms": 3_000_000}  # so that nobody misses a heartbeat
    info = {"slots": 4, "agents": [{"name": "a"}, {"name": "b"}], **calm}
    shard.heartbeat(worker="w1", lease_ms=3_000_000, info=json.dumps(info).encode())
    client.topology.set("auto", ["a"], adapt=SETTINGS)

    new_supervisor()

    wait_until(lambda: client.topology.get().version == 2, what="the new topology")
    assert client.topology.view(max_age=0).can_send("a", "b")


def test_agents_outside_of_workers_are_members(
    client: Client, reconcile: Callable[..., None]
) -> None:
    """Their load counts as well."""
    client.agents.register("a", load=1.0)
    client.agents.register("b", load=1.0)
    client.topology.set("auto", adapt=SETTINGS)

    reconcile(TopologyReconciler())

    seen = client.topology.get().topology
    assert seen is not None
    assert (seen.kind, seen.members) == ("tree", ("a", "b"))


def test_load_is_the_mean_of_all_agents(client: Client) -> None:
    """One busy agent is no busy fleet."""
    client.agents.register("a", load=1.0)
    client.agents.register("b", load=0.5)

    assert mean_load([]) == 0
    assert mean_load(client.agents.list()) == 0.75
