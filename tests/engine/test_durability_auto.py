"""The default durability mode, `auto`: calls wait for the replicas that there are."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from coordq import Client, connect, connect_async
from coordq.engine import async_pool, durability_distance, durability_wait, keys
from coordq.engine._sync.durability_setting import read_status
from coordq.engine.call import Call
from coordq.engine.durability import DurabilityStatus, Mode, WaitPlan, skip_replica_wait
from coordq.errors import NotReplicated, RedisUnreachable
from coordq.work.tasks.calls.enqueue import enqueue
from tests.clusters import Cluster
from tests.engine.test_durability import (
    IMPATIENT_S,
    PATIENT_S,
    count_calls,
    frozen,
    meta_key,
    ready_on_primary,
    unconfirmed,
)
from tests.fixtures.commands import Shell
from tests.redis_users import add_user, denials
from tests.replicas import Pair, Sentinel, Trio, cut, resume_replication, wait_for_replication
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async
from tests.work.shard_client import task_request

META = meta_key("main")
NEVER_MS = 3_600_000


@pytest.fixture(scope="module")
def trio(server_binary: Path) -> Iterator[Trio]:
    with Trio(server_binary) as servers:
        yield servers


@pytest.fixture
def own_trio(server_binary: Path) -> Iterator[Trio]:
    with Trio(server_binary) as servers:
        yield servers


@pytest.fixture
def pair(server_binary: Path) -> Iterator[Pair]:
    with Pair(server_binary, repl_diskless_sync="no") as servers:
        wait_for_replication(servers.master)
        yield servers


def waiting_client(url: str, namespace: str = "main") -> Client:
    """Returns a client whose first call has found the replicas."""
    client = connect(url, namespace=namespace, redis_timeout=PATIENT_S)
    client.tasks.enqueue("job")
    return client


def plan_of(client: Client, *, near: bytes = b"", far: bytes = b"") -> WaitPlan:
    with skip_replica_wait():
        call = Call("durability/prepare_wait", 0, (0, 0, 1, near, far), WaitPlan.read, raw=True)
        return client.engine.run(call)


def backdate(primary: Server, by_ms: int, meta: str = META) -> None:
    """Pretends that all required replicas were first missed `by_ms` ago."""
    since = b"@%d" % (int(primary.ask("TIME")[0]) * 1000 - by_ms)
    primary.ask(
        "HSET", meta, "required", re.sub(rb"@\d+", since, primary.ask("HGET", meta, "required"))
    )


def near_replicas(primary: Server) -> int:
    return int(primary.ask("HGET", META, "ratings").count(b"@0"))


def has_task(server: Server, task_id: str, namespace: str = "main") -> bool:
    return bool(server.ask("EXISTS", keys.task(keys.root(namespace, 0), task_id)))


def test_by_default_a_call_returns_when_all_replicas_have_it(trio: Trio, namespace: str) -> None:
    """That holds for a client's first call too, which does not know of any replica yet."""
    url = trio.master.url
    with connect(url, namespace=namespace) as client, ThreadPoolExecutor(1) as threads:
        with frozen(trio.replica, trio.second_replica):
            waits_before = count_calls(trio.master, "wait")
            call = threads.submit(client.tasks.enqueue, "job")
            wait_until(lambda: count_calls(trio.master, "wait") > waits_before + 1 or call.done())
            assert not call.done()

        assert has_task(trio.replica, call.result().id, namespace)
        assert has_task(trio.second_replica, call.result().id, namespace)


def test_without_a_replica_nothing_waits_and_nothing_is_stored(
    new_server: Callable[..., Server],
) -> None:
    server = new_server()
    with waiting_client(server.url) as client:
        assert plan_of(client).status == "alone"

    assert count_calls(server, "wait") == 0
    assert sorted(server.ask("HKEYS", META)) == [b"schema", b"shards"]


def test_only_a_missing_replica_counts_as_a_stall(pair: Pair) -> None:
    """Leases and messages get more time after a stall, so an absent replica must not be one."""
    with waiting_client(pair.master.url) as client:
        assert not pair.master.ask("HEXISTS", META, "stalled_at")

        cut(pair.master)
        assert plan_of(client).status == "wait"
        assert pair.master.ask("HDEL", META, "stalled_at")

        backdate(pair.master, 6000)
        client.tasks.enqueue("job")
        assert not pair.master.ask("HEXISTS", META, "stalled_at")


@pytest.mark.long
def test_no_timeout_is_too_short_for_the_pause_after_a_replica_dies(
    pair: Pair, caplog: pytest.LogCaptureFixture
) -> None:
    """Commands have a timeout that is shorter than the pause."""
    with waiting_client(pair.master.url) as client:
        pair.replica.kill9()
        client.engine.redis_timeout_s = IMPATIENT_S

        client.tasks.enqueue("job")

    assert "continue without a replica" in caplog.text


@pytest.mark.integration
def test_calls_wait_again_when_a_replica_is_back(pair: Pair) -> None:
    with waiting_client(pair.master.url) as client:
        cut(pair.master)
        backdate(pair.master, 6000)
        client.tasks.enqueue("job")
        assert not client.engine.durability.is_waiting(0)

        resume_replication(pair.master)

        wait_until(lambda: client.stats() and client.engine.durability.is_waiting(0))


def test_a_primary_that_loses_all_its_replicas_at_once_confirms_nothing(own_trio: Trio) -> None:
    """It is probably cut off. A caller that keeps trying stores no further tasks."""
    with waiting_client(own_trio.master.url) as client:
        cut(own_trio.master)
        backdate(own_trio.master, 6000)

        error = unconfirmed(client, lambda: client.tasks.enqueue("job"))
        unconfirmed(client, lambda: client.tasks.enqueue("job"))
        assert "0 of 2 required replicas" in error.message
        assert ready_on_primary(client) == 2
        assert read_status(client.engine).is_paused

        backdate(own_trio.master, 61_000)
        client.tasks.enqueue("job")


def test_a_promoted_replica_is_still_required_by_the_old_primary(own_trio: Trio) -> None:
    """In a planned failover, the other replica keeps confirming writes that will be discarded."""
    with waiting_client(own_trio.master.url) as client:
        own_trio.replica.ask("REPLICAOF", "NO", "ONE")
        wait_until(lambda: read_status(client.engine).replicas == 1)

        assert len(plan_of(client).required) == 2


def test_a_replica_that_has_lagged_is_ignored_for_a_while(pair: Pair) -> None:
    """Otherwise calls would pause each time that it falls behind."""
    with waiting_client(pair.master.url) as client:
        (replica,) = plan_of(client).required
        plan_of(client, near=replica)
        with frozen(pair.replica):
            wait_until(lambda: plan_of(client) and read_status(client.engine).replicas == 0)
            backdate(pair.master, 6000)
            assert plan_of(client).status == "lost"
        wait_until(lambda: read_status(client.engine).replicas == 1)
        assert plan_of(client).status == "lost"

        expired = re.sub(rb"@\d+", b"@1", pair.master.ask("HGET", META, "ratings"))
        pair.master.ask("HSET", META, "ratings", expired)
        wait_until(lambda: plan_of(client).status == "wait")
        assert plan_of(client, far=replica).required == [replica]  # The same load may continue.


def test_replicas_that_never_confirm_quickly_are_ignored(
    trio: Trio, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`coordq durability on` waits for them anyway."""
    monkeypatch.setattr(durability_wait, "NEAR_US", -1)
    monkeypatch.setattr(durability_distance, "SLOW_EVERY_S", 0)
    with waiting_client(trio.master.url, namespace) as client:
        wait_until(lambda: client.stats() and not client.engine.durability.is_waiting(0))
        wait_until(lambda: read_status(client.engine) == DurabilityStatus(Mode.AUTO, 2, awaited=0))

        trio.master.ask("HSET", meta_key(namespace), "durability", "replicas")
        wait_until(lambda: len(plan_of(client).required) == 2)


def test_a_near_replica_stays_near(
    trio: Trio, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a busy primary would end the waiting."""
    monkeypatch.setattr(durability_wait, "NEAR_US", NEVER_MS * 1000)
    with waiting_client(trio.master.url, namespace) as client:
        wait_until(lambda: client.stats() and not plan_of(client).unrated)
        replicas = sorted(plan_of(client).required)

        assert len(replicas) == 2
        assert sorted(plan_of(client, far=b" ".join(replicas)).required) == replicas


@pytest.mark.parametrize("event", ["restart", "failover"])
def test_a_shard_with_near_replicas_is_slow_to_take_a_newcomer_for_far(
    pair: Pair, event: str
) -> None:
    """The servers are busiest after such an event, and the next failover must lose nothing."""
    with connect(pair.master.url) as client:
        (replica,) = plan_of(client).required
        plan_of(client, near=replica)
        if event == "restart":
            pair.replica.kill9()
            wait_until(lambda: plan_of(client) and not near_replicas(pair.master))
    primary, newcomer = pair.master, pair.replica
    if event == "failover":
        wait_for_replication(primary)
        promote(pair)
        primary, newcomer = newcomer, primary
        newcomer.settings["replicaof"] = f"127.0.0.1 {primary.port}"
    newcomer.start()
    wait_for_replication(primary)

    with connect(primary.url) as client:
        (replica,) = wait_until(lambda: plan_of(client).unrated)
        assert plan_of(client, far=replica).required == [replica]

        primary.ask("HINCRBY", META, "all_near_until", -600_000)
        assert plan_of(client, far=replica).status == "lost"


def test_a_far_replica_is_ignored_again_after_a_failover(trio: Trio, namespace: str) -> None:
    with connect(trio.master.url, namespace=namespace) as client:
        near, far = plan_of(client).unrated
        plan_of(client, near=near, far=far)
        trio.master.ask("HSET", meta_key(namespace), "replication_id", "another")

        assert plan_of(client, far=far).required == [near]


def test_a_far_replica_is_ignored_again_after_a_near_one_has_lagged(own_trio: Trio) -> None:
    with connect(own_trio.master.url) as client:
        near, far = plan_of(client).unrated
        plan_of(client, near=near, far=far)
        replicas = own_trio.replica, own_trio.second_replica
        (near_server,) = [one for one in replicas if b"port=%d," % one.port in near]
        with frozen(near_server):
            wait_until(lambda: plan_of(client) and read_status(client.engine).replicas == 1)
            backdate(own_trio.master, 6000)
            assert plan_of(client).status == "lost"
        own_trio.master.ask("HSET", META, "ratings", far + b"@1")

        assert far not in plan_of(client, far=far).required


def test_a_far_replica_does_not_end_the_wait_for_a_near_one(trio: Trio, namespace: str) -> None:
    with connect(trio.master.url, namespace=namespace) as client:
        near, far = plan_of(client).unrated

        plan = plan_of(client, near=near, far=far)

    assert (plan.status, plan.required, plan.unrated) == ("wait", [near], [])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("role", "rule"), [("writer", "-wait"), ("writer", "-info"), ("reader", "on")]
)
def test_a_user_who_cannot_wait_works_without_being_denied_anything(
    trio: Trio, namespace: str, role: str, rule: str
) -> None:
    with waiting_client(trio.master.url, namespace) as admin:
        task_id = admin.tasks.enqueue("job").id
    url = add_user(trio.master, role, namespace)
    trio.master.ask("ACL", "SETUSER", f"{namespace}-{role}", rule)

    with connect(url, namespace=namespace) as client:
        trio.master.ask("ACL", "LOG", "RESET")  # Connecting tries INFO.
        with frozen(trio.replica, trio.second_replica):
            assert client.tasks.get(task_id).name == "job"
        assert not client.engine.durability.is_waiting(0)
        assert read_status(client.engine).can_wait == (rule != "-wait")

    assert denials(trio.master, namespace) == []


@pytest.mark.integration
def test_a_server_without_wait_is_used_and_doctor_says_so(server_binary: Path) -> None:
    with Pair(server_binary, rename_command='WAIT ""') as pair:
        shell = Shell(pair.master.url, "main")
        wait_until(lambda: shell.json("durability")["replicas"])

        assert shell("enqueue", "job").exit_code == 0
        assert "does not allow WAIT" in " ".join(shell("doctor").stdout.split())


def test_a_replica_can_be_read(pair: Pair) -> None:
    """Its copy of the primary's list of replicas does not apply to it."""
    with waiting_client(pair.master.url) as writer, connect(pair.replica.url) as reader:
        assert reader.tasks.get(writer.tasks.enqueue("job").id).name == "job"


def test_a_call_is_not_confirmed_by_a_primary_that_stops_accepting_writes(own_trio: Trio) -> None:
    """`min-replicas-to-write` does that to a primary that is cut off."""
    with waiting_client(own_trio.master.url) as client, ThreadPoolExecutor(1) as threads:
        cut(own_trio.master)
        client.engine.redis_timeout_s = 3
        call = threads.submit(client.tasks.enqueue, "job")
        wait_until(lambda: own_trio.master.ask("HEXISTS", META, "stalled_at"))

        own_trio.master.config(min_replicas_to_write="1")

        assert isinstance(call.exception(), RedisUnreachable)


@pytest.mark.integration
async def test_first_calls_do_not_wait_on_the_shared_connection(own_trio: Trio) -> None:
    """They learn of the replicas only from their replies, and would hold up all other calls."""
    primary = own_trio.master
    waiting_client(primary.url).close()
    cut(primary)
    async with connect_async(primary.url, redis_timeout=None) as client:
        execute = client.engine.execute
        calls = asyncio.gather(*(execute(0, "SADD", "numbers", number) for number in range(100)))
        await wait_until_async(lambda: primary.ask("CLIENT", "LIST").count(b"flags=b") > 1)

        with skip_replica_wait():
            clients = await asyncio.wait_for(execute(0, "CLIENT", "LIST"), PATIENT_S)
        assert not calls.done()
        assert clients.count(b"name=coordq ") <= async_pool.DURABLE_CALLS_MAX + 1

        primary.ask("HSET", META, "durability", "off")
        await calls


@pytest.mark.parametrize("before", ["off", "replicas"])
def test_a_command_returns_to_the_default(pair: Pair, before: str) -> None:
    """A running process does not restore its old setting."""
    pair.master.ask("HSET", META, "durability", before)
    shell = Shell(pair.master.url, "main")
    with waiting_client(pair.master.url) as client:
        assert shell.json("durability", "auto")["durability"] == "auto"

        wait_until(lambda: client.stats() and client.engine.durability.mode is Mode.AUTO)
        assert client.engine.durability.is_waiting(0)
    wait_until(
        lambda: shell.json("durability") == {"durability": "auto", "replicas": 1, "awaited": 1}
    )


def test_nothing_waits_while_durability_is_off(trio: Trio, namespace: str) -> None:
    Shell(trio.master.url, namespace).json("durability", "off")
    waits_before = count_calls(trio.master, "wait")

    waiting_client(trio.master.url, namespace).close()

    assert count_calls(trio.master, "wait") == waits_before


# -- Reports of lost data --------------------------------------------------------------------------


def promote(pair: Pair) -> None:
    """Replaces the primary. The replica must look older than the last mark, or it has restarted."""
    last_mark_ms = int(pair.replica.ask("ZRANGE", f"{keys.root('main', 0)}marks", -1, -1)[0])
    later_ms = last_mark_ms + 60_000
    pair.master.kill9()
    pair.replica.ask("REPLICAOF", "NO", "ONE")
    pair.replica.ask("ZADD", f"{keys.root('main', 0)}marks", later_ms, later_ms)


@pytest.mark.parametrize("is_checked_first", [True, False])
def test_a_failover_that_lost_nothing_raises_no_alarm(
    pair: Pair, *, is_checked_first: bool
) -> None:
    """Another call may reach the new primary before the check does."""
    waiting_client(pair.master.url).close()
    promote(pair)

    with connect(pair.replica.url) as client:
        if not is_checked_first:
            client.engine.execute(0, "EXISTS", META)
        assert client.fleet.data_losses() == []


def test_the_first_call_after_a_replica_has_found_the_new_primary_waits(pair: Pair) -> None:
    """A second failover can follow within a second."""
    waiting_client(pair.master.url).close()
    promote(pair)

    with waiting_client(pair.replica.url) as client:
        assert not client.engine.durability.is_waiting(0)
        pair.master.settings["replicaof"] = f"127.0.0.1 {pair.replica.port}"
        pair.master.start()
        wait_for_replication(pair.replica)

        client.tasks.enqueue("job")

        assert client.engine.durability.is_waiting(0)


def test_a_failover_is_a_possible_loss_if_calls_could_not_wait(pair: Pair) -> None:
    url = add_user(pair.master, "writer", "main")
    pair.master.ask("ACL", "SETUSER", "main-writer", "-wait")
    waiting_client(pair.master.url).close()
    waiting_client(url).close()
    wait_for_replication(pair.master)
    promote(pair)

    with connect(pair.replica.url) as client:
        assert [loss.certain for loss in client.fleet.data_losses()] == [False]


def test_a_client_that_gave_up_on_a_replica_notices_its_promotion(pair: Pair) -> None:
    """The replica itself has only seen calls that waited for it."""
    with waiting_client(pair.master.url) as old:
        cut(pair.master)
        backdate(pair.master, 6000)
        pair.master.ask("ZADD", f"{keys.root('main', 0)}marks", 2**42, 2**42)
        old.tasks.enqueue("job")
    pair.replica.ask("REPLICAOF", "NO", "ONE")

    detector = old.engine.loss_detector
    with connect(pair.replica.url) as new:
        new.engine.run(detector.check(0, durable=False))

    assert [loss.certain for loss in detector.losses(0)] == [True]


# -- Sentinel and Cluster --------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize("others", ["are unreachable", "name the replica"])
async def test_a_primary_continues_alone_only_while_most_sentinels_name_it(
    pair: Pair, others: str
) -> None:
    """The first Sentinel is on the primary's side of a partition."""
    with ExitStack() as stack:
        sentinels = [
            stack.enter_context(Sentinel(pair.master, down_after_ms=NEVER_MS)) for _ in range(3)
        ]
        url = f"redis+sentinel://{','.join(one.address for one in sentinels)}/{Sentinel.name}"
        client = stack.enter_context(waiting_client(url))
        cut(pair.master)
        backdate(pair.master, 6000)
        sentinels[1].kill9()
        client.tasks.enqueue("job")  # Two of three are enough.

        if others == "are unreachable":
            sentinels[2].kill9()
        else:
            sentinels[2].ask("SENTINEL", "REMOVE", Sentinel.name)
            address = pair.replica.address.split(":")
            sentinels[2].ask("SENTINEL", "MONITOR", Sentinel.name, *address, 3)
        client.engine.redis_timeout_s = IMPATIENT_S

        def is_refused() -> bool:
            try:
                client.stats()
            except RedisUnreachable as error:
                return "no majority of the Sentinels" in error.message
            return False

        wait_until(is_refused)
        assert pair.master.ask("HEXISTS", META, "stalled_at")
        async with connect_async(url, redis_timeout=PATIENT_S) as other:
            other.engine.redis_timeout_s = IMPATIENT_S
            with pytest.raises(NotReplicated):
                await other.tasks.enqueue("job")

            sentinels[1].start()
            other.engine.redis_timeout_s = PATIENT_S
            await other.tasks.enqueue("job")


@pytest.mark.long
@pytest.mark.parametrize("failover", ["crash", "planned"])
def test_a_failover_in_a_cluster_loses_nothing(server_binary: Path, failover: str) -> None:
    with (
        Cluster(server_binary, replicas=True, node_timeout_ms=2000) as cluster,
        connect(cluster.url, redis_timeout=PATIENT_S) as client,
        ThreadPoolExecutor(1) as threads,
    ):
        hash_slot = cluster.hash_slot_of("main")
        old = cluster.primary_of(hash_slot)
        replica = next(one for one in cluster.replicas if one.ask("ROLE")[2] == old.port)
        wait_for_replication(old, key=keys.root("main", 0))
        ids: list[str] = []

        def enqueue_until_promoted() -> None:
            while replica.ask("ROLE")[0] != b"master":
                ids.append(client.tasks.enqueue("job").id)
            ids.append(client.tasks.enqueue("job").id)

        producer = threads.submit(enqueue_until_promoted)
        wait_until(lambda: len(ids) > 20)
        if failover == "crash":
            cut(old)
            wait_until(lambda: old.ask("HEXISTS", META, "stalled_at"))
            old.kill9()
        else:
            replica.ask("CLUSTER", "FAILOVER")
        producer.result()

        assert all(has_task(replica, task_id) for task_id in ids)
        assert not any(loss.certain for loss in client.fleet.data_losses())


def test_a_former_primary_does_not_confirm_a_repeated_enqueue(pair: Pair) -> None:
    """It still has the task, but will lose it when it copies its successor. Reads still work."""
    with connect(pair.master.url, redis_timeout=IMPATIENT_S) as client:
        call = enqueue(task_request())
        stored = client.engine.run(call)
        pair.master.ask("REPLICAOF", "127.0.0.1", "1")
        pair.master.config(replica_serve_stale_data="yes")

        with pytest.raises(RedisUnreachable, match="replica"):
            client.engine.run(call)
        assert client.tasks.get(stored.id).state == "ready"
