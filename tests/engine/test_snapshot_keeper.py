"""Snapshots of a Redis that has neither an append-only file nor a replica."""

from __future__ import annotations

import asyncio
import resource
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq.engine import keys
from coordq.engine.schema import read_info
from coordq.testing import InProcessWorker
from coordq.work.process.snapshot_keeper import STOP_WRITES, note_lifted, take_turn
from tests.clusters import Cluster
from tests.fixtures.processes import NewSupervisor
from tests.redis_users import add_user, denials
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

NewServer = Callable[..., Server]
STOCK = {"save": "3600 1"}
agent = coordq.Agent("app")
requests: set[str] = set()


@agent.task
async def obey(ctx: coordq.Context) -> None:
    """Stays running, and writes only when the test asks."""
    while True:
        for request in list(requests):
            if request == "step":
                await ctx.step("step", int)
            if request == "checkpoint":
                await ctx.checkpoint({})
            requests.remove(request)
        await asyncio.sleep(0.02)


@agent.on("news")
async def listen(message: coordq.Message) -> None:
    pass


def info_of(server: Server) -> dict[str, str]:
    return read_info(server.ask("INFO", "all"))


def stop_writes(server: Server) -> bytes:
    return bytes(server.ask("CONFIG", "GET", STOP_WRITES)[1])


@contextmanager
def worker_on(url: str, namespace: str = "main") -> Iterator[coordq.Client]:
    with (
        coordq.connect(url, namespace=namespace) as client,
        InProcessWorker(client, agent, drain_timeout=0),
    ):
        yield client


def wait_for_checks(server: Server, count: int, namespace: str = "main") -> None:
    """Waits until the fleet has looked at the server `count` more times."""
    marks = keys.root(namespace, 0) + "marks"
    wanted = server.ask("ZCARD", marks) + count
    wait_until(lambda: server.ask("ZCARD", marks) >= wanted, what="more marks")


def is_saved(server: Server, task_id: str) -> bool:
    """Needs `rdbcompression no`."""
    snapshot = server.folder / "dump.rdb"
    return snapshot.is_file() and task_id.encode() in snapshot.read_bytes()


@pytest.mark.quick
def test_a_crash_of_a_stock_redis_keeps_the_tasks(
    new_server: NewServer, caplog: pytest.LogCaptureFixture
) -> None:
    server = new_server(**STOCK, rdbcompression="no")
    with worker_on(server.url) as client:
        for _ in range(2):
            task_id = client.tasks.enqueue("remind", delay="1d").id
            wait_until(partial(is_saved, server, task_id), what="a snapshot")
        wait_until(lambda: stop_writes(server) == b"yes", what="the setting")
    server.kill9()

    with coordq.connect(server.start().url) as client:
        assert len(client.tasks.list(state="scheduled")) == 2
    [line] = [line for line in caplog.messages if "snapshot" in line]
    assert "appendonly yes" in line


@pytest.mark.long
@pytest.mark.parametrize("protection", ["append-only file", "replica", "no save rules"])
def test_other_servers_are_left_alone(
    new_server: NewServer, protection: str, caplog: pytest.LogCaptureFixture
) -> None:
    has_file = protection == "append-only file"
    settings = {} if protection == "no save rules" else STOCK
    server = new_server(**settings, appendonly="yes" if has_file else "no")
    if protection == "replica":
        server.config(repl_diskless_sync_delay="0")
        replica = new_server(replicaof=server.address.replace(":", " "))
        wait_until(lambda: info_of(replica)["master_link_status"] == "up")

    with worker_on(server.url) as client:
        client.tasks.enqueue("remind", delay="1d")
        wait_for_checks(server, 4)

    assert not info_of(server).keys() & {"cmdstat_bgsave", "cmdstat_save"}
    assert not [line for line in caplog.messages if "append-only" in line]


@pytest.mark.long
def test_a_user_of_coordq_acl_is_warned_and_denied_nothing(
    new_server: NewServer, namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    server = new_server(**STOCK)
    with worker_on(add_user(server, "writer", namespace), namespace):
        wait_until(lambda: "may not run BGSAVE" in caplog.text, what="the warning")

    assert denials(server, namespace) == []


# -- Failing snapshots -----------------------------------------------------------------------------


@contextmanager
def unwritable_file(server: Server) -> Iterator[None]:
    """Permissions would not stop a server that runs as root."""
    in_the_way = server.folder / "dump.rdb"
    in_the_way.mkdir()
    yield
    in_the_way.rmdir()


@contextmanager
def full_disk(server: Server) -> Iterator[None]:
    if sys.platform != "linux":
        pytest.skip("needs prlimit")
    resource.prlimit(server.pid, resource.RLIMIT_FSIZE, (100, resource.RLIM_INFINITY))
    yield
    unlimited = (resource.RLIM_INFINITY, resource.RLIM_INFINITY)
    resource.prlimit(server.pid, resource.RLIMIT_FSIZE, unlimited)


@pytest.mark.long
@pytest.mark.parametrize("fault", [unwritable_file, full_disk])
def test_a_failed_snapshot_rejects_no_write(
    new_server: NewServer, fault: Callable[[Server], Any], caplog: pytest.LogCaptureFixture
) -> None:
    """Even after the fleet has stopped. The next worker restores the setting when it is safe."""
    server = new_server(**STOCK)

    def write_as_another_application() -> bool:
        server.ask("SET", "other", "1")
        return "cannot write a snapshot" in caplog.text

    with fault(server):
        with worker_on(server.url):
            wait_until(write_as_another_application, what="the error")
        write_as_another_application()
        assert info_of(server)["rdb_last_bgsave_status"] == "err"
        assert "errorstat_MISCONF" not in info_of(server)

    server.ask("HSET", keys.root("main", 0) + "marks:snapshots", "asked_ms", 1)  # ends the pause
    with worker_on(server.url):
        wait_until(lambda: stop_writes(server) == b"yes", what="the setting")
    assert info_of(server)["rdb_last_bgsave_status"] == "ok"


@pytest.mark.long
def test_the_setting_is_restored_after_the_death_of_a_worker(new_server: NewServer) -> None:
    """Even if the server has an append-only file by then."""
    server = new_server(**STOCK, appendonly="yes", stop_writes_on_bgsave_error="no")
    with coordq.connect(server.url) as client:
        client.engine.run(note_lifted(0, info_of(server)["run_id"]))

    with worker_on(server.url):
        wait_until(lambda: stop_writes(server) == b"yes", what="the setting")


def test_a_setting_that_the_operator_has_turned_off_stays_off(new_server: NewServer) -> None:
    server = new_server(**STOCK, rdbcompression="no", stop_writes_on_bgsave_error="no")
    with worker_on(server.url) as client:
        task_id = client.tasks.enqueue("remind", delay="1d").id
        wait_until(lambda: is_saved(server, task_id), what="a snapshot")

    assert stop_writes(server) == b"no"


# -- When a snapshot is due ------------------------------------------------------------------------


class Observer:
    """Takes turns in a namespace of its own, on a server whose fleet takes no snapshots."""

    def __init__(self, server: Server, client: coordq.Client) -> None:
        self._server = server
        self._client = client
        wait_until(self.has_turn, what="the first turn")

    def has_turn(self, **stored: float) -> bool:
        """By default, pretends that the last turn was long ago, and that its snapshot was made."""
        for name, value in ({"asked_ms": 1} | stored).items():
            self._server.ask("HSET", keys.root("observer", 0) + "marks:snapshots", name, value)
        return self._client.engine.run(take_turn(0, set())).action == "save"


@pytest.fixture(scope="module")
def server(server_binary: Path) -> Iterator[Server]:
    with Server(server_binary) as started:
        yield started


@pytest.fixture
def observer(server: Server) -> Iterator[Observer]:
    server.ask("DEL", keys.root("observer", 0) + "marks:snapshots")
    with coordq.connect(server.url, namespace="observer") as client:
        yield Observer(server, client)


@pytest.mark.long
def test_each_kind_of_change_needs_a_snapshot_but_an_idle_fleet_does_not(
    server: Server, observer: Observer, namespace: str, new_supervisor: NewSupervisor
) -> None:
    def ask_handler(request: str) -> None:
        requests.add(request)
        wait_until(lambda: not requests)

    def is_idle_for_a_while() -> bool:
        observer.has_turn()
        wait_for_checks(server, 6, namespace)
        return not observer.has_turn()

    with worker_on(server.url, namespace) as client:
        new_supervisor(server.url)
        running = client.tasks.enqueue("obey").id
        ask_handler("nothing")
        wait_until(is_idle_for_a_while, what="a time without changes")

        changes: dict[str, Callable[[], object]] = {
            "task": lambda: client.tasks.enqueue("remind", delay="1d"),
            "step": lambda: ask_handler("step"),
            "checkpoint": lambda: ask_handler("checkpoint"),
            "signal": lambda: client.tasks.signal(running, "go"),
            "schedule": lambda: client.schedules.add("daily", "remind", every="1d"),
            "limit": lambda: client.limits.set("model", concurrency=1),
            "memory": lambda: client.memory.add("a fact"),
            "message": lambda: client.bus.publish("news", {}),
        }
        for name, change in changes.items():
            change()
            wait_until(observer.has_turn, what=f"a turn after a {name}")


def test_the_pause_grows_with_the_cost_of_a_snapshot(server: Server, observer: Observer) -> None:
    """The last snapshot took 100 s of CPU time, and it was asked for 1,000 or 4,000 s ago."""
    server.ask("UNLINK", "change")
    now_ms = int(time.time() * 1000)

    assert not observer.has_turn(cpu_ms=-100_000, asked_ms=now_ms - 1_000_000)
    assert observer.has_turn(cpu_ms=-100_000, asked_ms=now_ms - 4_000_000)


@pytest.mark.long
def test_each_node_of_a_cluster_is_saved_through_one_shard(server_binary: Path) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(server_binary))
        for node in cluster.nodes:
            node.config(**STOCK, rdbcompression="no")
        stack.enter_context(worker_on(f"{cluster.url}?shards=12"))
        client = stack.enter_context(worker_on(cluster.url))
        ids = [client.tasks.enqueue("remind", delay="1d").id for _ in range(60)]

        wait_until(
            lambda: all(any(is_saved(node, one) for node in cluster.nodes) for one in ids),
            what="snapshots of all tasks",
        )
        assert [len(node.ask("KEYS", "*:snapshots")) for node in cluster.nodes] == [1, 1, 1]
