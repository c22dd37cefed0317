"""Supervisor processes that a consensus store elects, under faults of Redis and of the voters."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coordq import Client, connect
from coordq.engine import keys
from coordq.errors import NoMajority, ReadOnly, StaleEpoch
from coordq.fleet.supervisor.calls import add_leader_events, publish_epoch
from coordq.fleet.supervisor.election_mode import get_binding
from coordq.interfaces.checks.fleet_checks import check_supervisors
from coordq.interfaces.checks.inspection import Inspection
from coordq.interfaces.cli.doctor import examine
from coordq.interfaces.cli.fleet.spawner_requests import send_fleet_command
from tests import replicas
from tests.clusters import Cluster
from tests.coordination.consensus.fleet.binding import confirmation, empty_redis, expire_leader
from tests.fixtures.processes import NewSpawner, NewSupervisor, NewWorker
from tests.fleet.spawner.spawner_process import GROUP
from tests.fleet.supervisor.supervisor_process import SupervisorProcess
from tests.lua_keys import lua_key
from tests.proxy import LossyProxy
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

LEASE_S = 2.0


def wait_for_leader(client: Client, supervisor: SupervisorProcess, *, above: int = 0) -> int:
    """Waits until Redis has this leader and its copy of the settings; returns the epoch."""

    def epoch() -> int:
        leader = client.fleet.status().leader
        if leader is None or leader.name != supervisor.name or leader.epoch <= above:
            return 0
        return leader.epoch if client.engine.run(get_binding()).copied else 0

    return wait_until(epoch, what=f"{supervisor.name} to lead")


@pytest.mark.long
def test_a_fleet_moves_to_a_store_and_back(
    new_supervisor: NewSupervisor, redis_url: str, namespace: str, etcd_url: str
) -> None:
    """The store's leader replaces that of lease mode, which says why it cannot lead."""
    with connect(f"{redis_url}?shards=2", namespace=namespace) as client:
        without = new_supervisor()
        elected = new_supervisor(consensus=etcd_url)
        wait_for_leader(client, elected)

        without.wait_for(f"cannot lead: The consensus store {etcd_url} elects the leaders")
        assert client.fleet.status().consensus == etcd_url
        problem = f"{without.name} (wrong-consensus-store)"
        wait_until(
            lambda: problem in next(check_supervisors(Inspection(client))).message, what="doctor"
        )
        assert elected.stop() == 0
        assert client.fleet.status().leader is None
        checks = examine(lambda: connect(redis_url, namespace=namespace))
        said = {one.check: one.message for one in checks}
        assert "coordq fleet lease-mode" in said["consensus"]
        assert said["mode"].startswith("with a consensus store")
        client.fleet.use_lease_mode()
        without.wait_until_it_leads(times=2)


@pytest.mark.long
def test_a_leader_without_redis_gives_way(
    new_supervisor: NewSupervisor, proxy: LossyProxy, redis_url: str, namespace: str, etcd_url: str
) -> None:
    """It could renew its lease in the store for ever. The next one refills an emptied Redis."""
    with connect(redis_url, namespace=namespace, consensus=etcd_url) as client:
        first = new_supervisor(proxy.url, consensus=etcd_url, lease_s=LEASE_S)
        wait_for_leader(client, first)
        second = new_supervisor(consensus=etcd_url)
        client.fleet.set_expected_size(4)

        proxy.stall()
        wait_for_leader(client, second)
        empty_redis(client)
        wait_until(lambda: client.fleet.status().quorum.known == 4, what="the copy")

        proxy.resume()
        second.stop()
        wait_for_leader(client, first)


@pytest.mark.long
def test_no_write_of_an_old_epoch_is_visible_after_a_failover(
    new_supervisor: NewSupervisor, server_binary: Path, namespace: str, etcd_url: str
) -> None:
    """The promoted replica has missed an election and a change, and the old leader wakes up."""
    with (
        replicas.SentinelGroup(server_binary) as group,
        connect(group.url, namespace=namespace, consensus=etcd_url) as client,
    ):
        old = new_supervisor(group.url, consensus=etcd_url, lease_s=LEASE_S)
        wait_for_leader(client, old)
        wait_until(lambda: group.replica.ask("KEYS", "*store-binding"), what="the binding")
        new = new_supervisor(group.url, consensus=etcd_url)
        replicas.cut(group.master)
        old.signal(signal.SIGSTOP)
        missed = wait_for_leader(client, new)
        client.fleet.set_expected_size(4)

        group.fail_over()
        old.signal(signal.SIGCONT)

        for epoch in (old.epochs()[0], missed):
            with pytest.raises(StaleEpoch):
                client.engine.run(add_leader_events(0, epoch, [("repaired", "late", "")]))
        wait_until(lambda: client.fleet.status().quorum.known == 4, what="the lost change")
        assert wait_until(lambda: client.fleet.status().to_json()["leader"])["epoch"] > missed
        old.wait_for("no longer leads")
        epochs = [event.fence for event in client.events() if event.fence]
        assert epochs == sorted(epochs)


def test_without_a_majority_the_fleet_is_read_only_until_it_is_back(
    new_supervisor: NewSupervisor, new_cluster: Callable[..., Any], redis_url: str, namespace: str
) -> None:
    """Every shard refuses tasks, settings cannot change, and reading goes on."""
    voters = new_cluster()
    with connect(f"{redis_url}?shards=2", namespace=namespace, consensus=voters.url) as client:

        def read_only_shards() -> int:
            flags = [keys.read_only(keys.root(namespace, shard)) for shard in (0, 1)]
            return sum(client.engine.execute(n, "EXISTS", key) for n, key in enumerate(flags))

        supervisor = new_supervisor(consensus=voters.url, lease_s=LEASE_S)
        epoch = wait_for_leader(client, supervisor)
        voters.pause(0)
        voters.pause(1)

        with pytest.raises(NoMajority):
            client.topology.set("ring", ["a", "b", "c"])
        wait_until(lambda: read_only_shards() == 2, what="read-only mode")
        with pytest.raises(ReadOnly, match="no majority of the voters"):
            client.tasks.enqueue("job")
        assert client.fleet.status().leader is None

        voters.resume(0)
        wait_for_leader(client, supervisor, above=epoch)
        wait_until(lambda: read_only_shards() == 0, what="the end of read-only mode")
        assert client.topology.get().version == 0


@pytest.mark.long
def test_the_leader_adapts_a_topology_through_the_store(
    new_supervisor: NewSupervisor, redis_url: str, namespace: str, etcd_url: str
) -> None:
    """Redis would refuse a direct change, even the leader's."""
    with connect(redis_url, namespace=namespace) as client:
        for name in "abc":
            client.agents.register(name, ttl=600)
        client.topology.set("auto", ["a", "b"])

        new_supervisor(consensus=etcd_url)

        wait_until(lambda: client.topology.get().set_by == "supervisor", what="a new member")


@pytest.mark.long
def test_a_side_without_a_supervisor_is_read_only_too(
    new_worker: NewWorker, redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker does it, even one that was started during the partition."""
    unreachable = ",".join(f"127.0.0.1:{port}" for port in (1, 2, 3))
    monkeypatch.setenv("COORDQ_CONSENSUS", f"etcd://{unreachable}")
    with connect(redis_url, namespace=namespace) as client:
        client.engine.run(confirmation(client, 1))
        expire_leader(client)

        new_worker().wait_for("the fleet is read-only: no majority")

        assert client.fleet.status().to_json()["read_only"]["by"] == "voters"


@pytest.mark.long
def test_the_fleet_file_names_the_store(
    new_spawner: NewSpawner, redis_url: str, namespace: str, etcd_url: str
) -> None:
    """Its supervisor uses it. When that is ended on purpose, the spawner promotes due tasks."""
    with connect(redis_url, namespace=namespace) as client:
        new_spawner(f'consensus = "{etcd_url}"\n[supervisor]\n{GROUP}workers = 0\n')
        wait_until(lambda: client.fleet.status().consensus == etcd_url, what="an election")

        drain = {"do": "drain", "group": "supervisor"}
        send_fleet_command(client.engine, drain, fleet="", timeout_s=60, on_progress=print)
        expire_leader(client)
        task = client.tasks.enqueue("job", delay=0.05)

        wait_until(lambda: client.tasks.get(task.id).state == "ready", what="the fallback")
        assert client.fleet.status().read_only is None


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_fleet_follows_when_all_voters_are_replaced(
    new_supervisor: NewSupervisor,
    new_worker: NewWorker,
    new_cluster: Callable[..., Any],
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A worker that knows only the first voters would stop the queue when the leader ends."""
    voters = new_cluster()
    url, namespace = map(request.getfixturevalue, ("redis_url", "namespace"))
    monkeypatch.setenv("COORDQ_CONSENSUS", voters.url)
    with connect(url, namespace=namespace) as client:
        supervisor = new_supervisor(consensus=voters.url, lease_s=30)
        wait_for_leader(client, supervisor)
        worker = new_worker()
        for number, old in enumerate(list(voters.addresses)):
            new = voters.start_spare()
            client.consensus.replace_voter(old, new)
            worker.wait_for(new)
            voters.kill(number)
        assert new in str(client.fleet.status().consensus)

        supervisor.stop()
        expire_leader(client)

        wait_until(lambda: client.engine.run(get_binding()).has_majority, what="the worker")


@pytest.mark.long
def test_a_leader_binds_all_shards_of_a_cluster(
    new_supervisor: NewSupervisor, cluster: Cluster, namespace: str, etcd_url: str
) -> None:
    """Each has its own server, and a failover of one of them makes a new term for all."""
    url = f"{cluster.url}?shards=4"
    with connect(url, namespace=namespace, consensus=etcd_url) as client:
        supervisor = new_supervisor(url, consensus=etcd_url, lease_s=30)
        first = wait_for_leader(client, supervisor)
        client.topology.set("ring", ["a", "b", "c"])
        client.engine.execute(3, "SET", lua_key(keys.root(namespace, 3), "epoch-server"), "another")
        second = wait_for_leader(client, supervisor, above=first)

        for shard in range(4):
            client.engine.run(publish_epoch(shard, second))
            with pytest.raises(StaleEpoch):
                client.engine.run(publish_epoch(shard, first))
        supervisor.stop()
        assert client.fleet.use_lease_mode()
        assert client.topology.clear().version == 2
