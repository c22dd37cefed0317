"""Tests that a handler which waits never holds what the awaited work needs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordq import Client, connect
from coordq.errors import TaskFailed
from tests.servers import Server
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration


AGENT = """
from concurrent.futures import ThreadPoolExecutor
import coordq
from coordq import Agent, Context, Flow

agent = Agent("family")

@agent.task
def child() -> int:
    return 7

def flow():
    made = Flow("unserved")
    made.task("nobody")
    return made

def block(client, how):
    if how == "run":
        client.tasks.run("never-enqueued")
    if how == "thread":
        return ThreadPoolExecutor().submit(child.run, client).result()
    (client.flows.run(flow()) if how == "flow" else client.tasks.enqueue("nobody")).result()

@agent.task
def threaded(ctx: Context, how: str) -> None:
    block(ctx.client, how)

@agent.task(isolation="process")
def isolated(ctx: Context, how: str) -> None:
    block(ctx.client, how)

@agent.task
async def looped(ctx: Context, how: str) -> None:
    client = ctx.client
    if how == "run":
        await client.tasks.run("never-enqueued")
    made = client.flows.run(flow()) if how == "flow" else client.tasks.enqueue("nobody")
    await (await made).result()

@agent.task
def permitted(ctx: Context) -> list[int]:
    ended = ctx.spawn(child)
    first = ctx.wait_for(ended)
    with coordq.allow_blocking_waits():
        second = child.run(ctx.client)
    return [first, second, ctx.client.tasks.result(ended)]

@agent.task
def asking(ctx: Context) -> int:
    return ctx.ask("family", {}, kind="question", timeout=60)

@agent.on(kind="question")
def answer(ctx: Context, body: dict) -> int:
    return child.run(ctx.client)
"""


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """A client of a worker with two slots and one thread."""
    folder = tmp_path_factory.mktemp("waits")
    (folder / "tester.py").write_text(AGENT)
    with (
        Server() as server,
        WorkerProcess(folder, server.url, "main", concurrency=2, threads=1, lease_s=60.0),
        connect(server.url, namespace="main") as client,
    ):
        yield client


@pytest.mark.parametrize(
    ("name", "how"),
    [
        *((name, how) for name in ("threaded", "looped") for how in ("run", "result", "flow")),
        ("threaded", "thread"),
        ("isolated", "run"),
    ],
)
def test_task_may_not_block(client: Client, name: str, how: str) -> None:
    """It is refused although a slot is free: the first test shows it, not the first busy day."""
    handle = client.tasks.enqueue(name, {"how": how})

    with pytest.raises(TaskFailed, match=r"ctx\.wait_for"):
        handle.result(60)
    assert handle.describe().attempt == 1
    assert client.tasks.list(name="never-enqueued") == []


def test_the_ways_that_the_error_names_work(client: Client) -> None:
    """Reading the result of a task that has ended is no wait either."""
    assert client.tasks.run("permitted", wait_timeout=60) == [7, 7, 7]


def test_waiting_handler_makes_room_for_another_thread(client: Client) -> None:
    """A task asks a listener, which runs a task: all three need the only thread."""
    assert client.tasks.run("asking", wait_timeout=60) == 7
