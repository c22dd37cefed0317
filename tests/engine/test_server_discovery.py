"""Finding the server of a shard in a Cluster or behind a Sentinel."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from threading import Event

import pytest

import coordq
from coordq.base.ids import new_id
from coordq.engine.async_engine import open_async_engine
from coordq.engine.redis_errors import ConnectionLost
from coordq.engine.redis_url import parse
from coordq.engine.server_discovery import (
    QUICK_REFRESH_S,
    ClusterLocator,
    SentinelLocator,
    StaticLocator,
    make_locator,
)
from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import RedisAccessDenied, RedisUnreachable
from coordq.work.tasks.calls.enqueue import enqueue
from tests.clusters import Cluster
from tests.engine.stub_server import StubServer, bulk
from tests.replicas import Sentinel, SentinelGroup
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration

SHARDS = 4


@pytest.mark.quick
@pytest.mark.parametrize(
    ("url", "kind"),
    [
        ("redis://h:1/2", "tcp"),
        ("rediss://h:1", "ssl"),
        ("unix:///tmp/s", "unix"),
    ],
)
def test_a_plain_address_is_one_endpoint(url: str, kind: str) -> None:
    """It never moves."""
    plain = make_locator(parse(url))

    assert isinstance(plain, StaticLocator)
    assert plain.locate(0).kind == kind
    assert plain.locate(7, refresh=True) == plain.locate(0)


# -- cluster -----------------------------------------------------------------------------------


@pytest.fixture
def clustered(cluster: Cluster, namespace: str) -> Iterator[Engine]:
    """Four shards on three primaries."""
    with open_engine(f"{cluster.url}?shards={SHARDS}", namespace=namespace) as engine:
        yield engine


def test_each_shard_works_on_its_node(clustered: Engine) -> None:
    """All keys of a shard are in one hash slot, so one script can use them."""
    for shard_index in range(SHARDS):
        shard = ShardClient(clustered, shard_index)
        task_id = shard.enqueue()
        assert shard.finish_one(shard.claim_only()) == "ok"
        assert shard.state(task_id) == "succeeded"
        shard.audit()


def test_one_host_is_enough_to_find_the_others(cluster: Cluster, namespace: str) -> None:
    """A dead one among the hosts does not matter."""
    url = f"redis+cluster://127.0.0.1:1,{cluster.nodes[1].address}?shards={SHARDS}"

    with open_engine(url, namespace=namespace) as engine:
        assert [engine.execute(shard, "PING") for shard in range(SHARDS)] == [b"PONG"] * SHARDS


@pytest.mark.quick
def test_a_cluster_that_is_not_there_is_unreachable(namespace: str) -> None:
    """The message names the hosts that were tried."""
    with pytest.raises(RedisUnreachable, match=r"127\.0\.0\.1:1"):
        open_engine("redis+cluster://127.0.0.1:1", namespace=namespace, redis_timeout_s=0.1)


def test_a_hash_slot_that_moves_is_followed(cluster: Cluster, clustered: Engine) -> None:
    """After MOVED the engine looks the hash slot up and repeats the call on its new node."""
    shard = ShardClient(clustered, 0)
    shard.enqueue()
    hash_slot = cluster.hash_slot_of(clustered.namespace)
    source = cluster.primary_of(hash_slot)
    target = next(node for node in cluster.nodes if node is not source)
    cluster.move(hash_slot, target)
    try:
        shard.enqueue()
        assert len(shard.claim(5).claims) == 2
        asyncio.run(_enqueue_async(f"{cluster.url}?shards={SHARDS}", clustered.namespace))
        shard.audit()
    finally:
        cluster.move(hash_slot, source)
    assert shard.queue().running == 2


async def _enqueue_async(url: str, namespace: str) -> None:
    async with await open_async_engine(url, namespace=namespace) as engine:
        assert (await engine.run(enqueue(task_request(id=new_id(0))))).created


def test_nodes_are_asked_in_turn(cluster: Cluster) -> None:
    """A partitioned node answers with a stale hash slot map, so the next refresh asks another."""
    locator = ClusterLocator(parse(cluster.url))
    asked = []
    for _ in range(len(cluster.nodes)):
        asked.append(locator._nodes[0])
        locator.locate(0, refresh=True)

    assert sorted(asked) == sorted(("127.0.0.1", node.port) for node in cluster.nodes)


@pytest.mark.integration
def test_a_slow_node_gets_its_full_time_only_after_a_failed_refresh() -> None:
    """A node that hangs holds up all shards, but a Cluster of slow nodes must still be found."""

    def answer(_: list[bytes]) -> bytes:
        Event().wait(QUICK_REFRESH_S / 2 if is_slow else 0)
        return b"*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n" + bulk(b"127.0.0.1") + b":%d\r\n" % port

    is_slow = False
    with StubServer(cluster=answer) as stub:
        port = int(stub.url.removesuffix("/0").rpartition(":")[2])
        locator = ClusterLocator(parse(f"redis+cluster://127.0.0.1:{port}"))
        known = locator.locate(0)
        is_slow = True

        with pytest.raises(ConnectionLost):
            locator.locate(0, refresh=True)

        assert locator.locate(0, refresh=True) == known


# -- sentinel ----------------------------------------------------------------------------------


def test_a_sentinel_leads_to_the_master(sentinel_group: SentinelGroup, namespace: str) -> None:
    """Only the master accepts writes."""
    with open_engine(sentinel_group.url, namespace=namespace) as engine:
        shard = ShardClient(engine)
        shard.enqueue()
        assert shard.finish_one(shard.claim_only()) == "ok"
        shard.audit()
        assert b"role:master" in engine.execute(0, "INFO", "replication")


def test_an_unknown_service_is_unreachable(sentinel_group: SentinelGroup, namespace: str) -> None:
    """The Sentinel answers, but knows no such master."""
    url = sentinel_group.url.replace("mymaster", "another")

    with pytest.raises(RedisUnreachable, match="another"):
        open_engine(url, namespace=namespace, redis_timeout_s=0.1)


def test_work_goes_on_after_a_failover(server_binary: object, namespace: str) -> None:
    """The master dies, its replica is promoted, and calls find it by themselves."""
    with SentinelGroup() as sentinel_group:
        assert server_binary
        with open_engine(sentinel_group.url, namespace=namespace, redis_timeout_s=120) as engine:
            shard = ShardClient(engine)
            ids = [shard.enqueue() for _ in range(5)]
            assert engine.execute(0, "WAIT", 1, 60_000, timeout_s=60) == 1
            sentinel_group.master.kill9()

            held = shard.claim_only()

            assert held.id == ids[0]
            assert shard.finish_one(held) == "ok"
            assert sentinel_group.current_master()[1] == sentinel_group.replica.port
            asyncio.run(_enqueue_async(sentinel_group.url, namespace))
            shard.audit()


@pytest.mark.long
def test_a_new_master_replaces_all_idle_connections(
    server_binary: object, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Idle connections to a frozen master stay open, and would time out one by one."""
    monkeypatch.setattr("coordq.engine.engine_base.REPLY_TIMEOUT_S", 3600.0)

    async def scenario(sentinel_group: SentinelGroup) -> None:
        async with await open_async_engine(sentinel_group.url, namespace=namespace) as engine:
            await asyncio.gather(*(engine.execute(0, "PING") for _ in range(5)))
            dedicated = await engine.dedicated(0)
            sentinel_group.master.pause()
            wait_until(
                lambda: sentinel_group.current_master()[1] == sentinel_group.replica.port,
                within=120,
            )
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1):
                    await engine.execute(0, "PING")
            get_port = "CONFIG", "GET", "port"
            assert await dedicated.execute(*get_port) == await engine.execute(0, *get_port)
            await dedicated.close()

    with SentinelGroup() as sentinel_group:
        assert server_binary
        asyncio.run(scenario(sentinel_group))
        sentinel_group.master.resume()


def test_a_sentinel_that_does_not_watch_the_name_is_named(server_binary: Path) -> None:
    """It has answered, so the mistake is in the name, or in that Sentinel's configuration."""
    with Server(server_binary) as master, Sentinel(master, down_after_ms=1000) as sentinel:
        address = parse(f"redis+sentinel://{sentinel.address}/typo")
        with (
            closing(make_locator(address)) as locator,
            pytest.raises(ConnectionLost, match=f"{sentinel.address} does not watch that name"),
        ):
            locator.locate(0)


@pytest.mark.quick
def test_a_sentinel_that_was_cut_off_is_asked_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """redis-py would retry it for half a minute before it asks the next Sentinel."""
    monkeypatch.setattr("coordq.engine.server_discovery.CONNECT_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = parse(f"redis+sentinel://127.0.0.1:{silent.getsockname()[1]}/mymaster")
        with pytest.raises(ConnectionLost, match="No master found"):
            make_locator(address).locate(0)
        silent.settimeout(0)
        asked = [silent.accept()[0]]
        with pytest.raises(BlockingIOError):
            silent.accept()

    asked[0].close()


def names_master(port: int) -> bytes:
    """The reply of a Sentinel."""
    return b"*2\r\n" + bulk(b"127.0.0.1") + bulk(b"%d" % port)


def host_of(stub: StubServer) -> str:
    return stub.url.removeprefix("redis://").removesuffix("/0")


@pytest.mark.quick
def test_a_master_is_replaced_when_a_sentinel_that_knows_the_name_says_so(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its answer is believed for a while."""
    monkeypatch.setattr("coordq.engine.server_discovery.MASTER_VALID_S", 3600.0)
    with StubServer(sentinel=b"*-1\r\n") as other, StubServer(sentinel=names_master(1)) as sentinel:
        address = parse(f"redis+sentinel://{host_of(other)},{host_of(sentinel)}/mymaster")
        with closing(SentinelLocator(address)) as locator:
            old = locator.locate(0)
            sentinel.answers[b"SENTINEL"] = names_master(2)
            assert locator.locate(0) == old

            assert locator.replaced(old)
            new = locator.locate(0)
            sentinel.answers[b"SENTINEL"] = names_master(3)

            assert not locator.replaced(new)
    assert (old.options["port"], new.options["port"]) == (1, 2)
    assert [command[0] for command in sentinel.received].count(b"SENTINEL") == 2


@pytest.mark.quick
def test_a_sentinel_that_refuses_is_an_error_only_before_any_has_answered() -> None:
    """Later, its address may belong to another server for a while."""
    denied = b"-NOPERM this user has no permissions to run the 'sentinel' command\r\n"
    with StubServer(sentinel=denied) as sentinel:
        address = parse(f"redis+sentinel://{host_of(sentinel)}/mymaster")
        with closing(SentinelLocator(address)) as locator:
            with pytest.raises(RedisAccessDenied, match="give it in the URL as sentinel_username"):
                locator.locate(0)
            sentinel.answers[b"SENTINEL"] = names_master(1)
            locator.locate(0)
            sentinel.answers[b"SENTINEL"] = denied

            with pytest.raises(ConnectionLost):
                locator.locate(0, refresh=True)


@pytest.mark.quick
def test_a_sentinel_with_a_login_of_its_own_never_gets_that_of_the_master() -> None:
    """Not even after it has refused its own."""
    with StubServer(auth=b"-WRONGPASS invalid username-password pair\r\n") as sentinel:
        url = f"redis+sentinel://app:secret@{host_of(sentinel)}/mymaster?sentinel_password=own"
        with (
            closing(SentinelLocator(parse(url))) as locator,
            pytest.raises((RedisAccessDenied, ConnectionLost)),
        ):
            locator.locate(0)

    assert {tuple(words) for words in sentinel.received if words[0] == b"AUTH"} == {
        (b"AUTH", b"own")
    }


@pytest.mark.quick
async def test_both_engines_leave_a_master_that_still_answers_when_it_was_replaced(
    new_server: Callable[..., Server],
    redis_server: Server,
    namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """What they wrote there would be lost when it becomes a replica."""
    monkeypatch.setattr("coordq.engine.server_discovery.MASTER_VALID_S", 0.0)
    promoted, get_port = new_server(), ("CONFIG", "GET", "port")
    with StubServer(sentinel=names_master(redis_server.port)) as sentinel:
        url = f"redis+sentinel://{host_of(sentinel)}/mymaster?ns={namespace}"
        async with await open_async_engine(url) as async_engine:
            with open_engine(url) as engine:
                sentinel.answers[b"SENTINEL"] = names_master(promoted.port)

                replies = [engine.execute(0, *get_port), await async_engine.execute(0, *get_port)]

    assert replies == [[b"port", b"%d" % promoted.port]] * 2


@pytest.mark.quick
async def test_all_clients_of_a_process_follow_the_first_that_finds_a_new_master(
    new_server: Callable[..., Server],
    redis_server: Server,
    namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise a handler's client would not find the task that its worker has just claimed."""
    monkeypatch.setattr("coordq.engine.server_discovery.MASTER_VALID_S", 3600.0)
    promoted = new_server()
    with StubServer(sentinel=names_master(redis_server.port)) as sentinel:
        url = f"redis+sentinel://{host_of(sentinel)}/mymaster?ns={namespace}"
        async with coordq.connect_async(url) as late_async:
            await late_async.queues.list()
            with coordq.connect(url) as first, coordq.connect(url) as late:
                late.queues.list()
                sentinel.answers[b"SENTINEL"] = names_master(promoted.port)
                assert first.engine.locator is not None
                first.engine.locator.locate(0, refresh=True)
                task_id = first.tasks.enqueue("job").id

                assert late.tasks.get(task_id).name == "job"
                assert (await late_async.tasks.get(task_id)).name == "job"


@pytest.mark.quick
def test_a_master_that_wants_tls_may_have_sentinels_that_do_not() -> None:
    """They get none of its settings for TLS, and the master keeps them."""
    with StubServer(sentinel=names_master(1)) as sentinel:
        query = "sentinel_ssl=false&ssl_cert_reqs=none"
        address = parse(f"rediss+sentinel://{host_of(sentinel)}/mymaster?{query}")
        with closing(SentinelLocator(address)) as locator:
            assert locator.locate(0).kind == "ssl"
