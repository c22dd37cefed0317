"""The namespace's own Redis as the consensus store: what it refuses, and what it survives."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
import redis

import coordq
from chaos.history.register_history import RegisterHistory
from coordq.coordination.consensus.model import KEPT_WRITE_IDS
from coordq.coordination.consensus.redis_store import PAGE_KEYS
from coordq.engine import keys
from coordq.engine.call import Call
from coordq.engine.schema import read_info
from coordq.errors import NoMajority, OutcomeUnknown, RedisFull, UnsafeServer, WrongConsensusStore
from tests.coordination.consensus.fleet.binding import URL, confirmation
from tests.coordination.consensus.stores import LONG_S, SHORT_S, new_write, opened, put
from tests.proxy import LossyProxy
from tests.raising import raises_code
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async

pytestmark = pytest.mark.integration

NewServer = Callable[..., Server]


def test_the_embedded_server_keeps_decisions_through_a_kill(tmp_path: Path) -> None:
    """It is the store of everybody who has only run `pip install`."""
    with coordq.connect(f"embedded://{tmp_path}") as client:
        with client.consensus.lead("job") as term:
            client.consensus.set("k", term.epoch)
        os.kill(int(read_info(client.engine.execute(0, "INFO"))["process_id"]), signal.SIGKILL)

        assert client.consensus.with_timeout(LONG_S).get("k").value == term.epoch


def test_a_fake_server_is_a_store_for_unit_tests(namespace: str) -> None:
    """Code that uses `client.consensus` can be tested like any other."""
    with coordq.connect("fake://", namespace=namespace) as client, client.consensus.lead("job"):
        client.consensus.set("k", "é")

        assert [entry.value for entry in client.consensus.list()] == ["é"]
        assert client.consensus.status().kind == "redis"


@pytest.mark.quick
def test_a_server_that_gains_a_replica_is_refused_from_then_on(new_server: NewServer) -> None:
    """A failover could undo what is decided now. The leader ends, and old values can be read."""
    server = new_server(appendonly="yes")
    with coordq.connect(server.url) as client, client.consensus.lead("job", lease=3) as term:
        client.consensus.set("k", 1)
        replica = new_server(appendonly="yes")
        replica.ask("REPLICAOF", *server.address.split(":"))

        assert term.wait_until_lost(LONG_S)
        wait_until(lambda: b"connected_slaves:1" in client.engine.execute(0, "INFO"))
        with pytest.raises(UnsafeServer, match=r"it has a replica.*etcd"):
            client.consensus.set("k", 2)
        with pytest.raises(UnsafeServer):
            client.consensus.list("none")
        assert client.consensus.get("k", stale=True).value == 1


async def test_a_replica_is_refused_at_once(new_server: NewServer) -> None:
    """It takes no writes, which must not look like an outage that a candidate waits out."""
    primary, replica = new_server(appendonly="yes"), new_server(appendonly="yes")
    replica.ask("REPLICAOF", *primary.address.split(":"))
    async with opened(replica.url) as store:
        with pytest.raises(UnsafeServer, match="it is a replica"):
            await store.read("k", timeout_s=LONG_S)


@pytest.mark.quick
def test_a_server_that_restarts_without_its_file_is_refused(new_server: NewServer) -> None:
    """A client that is connected already must not take its keys for missing."""
    server = new_server(appendonly="yes")
    with coordq.connect(server.url) as client:
        client.consensus.set("k", 1)
        server.restart(appendonly="no")

        with pytest.raises(UnsafeServer, match="without `appendonly yes`"):
            client.consensus.with_timeout(LONG_S).get("k")


def test_a_server_that_begins_to_evict_keys_is_refused(new_server: NewServer) -> None:
    """Without the register of an election, a second leader would be elected at once."""
    server = new_server(appendonly="yes", maxmemory_policy="allkeys-lru")
    with coordq.connect(server.url) as client:
        client.consensus.set("k", 1)
        server.config(maxmemory="1gb")

        with pytest.raises(UnsafeServer, match="deletes keys when it is full"):
            client.consensus.set("k", 2)


def test_elections_go_on_while_redis_is_full(new_server: NewServer) -> None:
    """A backlog of tasks must not depose the leader that could work it off. New data is refused."""
    server = new_server(appendonly="yes")
    with coordq.connect(server.url) as client:
        client.consensus.set("k", 1)
        with client.consensus.lead("job") as first:
            server.config(maxmemory="1")

        with client.consensus.lead("job") as second:
            assert second.epoch > first.epoch
        with pytest.raises(RedisFull):
            client.consensus.set("new", 1)
        with pytest.raises(RedisFull):
            client.consensus.set("k", "x" * 5000)


async def test_a_server_that_a_sentinel_monitors_is_refused(new_server: NewServer) -> None:
    """Its replica may only be away, and the URL need not name the Sentinels."""
    server = new_server(appendonly="yes")
    with redis.Redis.from_url(server.url) as other, other.pubsub() as sentinel:
        sentinel.subscribe("__sentinel__:hello")
        sentinel.get_message(timeout=LONG_S)
        async with opened(server.url) as store:
            with pytest.raises(UnsafeServer, match="a Sentinel monitors it"):
                await put(store, "k", b"a")


async def test_a_node_of_a_cluster_is_refused(new_server: NewServer) -> None:
    """Even one that has all hash slots, and is reached by a plain URL."""
    server = new_server(appendonly="yes", cluster_enabled="yes")
    server.ask("CLUSTER", "ADDSLOTS", *range(16384))
    async with opened(server.url) as store:
        with pytest.raises(UnsafeServer, match="part of a Cluster"):
            await put(store, "k", b"a")


def test_a_fleet_that_uses_etcd_refuses_it(persistent_url: str, namespace: str) -> None:
    """A program that was not given the address would otherwise elect a second leader."""
    with coordq.connect(persistent_url, namespace=namespace) as client:
        client.consensus.set("model", 1)
        client.engine.run(confirmation(client, 1))

        with raises_code("wrong-consensus-store", match=URL):
            client.consensus.set("model", 2)
        with raises_code("wrong-consensus-store"), client.consensus.lead("billing"):
            pass


def test_a_program_that_uses_etcd_ends_decisions_in_redis(
    persistent_url: str, etcd_url: str, namespace: str
) -> None:
    """No supervisor is needed for that. Looking at etcd changes nothing."""
    with (
        coordq.connect(persistent_url, namespace=namespace) as forgetful,
        coordq.connect(persistent_url, namespace=namespace, consensus=etcd_url) as client,
    ):
        assert client.consensus.leader("billing") is None
        forgetful.consensus.set("model", 1)

        with client.consensus.lead("billing"):
            wait_until(lambda: is_rejected(forgetful), what="the record")

        assert forgetful.fleet.use_lease_mode()
        assert not is_rejected(forgetful)


def is_rejected(client: coordq.Client) -> bool:
    with suppress(WrongConsensusStore), client.consensus.lead("billing"):
        return False
    return True


@pytest.mark.quick
def test_it_serves_applications_only(
    persistent_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Fleet settings stay in lease mode, and judges must not depend on the Redis of the queue."""
    monkeypatch.setenv("COORDQ_URL", persistent_url)
    with coordq.connect(namespace=namespace) as client:
        client.fleet.set_expected_size(3)
        with raises_code("no-consensus-store", match="a file or etcd"):
            client.judges.list()
        with raises_code("no-consensus-store", match="Only etcd"):
            client.consensus.add_voter("a:1")

        assert not client.engine.execute(0, "EXISTS", keys.registers(keys.root(namespace, 0)))


async def test_keys_are_listed_in_pages(persistent_url: str, namespace: str) -> None:
    """None is lost or repeated where a page ends."""
    names = [f"{namespace}/{number:04}" for number in range(PAGE_KEYS + 1)]
    async with opened(persistent_url) as store:
        await asyncio.gather(*(put(store, name, b"") for name in names))

        assert await store.list_keys(namespace, timeout_s=LONG_S) == names


async def test_a_lost_reply_is_never_a_conflict(new_server: NewServer) -> None:
    """The repeated write counts once. If its id was forgotten meanwhile, the outcome is unknown."""
    server = new_server(appendonly="yes")
    with LossyProxy(server.port) as proxy:
        async with opened(proxy.url) as store, opened(server.url) as other:
            proxy.drop_reply(b"precious")
            written, register = await put(store, "a", b"precious")
            assert (written, register.version, proxy.dropped) == (True, 1, 1)

            proxy.stall(b"precious")
            write = asyncio.create_task(put(store, "b", b"precious"))
            assert await other.wait_for_change("b", 0, timeout_s=LONG_S)
            for version in range(1, KEPT_WRITE_IDS + 1):
                await put(other, "b", b"precious too", version)
            proxy.cut()
            proxy.resume()
            with pytest.raises(OutcomeUnknown, match="writes have followed it"):
                await write


async def test_a_write_without_a_server_had_no_effect(new_server: NewServer) -> None:
    """The caller may simply repeat it, and `status` still answers."""
    server = new_server(appendonly="yes")
    async with opened(server.url) as store:
        await put(store, "k", b"a")
        server.kill9()

        with pytest.raises(NoMajority, match="did not answer"):
            await store.compare_and_set("k", new_write(b"b", 1), timeout_s=SHORT_S)
        assert not (await store.status(timeout_s=SHORT_S)).has_majority


async def test_racing_clients_are_linearizable_through_kills(new_server: NewServer) -> None:
    """Four clients race for one register, while replies are lost and the server is killed."""
    server, history = new_server(appendonly="yes", appendfsync="always"), RegisterHistory()

    async def more_writes() -> None:
        goal = history.written + 20
        await wait_until_async(lambda: history.written >= goal, what="the clients write")

    with LossyProxy(server.port) as proxy:
        async with AsyncExitStack() as stores, asyncio.TaskGroup() as clients:
            for seed in range(4):
                store = await stores.enter_async_context(opened(proxy.url))
                clients.create_task(history.run_client(store, ["k"], seed=seed, pause_s=0.002))
            for _ in range(2):
                proxy.drop_reply(b"cq1", times=3)
                await more_writes()
                server.kill9()
                server.start()
            await more_writes()
            history.running = False

    assert history.violations() == {}
    assert history.conflicts


@pytest.mark.parametrize("command", ["INFO", "PUBSUB"])
async def test_a_server_that_cannot_be_verified_is_refused(
    new_server: NewServer, command: str
) -> None:
    """Its user is denied a command that would show replicas or Sentinels."""
    server = new_server(appendonly="yes")
    server.ask("ACL", "SETUSER", "default", f"-{command}")
    async with opened(server.url) as store:
        with pytest.raises(UnsafeServer, match=f"does not allow {command}"):
            await store.read("k", timeout_s=LONG_S)


def test_a_write_checks_the_server_and_the_fleet_itself(
    client: coordq.Client,
) -> None:
    """Either may have changed since the read that came before the write."""
    write = Call("consensus/compare_and_set", 0, (1, "k", 0, b"data"), list, raw=True)
    assert client.engine.run(write) == [b"it runs without `appendonly yes`", b""]

    client.engine.run(confirmation(client, 1))
    with raises_code("wrong-consensus-store"):
        client.engine.run(write)
