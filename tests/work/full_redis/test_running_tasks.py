"""A handler's writes go through on a full Redis, or wait. Either way the handler runs once."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq.engine.schema import read_info
from coordq.errors import RedisFull, TaskCancelled
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration

APP = """
import asyncio
from pathlib import Path
import coordq

agent = coordq.Agent("app", task_defaults={"max_attempts": 1})

def one_node():
    flow = coordq.Flow("one")
    flow.task("child")
    return flow

WRITES = {
    "spawn": lambda ctx: ctx.spawn("child"),
    "publish": lambda ctx: ctx.publish("news", 1),
    "enqueue": lambda ctx: ctx.client.tasks.enqueue("child"),
    "flow": lambda ctx: ctx.client.flows.run(one_node()),
    "search": lambda ctx: ctx.memory.search("bees"),
    "log": lambda ctx: ctx.log("a line"),
    "remember": lambda ctx: ctx.memory.add(ctx.task_id),
}

def note_run(ctx):
    with Path(__file__).with_name(ctx.task_id).open("a") as file:
        file.write("run")

@agent.task
def child(): ...

@agent.task
async def on_loop(ctx: coordq.Context, how: str):
    note_run(ctx)
    await ctx.checkpoint(1)
    await WRITES[how](ctx)

@agent.task
def in_thread(ctx: coordq.Context, how: str):
    note_run(ctx)
    WRITES[how](ctx)

@agent.task(isolation="process")
def isolated(ctx: coordq.Context, how: str):
    note_run(ctx)
    WRITES[how](ctx)

@agent.task
async def in_step(ctx: coordq.Context, how: str):
    async def write():
        await WRITES[how](ctx)
    note_run(ctx)
    await ctx.step.options(timeout=20)("write", write)

@agent.task
def in_sync_step(ctx: coordq.Context, how: str):
    def write():
        WRITES[how](ctx)
    note_run(ctx)
    ctx.step.options(timeout=20)("write", write)

@agent.task
async def fan_out(ctx: coordq.Context, how: str):
    note_run(ctx)
    await asyncio.gather(*(ctx.spawn("child", key=str(n)) for n in range(30)))
"""
WRITES = ("spawn", "publish", "enqueue", "flow")
CALLS = [(name, how) for name in ("on_loop", "in_thread") for how in WRITES]
CALLS += [("isolated", "spawn"), ("fan_out", "")]
BALLAST_BYTES = 200_000_000


@dataclass
class Fleet:
    """A real worker, on a Redis that another application has mostly filled."""

    server: Server
    client: coordq.Client
    worker: WorkerProcess
    folder: Path

    def start_when_full(self, calls: list[tuple[str, str]], limit: int, **options: Any) -> Any:
        """Returns the handles of tasks that begin after Redis has become full."""
        self.server.config(maxmemory="0")
        self.client.queues.pause("default")
        handles = [self.client.tasks.enqueue(name, {"how": how}, **options) for name, how in calls]
        self.server.config(maxmemory=str(limit))
        self.client.queues.resume("default")
        return handles

    def wait_until_blocked(self, handle: Any) -> None:
        self.worker.wait_for(f"{handle.id} ({handle.describe().name}) waits until Redis has room")

    def assert_ran_once(self, handles: list[Any]) -> None:
        for handle in handles:
            handle.result(60)
            assert (self.folder / handle.id).read_text() == "run"


@pytest.fixture(scope="module")
def fleet(server_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    folder = tmp_path_factory.mktemp("full")
    (folder / "tester.py").write_text(APP)
    with (
        Server(server_binary) as server,
        coordq.connect(server.url) as client,
        WorkerProcess(folder, server.url, "main", concurrency=20, lease_s=120) as worker,
    ):
        for number in range(100):
            server.ask("SETRANGE", f"ballast{number}", BALLAST_BYTES // 100, "x")
        client.bus.add_group(coordq.ConsumerGroup("readers", ("news",)))
        wait_until(client.catalog.names)
        client.tasks.run("child", timeout=60)
        yield Fleet(server, client, worker, folder)
        server.config(maxmemory="0")


def test_running_tasks_write_while_producers_are_refused(fleet: Fleet) -> None:
    """Otherwise a backlog of such tasks could never drain."""
    used = int(read_info(fleet.server.ask("INFO", "memory"))["used_memory"])
    handles = fleet.start_when_full([*CALLS, ("on_loop", "remember")], int(0.95 * used))

    fleet.assert_ran_once(handles)
    with pytest.raises(RedisFull):
        fleet.client.tasks.enqueue("child")


def test_the_log_of_a_task_uses_the_reserve(fleet: Fleet) -> None:
    """Its last lines are sent after the handler has returned."""
    used = int(read_info(fleet.server.ask("INFO", "memory"))["used_memory"])
    (handle,) = fleet.start_when_full([("in_thread", "log")], int(0.95 * used))

    fleet.assert_ran_once([handle])
    assert "a line" in str(fleet.client.tasks.logs(handle.id))


def test_a_search_does_not_wait(fleet: Fleet) -> None:
    """It would only count the use of what it has found."""
    fleet.server.config(maxmemory="0")
    fleet.client.memory.add("bees")

    fleet.assert_ran_once(
        fleet.start_when_full([("on_loop", "search"), ("in_thread", "search")], 1)
    )


def test_they_wait_when_the_reserve_is_used_up(fleet: Fleet) -> None:
    """A handler that spawns without end must not fill the machine."""
    handles = fleet.start_when_full(CALLS, 1)
    for handle in handles:
        fleet.wait_until_blocked(handle)

    fleet.server.config(maxmemory="0")

    fleet.assert_ran_once(handles)


@pytest.mark.long
def test_a_long_wait_is_no_timeout(fleet: Fleet) -> None:
    """It also outlasts the time for which a call may be repeated after a lost reply."""
    steps = [(name, how) for name in ("in_step", "in_sync_step") for how in ("spawn", "enqueue")]
    handles = fleet.start_when_full([*CALLS, *steps], 1, timeout=20)
    with pytest.raises(coordq.errors.WaitTimeout):
        handles[0].result(65)

    fleet.server.config(maxmemory="0")

    fleet.assert_ran_once(handles)


@pytest.mark.long
def test_a_waiting_task_can_be_cancelled(fleet: Fleet) -> None:
    """The thread of a sync handler has to notice that by itself, within its grace period."""
    for handle in fleet.start_when_full([("on_loop", "publish"), ("in_thread", "publish")], 1):
        fleet.wait_until_blocked(handle)
        handle.cancel()
        with pytest.raises(TaskCancelled):
            handle.result(60)
    assert len(fleet.worker.children()) == fleet.worker.settings.processes
