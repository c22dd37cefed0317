"""A run does not continue when Redis has lost one of its writes, although its lease survives."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import coordq
from coordq import Client, Context
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.testing import InProcessWorker
from coordq.work.replay.writer import BUFFER_BYTES
from tests.waiting import wait_until
from tests.work.handlers import test_steps
from tests.work.handlers.test_steps import agent, pay, start

client = test_steps.client


async def emit_and_wait(ctx: Context, name: str) -> None:
    """Emits a chunk that fills the buffer, so that the call waits for Redis."""
    await ctx.emit(name.ljust(BUFFER_BYTES - len('""')))


WRITES: dict[str, Callable[[Context, str], Any]] = {
    "step": lambda ctx, name: ctx.step(name, pay, name),
    "chunk": emit_and_wait,
    "checkpoint": lambda ctx, name: ctx.checkpoint(name),
    "spawn": lambda ctx, name: ctx.spawn("unknown", key=name, queue="nobody"),
    "wait": lambda ctx, _: ctx.sleep(0.001),
    "finish": lambda _, name: pay(name),
}


@contextmanager
def losing_writes(client: Client, shards: set[int]) -> Iterator[None]:
    """Puts shards back to where they were before the block, as a failover does."""
    execute = client.engine.execute

    def names() -> list[bytes]:
        roots = [keys.root(client.namespace, shard) for shard in shards]
        return [name for root in roots for name in execute(0, "KEYS", f"{root}*")]

    before = {name: execute(0, "DUMP", name) for name in names()}
    yield
    for name in {*names(), *before}:
        if before.get(name):
            execute(0, "RESTORE", name, 0, before[name], "REPLACE")
        else:
            execute(0, "DEL", name)


@pytest.mark.parametrize(
    ("lost", "following"),
    [
        ("step", "step"),
        ("step", "wait"),
        ("step", "finish"),
        ("chunk", "chunk"),
        ("checkpoint", "spawn"),
        ("spawn", "checkpoint"),
    ],
)
def test_a_run_starts_again_after_a_lost_write(client: Client, lost: str, following: str) -> None:
    """It uses no attempt, and nothing after the hole is stored."""
    runs = []

    async def handler(ctx: Context) -> tuple[int, int]:
        runs.append(ctx.fence)
        with losing_writes(client, {0} if len(runs) == 1 else set()):
            await WRITES[lost](ctx, "first")
        await WRITES[following](ctx, "second")
        assert len(runs) > 1 or following == "finish"
        return len(runs), ctx.attempt

    assert start(client, handler).result(30) == [3 if following == "wait" else 2, 1]


@pytest.mark.parametrize("following", ["wait", "finish", "end of step"])
def test_children_that_another_shard_has_lost_are_spawned_again(
    redis_url: str, namespace: str, following: str
) -> None:
    """Unique keys spread the children over the shards."""
    runs = []

    async def spawn(ctx: Context) -> list[str]:
        runs.append(ctx.fence)
        other_shards = {0, 1} - {shard_of(ctx.task_id)}
        with losing_writes(sharded, other_shards if len(runs) == 1 else set()):
            return [await ctx.spawn("unknown", queue="nobody", unique=key) for key in "abcdef"]

    async def handler(ctx: Context) -> list[str]:
        if following == "end of step":
            ids = await ctx.step("spawn", spawn, ctx)
            if ctx.fence == runs[0]:
                raise coordq.Snooze(0.001)  # the next run skips the spawns
            return ids
        ids = await spawn(ctx)
        await WRITES[following](ctx, "")
        return ids

    sharded = coordq.connect(f"{redis_url}?shards=2", namespace=namespace)
    with sharded, InProcessWorker(sharded, agent):
        ids = start(sharded, handler).result(30)

        assert {shard_of(task_id) for task_id in ids} == {0, 1}
        assert [sharded.tasks.get(task_id).state for task_id in ids] == ["ready"] * 6


@pytest.mark.integration
def test_a_success_with_children_on_other_shards_leaves_no_key(
    redis_url: str, namespace: str
) -> None:
    """It keeps them for a rewind, so a timer has to delete it instead of a TTL."""

    async def handler(ctx: Context) -> None:
        await ctx.step("pay", pay, 1)
        await ctx.wait_for([await ctx.spawn("child", unique=key, result_ttl=1) for key in "abcdef"])

    sharded = coordq.connect(f"{redis_url}?shards=2", namespace=namespace)
    with sharded, InProcessWorker(sharded, agent):
        handle = start(sharded, handler, result_ttl=1)
        handle.result(30)

        def keys_left() -> list[bytes]:
            # Children have the time of their parent in their ids.
            names = sharded.engine.execute(0, "KEYS", f"*{namespace}*:{handle.id[:9]}*")
            # Probes, and the markers that recognize a late repeat, expire by themselves. The job's
            # log is deleted at its next review.
            others = (b"probed:", b"gone:", b"job-log:")
            return [name for name in names if not any(kind in name for kind in others)]

        assert keys_left()
        wait_until(lambda: not keys_left(), what="the deletion of all keys")


@pytest.mark.integration
@pytest.mark.parametrize("then", ["returns", "raises", "goes on"])
def test_a_buffered_chunk_notices_a_lost_write(client: Client, then: str) -> None:
    """The handler does not wait for that chunk, and still its run does not count."""
    runs = []

    async def handler(ctx: Context) -> int:
        runs.append(ctx.fence)
        is_first_run = len(runs) == 1
        with losing_writes(client, {0} if is_first_run else set()):
            await ctx.step("say", ctx.emit, "first")
        await ctx.emit("second")
        assert not (is_first_run and then == "raises")
        if is_first_run and then == "goes on":
            await asyncio.Event().wait()
        return ctx.attempt

    handle = start(client, handler)

    assert handle.result(30) == 1
    assert [item.chunk for item in handle.stream()] == ["first", "second", None]
