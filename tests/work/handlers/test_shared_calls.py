"""Chunks and parallel spawns share their calls to Redis, with the outcomes of single calls."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Client, Context
from coordq.base.ids import child_id
from coordq.engine import keys, scripts
from coordq.testing import InProcessWorker
from coordq.work.replay import writer
from coordq.work.replay.writer import BUFFER_CHUNKS
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async
from tests.work.handlers.test_steps import agent, failure, start
from tests.work.shard_client import ShardClient
from tests.work.tasks.retention.spawn_helpers import spawn_many_call

pytestmark = pytest.mark.integration

STORED = b"*1\r\n:1\r\n"
"""The reply of tasks/emit to one write."""


@pytest.fixture
def client(redis_url: str, proxy: LossyProxy, namespace: str) -> Iterator[Client]:
    """A client whose worker is behind the proxy."""
    with (
        coordq.connect(redis_url, namespace=namespace) as direct,
        coordq.connect(proxy.url, namespace=namespace) as behind_proxy,
        InProcessWorker(behind_proxy, agent),
    ):
        yield direct


def load_script(client: Client, name: str) -> bytes:
    """Returns the text by which the proxy recognizes the calls of a script."""
    sha: bytes = client.engine.execute(0, "SCRIPT", "LOAD", scripts.load(name).source)
    return sha


def chunks_of(handle: coordq.TaskHandle[Any]) -> list[Any]:
    """Returns the chunks of a task, and None for each drop."""
    return [item.chunk for item in handle.stream(timeout=60) if item.kind != "end"]


def test_a_handler_runs_ahead_of_redis_until_its_buffer_is_full(
    client: Client, proxy: LossyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A distant Redis must not slow an answer, and a stalled one must not fill the worker."""
    monkeypatch.setattr(writer, "BLOCKING_S", math.inf)  # the machine may stall
    begun = []

    async def handler(ctx: Context) -> None:
        proxy.stall(STORED)
        for number in range(2 * BUFFER_CHUNKS):
            begun.append(number)
            await ctx.emit(number)

    handle = start(client, handler)
    wait_until(lambda: len(begun) >= BUFFER_CHUNKS, what="a full buffer")
    assert next(handle.stream(timeout=60)).chunk == 0
    assert len(begun) == BUFFER_CHUNKS
    proxy.resume()

    assert chunks_of(handle) == list(range(2 * BUFFER_CHUNKS))


@pytest.mark.parametrize("ending", ["returns", "fails", "waits"])
def test_each_end_of_a_run_sends_its_chunks(client: Client, ending: str) -> None:
    """Redis would refuse them after the outcome."""

    async def handler(ctx: Context) -> None:
        for number in range(10):
            await ctx.emit(number)
        if ending == "fails":
            raise coordq.Reject("no")
        if ending == "waits":
            await ctx.wait_signal("never")

    handle = start(client, handler)
    wait_until(
        lambda: handle.describe().state not in {"ready", "running"}, what="the end of the run"
    )
    if ending == "waits":
        client.tasks.cancel(handle.id, force=True)

    assert chunks_of(handle) == list(range(10))


def test_a_handler_that_blocks_its_loop_still_streams(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A model's sync client in an `async def` is a common mistake."""
    monkeypatch.setattr(writer, "BLOCKING_S", -1)
    load_script(client, "tasks/emit")
    was_read = threading.Semaphore(0)

    async def handler(ctx: Context) -> None:
        for number in range(3):
            await ctx.emit(number)
            assert was_read.acquire(timeout=60)

    items = start(client, handler).stream(timeout=60)

    for number in range(3):
        assert next(items).chunk == number
        was_read.release()


def test_an_interrupted_write_repeats_no_chunk(client: Client, proxy: LossyProxy) -> None:
    """Its reply is still on its way when the handler gives up waiting."""
    was_read = threading.Event()

    async def handler(ctx: Context) -> None:
        async def say() -> None:
            proxy.stall(STORED)
            emitting = asyncio.gather(*map(ctx.emit, range(BUFFER_CHUNKS)), return_exceptions=True)
            await wait_until_async(was_read.is_set)
            emitting.cancel()
            await asyncio.gather(emitting, return_exceptions=True)
            proxy.resume()

        await ctx.step("say", say)

    handle = start(client, handler)
    next(handle.stream(timeout=60))
    was_read.set()

    assert chunks_of(handle) == list(range(BUFFER_CHUNKS))


@pytest.mark.quick
def test_damaged_output_fails_only_its_own_task(client: Client) -> None:
    """The chunks of the other tasks are in the same call."""
    together = asyncio.Barrier(4)

    async def handler(ctx: Context) -> None:
        if ctx.headers:
            key = keys.output(keys.root(client.namespace, 0), ctx.task_id)
            client.engine.execute(0, "SET", key, "junk")
        await together.wait()
        await ctx.emit(ctx.task_id)

    before = [start(client, handler) for _ in range(2)]
    damaged = start(client, handler, max_attempts=1, headers={"damaged": "yes"})

    for handle in *before, start(client, handler):
        assert chunks_of(handle) == [handle.id]
    assert "UnrecognizedData" in failure(damaged)[2]


def test_a_full_redis_stores_accepted_chunks_and_holds_back_further_ones(
    caplog: pytest.LogCaptureFixture,
    new_server: Callable[..., Server],
) -> None:
    """The step has been paid for, and cannot be stored without its chunks."""
    server = new_server()

    async def handler(ctx: Context) -> None:
        server.ask("CONFIG", "SET", "maxmemory", "1")
        await ctx.step("say", ctx.emit, "accepted")
        await ctx.emit("later")

    with coordq.connect(server.url) as client:
        handle = start(client, handler, max_attempts=1)
        with InProcessWorker(client, agent):
            wait_until(lambda: "waits until Redis has room" in caplog.text)
            server.ask("CONFIG", "SET", "maxmemory", "0")
            assert chunks_of(handle) == ["accepted", "later"]


def test_gathered_spawns_keep_their_order_and_their_own_errors(
    client: Client, proxy: LossyProxy
) -> None:
    """A reply is lost, one child in the middle is refused, and a replay finds the same."""
    client.tasks.enqueue("unknown", queue="other", unique="taken")
    refused = {"queue": "other", "unique": "taken", "on_duplicate": "reject"}
    seen = []

    async def handler(ctx: Context) -> None:
        options: list[Any] = [refused if at == 25 else {"queue": "nobody"} for at in range(45)]
        spawns = [ctx.spawn("unknown", **one) for one in options]
        outcomes = await asyncio.gather(*spawns, return_exceptions=True)
        seen.append([one if isinstance(one, str) else type(one).__name__ for one in outcomes])
        await ctx.step("go on", int)
        assert ctx.attempt > 1

    proxy.drop_reply(load_script(client, "tasks/spawn_many"))
    start(client, handler).result(60)

    first, replayed = seen
    assert (first, proxy.dropped) == (replayed, 1)
    assert first.pop(25) == "DuplicateTask"
    root = keys.root(client.namespace, 0)
    (ready_list,) = client.engine.execute(0, "KEYS", f"{root}ready:nobody:*")
    assert [one.decode() for one in client.engine.execute(0, "LRANGE", ready_list, 0, -1)] == first


@pytest.mark.quick
def test_a_cancelled_spawn_does_not_disturb_those_in_its_call(
    client: Client, proxy: LossyProxy
) -> None:
    """It is the one that has made the call for them."""

    async def handler(ctx: Context) -> list[str]:
        proxy.stall(child_id(ctx.task_id, "unknown#3").encode())
        spawns = [asyncio.create_task(ctx.spawn("unknown", queue="nobody")) for _ in range(5)]
        await wait_until_async(lambda: len(client.tasks.children(ctx.task_id)) > 1)
        spawns.pop(1).cancel()  # the first has gone alone
        proxy.resume()
        return await asyncio.gather(*spawns)

    handle = start(client, handler, max_attempts=1)

    assert len(set(handle.result(60))) == 4
    assert client.queues.get("nobody").ready == 5


@pytest.mark.quick
def test_racing_copies_of_a_call_spawn_each_child_once(redis_url: str, namespace: str) -> None:
    """A repeat may meet its first copy."""
    with coordq.connect(redis_url, namespace=namespace) as client, ThreadPoolExecutor() as pool:
        parent = ShardClient(client.engine).claim_by_id(client.tasks.enqueue("manual").id)

        replies = list(pool.map(client.engine.run, [spawn_many_call(parent, "abc")] * 8))

        children = client.tasks.children(parent.id)
        assert replies == [[children[key] for key in "abc"]] * 8
        assert client.queues.get("default").ready == 3
