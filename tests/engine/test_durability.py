"""`durability=replicas`, on a primary with two replicas."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import redis

from coordq import Client, Flow, connect, connect_async
from coordq.engine import async_pool, durability, durability_wait, keys, scripts
from coordq.engine._sync.durability_setting import read_status, turn_off
from coordq.engine.call import Call
from coordq.engine.deadline import NO_DEADLINE
from coordq.engine.durability import Mode
from coordq.engine.durability_wait import Confirmation
from coordq.engine.redis_url import parse
from coordq.engine.schema import read_info
from coordq.engine.wire import CommandEncoder
from coordq.errors import NotReplicated, RedisUnreachable
from coordq.interfaces.checks.durability_checks import check_durability
from coordq.interfaces.checks.inspection import Inspection
from coordq.interfaces.cli.global_options import GlobalOptions
from tests.clusters import Cluster
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewWorker
from tests.raising import raises_code
from tests.redis_users import add_user, denials
from tests.replicas import (
    REPLICATION_SETTINGS,
    Trio,
    cut,
    replica_count,
    resume_replication,
    wait_for_replication,
)
from tests.servers import HOST, Server
from tests.waiting import wait_until, wait_until_async
from tests.work.shard_client import ShardClient
from tests.work.worker.worker_process import started

PATIENT_S = 60
IMPATIENT_S = 1


@pytest.fixture(scope="module")
def trio(server_binary: Path) -> Iterator[Trio]:
    with Trio(server_binary) as servers:
        yield servers


@pytest.fixture
def own_trio(server_binary: Path) -> Iterator[Trio]:
    """Servers whose replicas a test may disconnect."""
    with Trio(server_binary) as servers:
        yield servers


@pytest.fixture
def client(trio: Trio, namespace: str) -> Iterator[Client]:
    with durable_client(trio, namespace) as connected:
        yield connected


def meta_key(namespace: str) -> str:
    return keys.meta(keys.root(namespace, 0))


def durable_client(trio: Trio, namespace: str) -> Client:
    """Its URL lacks the setting. Storing it directly saves the time that the command takes."""
    trio.master.ask("HSET", meta_key(namespace), "durability", "replicas")
    client = connect(trio.master.url, namespace=namespace, redis_timeout=PATIENT_S)
    client.stats()
    return client


@contextmanager
def frozen(*servers: Server) -> Iterator[None]:
    with ExitStack() as stack:
        for server in servers:
            server.pause()
            stack.callback(server.resume)
        yield


def unconfirmed(client: Client, call: Callable[[], object]) -> NotReplicated:
    """Returns the error of a call that must not return."""
    client.engine.redis_timeout_s = IMPATIENT_S
    with pytest.raises(NotReplicated) as caught:
        call()
    client.engine.redis_timeout_s = PATIENT_S
    return caught.value


def ready_on_primary(client: Client) -> int:
    with durability.skip_replica_wait():
        return sum(queue.ready for queue in client.stats().queues)


def count_calls(server: Server, command: str) -> int:
    stats = read_info(server.ask("INFO", "commandstats")).get(f"cmdstat_{command}", "calls=0")
    return int(stats.partition(",")[0].removeprefix("calls="))


def test_an_unconfirmed_enqueue_can_be_repeated(trio: Trio, client: Client) -> None:
    """One replica is not enough, and a caller that keeps trying stores no further tasks."""
    with frozen(trio.replica):
        error = unconfirmed(client, lambda: client.tasks.enqueue("job"))
        unconfirmed(client, lambda: client.tasks.enqueue("job"))

    client.tasks.enqueue("job", id=error.ids[0])

    assert "1 of 2 required replicas" in error.message
    assert ready_on_primary(client) == 1


def test_a_read_does_not_show_what_the_replicas_lack(trio: Trio, client: Client) -> None:
    """The reader could act on a write that a failover then loses."""
    with frozen(trio.replica):
        with durability.skip_replica_wait():
            task = client.tasks.enqueue("job")
        unconfirmed(client, task.describe)


def test_the_old_primary_of_a_planned_failover_acknowledges_nothing(
    own_trio: Trio, namespace: str
) -> None:
    """The replica that was not promoted still confirms."""
    with durable_client(own_trio, namespace) as client:
        kept = client.tasks.enqueue("job")
        own_trio.replica.ask("REPLICAOF", "NO", "ONE")

        unconfirmed(client, lambda: client.tasks.enqueue("job"))

    assert own_trio.replica.ask("EXISTS", keys.task(keys.root(namespace, 0), kept.id))


@pytest.mark.integration
def test_a_replica_that_no_call_has_seen_may_have_been_promoted(
    own_trio: Trio, namespace: str, new_server: Callable[..., Server]
) -> None:
    """An operator adds a machine and fails over to it, while the fleet is idle."""
    with durable_client(own_trio, namespace) as client:
        added = new_server(**own_trio.replica.settings)
        wait_until(lambda: added.ask("ROLE")[3] == b"connected")
        added.ask("REPLICAOF", "NO", "ONE")
        own_trio.master.ask("HINCRBY", meta_key(namespace), "sampled_at", -60_000)

        unconfirmed(client, lambda: client.tasks.enqueue("job"))


@pytest.mark.integration
def test_a_replica_that_joins_cannot_confirm_for_one_that_was_promoted(
    own_trio: Trio, namespace: str, new_server: Callable[..., Server]
) -> None:
    """The old primary has as many replicas as before, but its writes will be discarded."""
    joining = new_server(**REPLICATION_SETTINGS)
    with durable_client(own_trio, namespace) as client:
        own_trio.replica.ask("REPLICAOF", "NO", "ONE")
        wait_until(lambda: replica_count(own_trio.master) == 1)
        joining.ask("REPLICAOF", HOST, own_trio.master.port)
        wait_for_replication(own_trio.master, replicas=2)

        unconfirmed(client, lambda: client.tasks.enqueue("job"))


def one_task_flow() -> Flow:
    flow = Flow("one")
    flow.task("job")
    return flow


OPERATIONS: dict[str, Callable[[Client], object]] = {
    "batch": lambda client: client.tasks.enqueue_many([("job", {})] * 1200),
    "signal": lambda client: client.tasks.signal("go", 1),
    "flow": lambda client: client.flows.run(one_task_flow()),
    "message": lambda client: client.bus.publish("news", 1),
    "schedule": lambda client: client.schedules.add("nightly", "job", every=3600),
    "memory": lambda client: client.memory.add("a fact"),
    "topology": lambda client: client.topology.set("star", ["hub", "ann"]),
}


@pytest.mark.integration
@pytest.mark.parametrize("name", OPERATIONS)
def test_each_feature_waits(trio: Trio, client: Client, name: str) -> None:
    """None has code of its own for that."""
    with frozen(trio.replica, trio.second_replica):
        unconfirmed(client, lambda: OPERATIONS[name](client))
    OPERATIONS[name](client)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["batch", "flow"])
def test_no_work_is_accepted_when_the_replicas_have_just_gone(
    own_trio: Trio, namespace: str, name: str
) -> None:
    """The client cannot know it yet, and its caller may repeat the call without an id."""
    with durable_client(own_trio, namespace) as client:
        OPERATIONS[name](client)
        ready_before = ready_on_primary(client)
        cut(own_trio.master)

        unconfirmed(client, lambda: OPERATIONS[name](client))

        assert ready_on_primary(client) == ready_before


@pytest.mark.integration
async def test_concurrent_enqueues_share_a_wait_and_each_learns_its_id(
    trio: Trio, client: Client
) -> None:
    """The error of a batch is not the same for all its callers."""
    url = f"{trio.master.url}?ns={client.namespace}"
    async with connect_async(url, redis_timeout=PATIENT_S) as other:
        waits_before = count_calls(trio.master, "wait")
        await asyncio.gather(*(other.tasks.enqueue("job") for _ in range(300)))
        assert 0 < count_calls(trio.master, "wait") - waits_before < 30

        other.engine.redis_timeout_s = IMPATIENT_S
        with frozen(trio.replica):
            calls = [other.tasks.enqueue("job") for _ in range(5)]
            errors = await asyncio.gather(*calls, return_exceptions=True)

    assert len({error.ids[0] for error in errors if isinstance(error, NotReplicated)}) == 5


async def test_a_heartbeat_overtakes_calls_that_use_all_connections(
    trio: Trio, client: Client
) -> None:
    """Otherwise a busy worker would lose its leases in a stall."""
    async with connect_async(
        f"{trio.master.url}?ns={client.namespace}", redis_timeout=None
    ) as other:
        task = await other.tasks.enqueue("job")
        with frozen(trio.replica, trio.second_replica):
            reads = asyncio.gather(*(task.describe() for _ in range(async_pool.CALLS_MAX)))
            await wait_until_async(lambda: other.engine.durability.needs_replica_check(0))
            heartbeat = Call("tasks/heartbeat", 0, ("worker", 1000, "{}", "1"), list)
            await asyncio.wait_for(other.engine.run(heartbeat), PATIENT_S)
        await reads


@pytest.mark.integration
@pytest.mark.parametrize("is_full", [False, True])
async def test_concurrent_calls_wait_on_a_bounded_number_of_connections(
    own_trio: Trio, namespace: str, *, is_full: bool
) -> None:
    """If Redis refuses them connections, they share one, and still wait for the replicas."""
    durable_client(own_trio, namespace).close()
    replicas = own_trio.replica, own_trio.second_replica
    url = f"{own_trio.master.url}?ns={namespace}"
    async with connect_async(url, redis_timeout=PATIENT_S) as other:
        execute = other.engine.execute
        if is_full:
            await execute(0, "CONFIG", "SET", "maxclients", 1)
        await asyncio.gather(*(execute(0, "SADD", "numbers", number) for number in range(40)))

        assert [server.ask("SCARD", "numbers") for server in replicas] == [40, 40]
        clients = await execute(0, "CLIENT", "LIST")
        assert clients.count(b"name=coordq ") <= async_pool.DURABLE_CALLS_MAX + 1
        other.engine.redis_timeout_s = IMPATIENT_S
        with frozen(*replicas), pytest.raises(RedisUnreachable):
            await execute(0, "SADD", "numbers", "unconfirmed")


def test_racing_calls_are_all_on_both_replicas(trio: Trio, client: Client) -> None:
    """They also race for loading the scripts, as after a failover."""

    def is_replicated_on_return(_: int) -> bool:
        key = keys.task(keys.root(client.namespace, 0), client.tasks.enqueue("job").id)
        return all(server.ask("EXISTS", key) for server in (trio.replica, trio.second_replica))

    trio.master.ask("SCRIPT", "FLUSH")
    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(is_replicated_on_return, range(40)))


def test_a_setting_that_one_shard_has_off_is_shown_as_off(trio: Trio, namespace: str) -> None:
    """`coordq durability on` was interrupted, so calls do not wait."""
    with connect(f"{trio.master.url}?shards=2", namespace=namespace) as client:
        for shard, setting in enumerate(["off", "replicas"]):
            client.engine.run(Call("durability/set", shard, (setting,), int))

        assert read_status(client.engine).mode is Mode.OFF


def test_a_full_redis_still_confirms(trio: Trio, client: Client) -> None:
    """Workers must be able to drain it."""
    task = client.tasks.enqueue("job")
    trio.master.config(maxmemory="1")
    try:
        with raises_code("redis-full"):
            client.tasks.enqueue("job")
        assert task.describe().name == "job"
    finally:
        trio.master.config(maxmemory="0")


def test_a_running_process_restores_a_lost_setting(trio: Trio, client: Client) -> None:
    """An emptied Redis must not end the protection unnoticed."""
    trio.master.ask("FLUSHALL")
    client.tasks.enqueue("job")
    assert trio.replica.ask("HGET", meta_key(client.namespace), "durability") == b"replicas"


@pytest.mark.integration
def test_a_url_turns_it_on_for_processes_that_are_running(trio: Trio, namespace: str) -> None:
    """No process can leave it out."""
    with connect(trio.master.url, namespace=namespace) as earlier:
        earlier.tasks.enqueue("job")
        connect(f"{trio.master.url}?durability=replicas", namespace=namespace).close()

        with frozen(trio.replica, trio.second_replica):
            unconfirmed(earlier, lambda: earlier.tasks.enqueue("job"))


@pytest.mark.integration
def test_doctor_accepts_a_url_that_no_process_has_used_yet(trio: Trio, namespace: str) -> None:
    """The checklist runs it before the first deploy. It warns once an operator has said no."""
    url = f"{trio.master.url}?durability=replicas"
    with durability.skip_replica_wait(), connect(url, namespace=namespace) as client:
        wait_until(lambda: next(check_durability(Inspection(client))).grade == "info")
        turn_off(client.engine)
        [turned_off] = check_durability(Inspection(client))

    assert turned_off.grade == "warn"
    assert "coordq durability on" in turned_off.message


@pytest.mark.integration
def test_an_operator_can_look_and_turn_it_off_without_replicas(
    own_trio: Trio, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A restarted process does not undo that, but warns."""
    from starlette.testclient import TestClient

    from coordq.interfaces.dashboard import create_app

    url = f"{own_trio.master.url}?durability=replicas"
    shell = Shell(url, namespace)

    def findings() -> dict[str, Any]:
        checks = json.loads(shell("doctor", "--json").stdout)["checks"]
        return {check["check"]: check for check in checks}

    assert "restarts empty" in findings()["replicas"]["message"]
    with durable_client(own_trio, namespace) as client, ThreadPoolExecutor() as threads:
        own_trio.second_replica.kill9()
        assert "only one replica" in findings()["durability"]["message"]
        cut(own_trio.master)
        waiting = threads.submit(client.tasks.enqueue, "job")

        problems = [name for name, check in findings().items() if check["grade"] == "bad"]
        assert problems == ["durability"]
        with TestClient(create_app(client, authorize=lambda _: "ann")) as site:
            wait_until(lambda: "coordq durability off" in site.get("/").text)
        for command in ("top", "fleet status", "queue audit"):
            result = shell(*command.split())
            assert result.exit_code == 0
            assert "no replica keeps up" in result.stderr
        assert not waiting.done()

        assert shell.json("durability", "off") == {"durability": "off", "replicas": 0, "awaited": 0}
        waiting.result()

    with connect(url, namespace=namespace) as restarted:
        restarted.tasks.enqueue("job")
    assert "it was turned off" in caplog.text
    assert findings()["durability"]["grade"] == "warn"


@pytest.mark.long
def test_a_stall_costs_no_lease_and_work_goes_on_with_one_replica(
    trio: Trio, client: Client, new_worker: NewWorker, tmp_path: Path
) -> None:
    """The second task is claimed during the stall, which lasts longer than the lease.

    That claim arrives so late that the worker may give it back unstarted, and claim it again.
    """
    gate = tmp_path / "gate"
    new_worker(trio.master.url, beat_s=0.5, lease_s=4)
    handles = [client.tasks.enqueue("gated", {"path": str(gate)})]
    wait_until(lambda: started(gate))

    with frozen(trio.replica):
        handles.append(client.tasks.enqueue("gated", {"path": str(gate)}))
        wait_until(lambda: len(started(gate)) == 2)
        gate.touch()
        assert [handle.result(timeout=PATIENT_S) for handle in handles] == [1, 1]

    events = {(event.subject, event.kind) for event in client.events()}
    assert not {(handle.id, "lease-expired") for handle in handles} & events
    assert (handles[0].id, "released") not in events
    assert len(started(gate)) == 2


@pytest.mark.long
def test_a_worker_outlasts_a_time_without_replicas(
    own_trio: Trio, namespace: str, new_worker: NewWorker, tmp_path: Path
) -> None:
    """It says why it waits, and runs nothing twice."""
    gate = tmp_path / "gate"
    with durable_client(own_trio, namespace) as client:
        worker = new_worker(own_trio.master.url, beat_s=0.5, lease_s=4)
        handle = client.tasks.enqueue("gated", {"path": str(gate)})
        wait_until(lambda: started(gate))

        cut(own_trio.master)
        gate.touch()
        worker.wait_for("waiting for replicas")
        resume_replication(own_trio.master)
        worker.wait_for("Calls have resumed")

        assert handle.result(timeout=PATIENT_S) == 1
    assert len(started(gate)) == 1


@pytest.mark.parametrize(("chosen", "expected"), [(None, 10), (3, 3)])
def test_a_command_has_time_to_outlast_a_failed_replica(
    trio: Trio, client: Client, chosen: float | None, expected: float
) -> None:
    """The usual timeout of a command is shorter than the pause."""
    options = GlobalOptions(trio.master.url, client.namespace, redis_timeout=chosen)
    with options.connect() as connected:
        assert connected.engine.call_timeout_s == expected


@pytest.mark.integration
def test_restricted_users(trio: Trio, client: Client, namespace: str) -> None:
    """A reader cannot make the write that WAIT needs, so it compares offsets."""
    with connect(add_user(trio.master, "writer", namespace), namespace=namespace) as writer:
        task_id = writer.tasks.enqueue("job").id
    assert denials(trio.master, namespace) == []

    with connect(add_user(trio.master, "reader", namespace), namespace=namespace) as reader:
        assert reader.tasks.get(task_id).name == "job"
        with frozen(trio.replica):
            with durability.skip_replica_wait():
                client.tasks.cancel(task_id)
            unconfirmed(reader, lambda: reader.tasks.get(task_id))


@pytest.mark.parametrize("command", ["INFO", "WAIT"])
def test_a_user_without_a_needed_command_is_refused(
    trio: Trio, namespace: str, command: str
) -> None:
    """Neither the setting nor a task is stored."""
    url = add_user(trio.master, "writer", namespace)
    trio.master.ask("ACL", "SETUSER", f"{namespace}-writer", f"-{command}")

    with raises_code("durability-unsupported", match=command):
        connect(f"{url}?durability=replicas", namespace=namespace)
    assert trio.master.ask("HGET", meta_key(namespace), "durability") is None

    with durable_client(trio, namespace) as client, connect(url, namespace=namespace) as limited:
        with raises_code("durability-unsupported", match=command):
            limited.tasks.enqueue("job")
        assert ready_on_primary(client) == 0


def test_it_is_not_turned_on_without_a_replica(shell: Shell) -> None:
    """That would stop the whole fleet."""
    result = shell("durability", "on", "--redis-timeout", "1")

    assert result.exit_code == 4
    assert "has no replica" in " ".join(result.stderr.split())
    assert shell.json("durability")["durability"] == "auto"


@pytest.mark.long
def test_each_shard_of_a_cluster_waits_for_its_own_replicas(server_binary: Path) -> None:
    """A primary without replicas does not stop the others."""
    with (
        Cluster(server_binary, replicas=True, node_timeout_ms=600_000) as cluster,
        connect(f"{cluster.url}?shards=4&durability=replicas", redis_timeout=PATIENT_S) as client,
    ):
        primaries = [cluster.primary_of(cluster.hash_slot_of("main", shard)) for shard in range(4)]
        other = next(shard for shard in range(4) if primaries[shard] is not primaries[0])
        cut(primaries[other])

        assert client.engine.execute(0, "EXISTS", meta_key("main"))
        unconfirmed(client, lambda: client.engine.execute(other, "GET", keys.root("main", other)))


@pytest.mark.parametrize(
    "url",
    [
        "redis://host?durability=replica",
        "embedded://?durability=replicas",
        "fake://?durability=replicas",
    ],
)
def test_invalid_urls(url: str) -> None:
    """A typo must not pass for protection."""
    with raises_code("invalid-url", match="durability"):
        parse(url)


def test_the_scripts_that_never_wait_exist() -> None:
    """After a rename, a heartbeat would wait without anybody noticing."""
    listed = {name for name in durability.NEVER_WAIT if "/" in name}
    assert listed <= set(scripts.names())


@pytest.mark.parametrize(
    ("calls", "nonces"),
    [
        ([("a", NotReplicated), ("a", None), ("a", None)], "001"),
        ([("a", NotReplicated), ("a", RedisUnreachable), ("a", None)], "000"),
        ([("a", RedisUnreachable), ("a", None)], "01"),
        ([("a", NotReplicated), ("b", None), ("a", None)], "012"),
    ],
)
def test_only_the_repeat_of_an_unconfirmed_call_has_its_nonce(
    calls: list[tuple[str, type[RedisUnreachable] | None]], nonces: str
) -> None:
    """It then has one effect, even after a failover. Any other call has an effect of its own."""
    unconfirmed_calls, numbers, used = durability.UnconfirmedCalls(), count(), ""
    for content, error in calls:
        with (
            suppress(RedisUnreachable),
            unconfirmed_calls.nonce("task", content, lambda: str(next(numbers))) as nonce,
        ):
            used += nonce
            if error:
                raise error("no")

    assert used == nonces


def test_an_unconfirmed_call_names_its_first_id_and_counts_the_others() -> None:
    """The facts have all of them."""
    error = durability.with_ids(NotReplicated("No.", ids=[]), ["a", "b", "c"])

    assert "The call's id is a and 2 more." in str(error)


def new_confirmation() -> Confirmation:
    """The wait of a call, to which a test gives the replies of Redis."""
    address = parse("redis://h?durability=replicas")
    state = durability.Durability(address, CommandEncoder(address.namespace), lambda _: None)
    return Confirmation(state, 0, NO_DEADLINE, "GET")


def round_of(
    *, confirmed: str, replid: str = "first", may_write: bool = True, wait: object = 2
) -> list[Any]:
    """The replies of a round that requires the replicas a and b. `confirmed` has their letters."""
    lines = [f"master_replid:{replid}"]
    for number, name in enumerate("abc"):
        offset = 100 if name in confirmed else 99
        lines.append(f"slave{number}:{name},state=online,offset={offset},lag=0")
    prepared = [
        b"replicas",
        b"wait" if may_write else b"read-only",
        replid.encode(),
        [b"a,", b"b,"],
        100,
    ]
    return [prepared, wait, "\r\n".join(lines).encode()]


def test_a_replica_that_catches_up_during_a_wait_replaces_no_other() -> None:
    """WAIT counts it, although the required replica b may have been promoted."""
    assert not new_confirmation().is_complete(round_of(confirmed="ac"))


@pytest.mark.parametrize(
    "replies",
    [
        round_of(confirmed="ab", replid="second"),
        round_of(confirmed="", wait=redis.ResponseError("cannot be used with replica instances")),
    ],
    ids=["other data", "demoted"],
)
def test_a_server_that_has_changed_during_a_wait_confirms_nothing(replies: list[Any]) -> None:
    """Its offsets say nothing about the write, so the call is repeated."""
    confirmation = new_confirmation()
    assert not confirmation.is_complete(round_of(confirmed=""))

    with pytest.raises(ConnectionError):
        confirmation.is_complete(replies)


def test_a_reader_does_not_rely_on_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a write it returns at once. Nor can a reader record that a replica is gone."""
    monkeypatch.setattr(durability_wait, "READER_GRACE_S", 3600.0)
    reader, writer = new_confirmation(), new_confirmation()

    assert not reader.is_complete(round_of(confirmed="a", may_write=False))
    assert (len(reader.next_round()), reader.pause_s) == (2, durability_wait.READER_PAUSE_S)

    monkeypatch.setattr(durability_wait, "READER_GRACE_S", -1.0)
    assert reader.is_complete(round_of(confirmed="a", may_write=False))
    assert not writer.is_complete(round_of(confirmed="a"))


@pytest.mark.parametrize(
    ("replies", "reason"),
    [
        ([[b"off", b"alone"], 0], "durability was turned off"),
        (round_of(confirmed="ab"), "confirm them again"),
    ],
)
def test_a_long_stall_is_logged_once_and_so_is_its_end(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    replies: list[Any],
    reason: str,
) -> None:
    """The warning must not stay the last line of the log."""
    monkeypatch.setattr(durability_wait, "LOG_AFTER_S", -1.0)
    caplog.set_level(logging.INFO, "coordq")
    confirmation = new_confirmation()
    for _ in range(4):
        assert not confirmation.is_complete(round_of(confirmed=""))
        confirmation.next_round()

    assert confirmation.is_complete(replies)

    warning, end = caplog.messages
    assert warning.startswith("Calls are waiting for replicas")
    assert end.endswith(reason)


def test_a_url_does_not_undo_that_an_operator_has_turned_it_off(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """It warns. A process that only watches the fleet does not even try."""
    with durability.skip_replica_wait(), connect(f"{url}&durability=replicas") as watcher:
        assert watcher.engine.durability.stored is None
        turn_off(watcher.engine)

    with connect(f"{url}&durability=replicas") as client:
        client.tasks.enqueue("job")
        assert client.engine.run(client.engine.durability.prepare_wait(0)).mode is Mode.OFF
    assert "but it was turned off" in caplog.text


def test_no_task_is_stored_while_no_replica_is_connected(url: str) -> None:
    """The call could only end unconfirmed, and each repeat would store another."""
    with durability.skip_replica_wait(), connect(url, redis_timeout=0) as client:
        shard = ShardClient(client.engine)
        shard.execute("HSET", shard.key("meta"), "durability", "replicas")

        with raises_code("read-only", match="no replica is connected"):
            shard.enqueue()


@pytest.mark.parametrize(("missing_for_ms", "required"), [(None, [b"gone"]), (60_000, [])])
def test_a_missing_replica_is_required_until_its_grace_is_over(
    url: str, missing_for_ms: int | None, required: list[bytes]
) -> None:
    """It may just have been promoted. After that, work has to go on without it."""
    prepare = Call(
        "durability/prepare_wait", 0, (1, 0, 1, "", ""), durability.WaitPlan.read, raw=True
    )
    with durability.skip_replica_wait(), connect(url) as client:
        shard = ShardClient(client.engine)
        shard.run(prepare)
        since = shard.now_ms() - missing_for_ms if missing_for_ms else 0
        shard.execute("HSET", shard.key("meta"), "required", f"gone@{since}")

        assert shard.run(prepare).required == required


def test_an_error_of_the_script_ends_the_wait() -> None:
    """Only a script that Redis has forgotten is sent again."""
    with pytest.raises(redis.ResponseError, match="READONLY"):
        new_confirmation().is_complete([redis.ResponseError("READONLY a replica now"), 0])


@pytest.mark.integration
def test_a_setting_that_all_shards_have_on_is_shown_as_on(url: str) -> None:
    """Looking at it does not wait for replicas."""
    with durability.skip_replica_wait(), connect(url) as client:
        client.engine.run(Call("durability/set", 0, ("replicas",), int))

        assert read_status(client.engine).mode is Mode.REPLICAS
