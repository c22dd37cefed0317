"""Handlers that hang, and those that run beside them, for test_hangs.py."""

from __future__ import annotations

import asyncio
import ctypes
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from coordq import Agent, Backoff, Context, allow_blocking_waits
from coordq.errors import CoordqError

agent = Agent("hanging")
impatient = Agent("impatient")
one_thread = ThreadPoolExecutor(1)
lock = threading.Lock()


def note_start(path: str) -> None:
    with Path(f"{path}.started").open("a") as file:
        file.write(f"{os.getpid()}\n")


def spin(path: str) -> None:
    note_start(path)
    while True:
        time.sleep(0.05)


@agent.task
def hang(path: str) -> None:
    spin(path)


@agent.task
def hang_with_locks(path: str) -> None:
    with lock:
        spin(path)


@agent.task(max_attempts=1)
def take_lock(path: str) -> None:
    note_start(path)
    with lock:
        pass


@agent.task
async def hang_in_pool(path: str) -> None:
    await asyncio.get_running_loop().run_in_executor(one_thread, spin, path)


@agent.task
async def hang_in_step(ctx: Context, path: str) -> None:
    await ctx.step.options(limits=["account"])("spin", spin, path)


@agent.on(timeout=3, max_deliveries=1)
def hang_in_listener(path: str) -> None:
    spin(path)


@agent.task(max_attempts=1)
async def healthy(path: str) -> None:
    note_start(path)
    while not os.access(path, os.F_OK):  # noqa: ASYNC110 - another process creates it
        await asyncio.sleep(0.05)


@agent.on("exports")
async def healthy_listener(path: str) -> None:
    await healthy(path)


@agent.task
async def nothing() -> None: ...


@agent.task(max_attempts=1)
async def waiter(ctx: Context, path: str, how: str, other: str) -> None:
    note_start(path)
    with allow_blocking_waits():
        match how:
            case "result":
                with suppress(CoordqError):
                    await ctx.client.tasks.result(other)
            case "follow":
                async for _ in ctx.client.tasks.follow(other):
                    pass
            case "limit":
                await (await ctx.client.tasks.enqueue("nothing", limits=["account"])).result()
            case "step":
                async with asyncio.timeout(600):
                    await ctx.step.options(limits=["account"])("nothing", os.getpid)
            case "pool":
                await asyncio.get_running_loop().run_in_executor(one_thread, os.getpid)
            case "ask" if len(Path(f"{path}.started").read_text().split()) == 1:  # noqa: ASYNC240
                await ctx.client.bus.ask("hanging", {"path": other}, timeout=600)


@agent.on("waits")
async def waiting_listener(ctx: Context, path: str, other: str) -> None:
    note_start(path)
    await ctx.client.tasks.result(other)


@agent.task(timeout=1, max_attempts=2, backoff=Backoff.fixed(0))
def hold_gil() -> None:
    ctypes.PyDLL(None).sleep(600)


def shared_name(ctx: Context) -> int:
    if ctx.attempt == 1:
        ctypes.PyDLL(None).sleep(600)
    return ctx.attempt


agent.task(timeout=1, backoff=Backoff.fixed(0))(shared_name)
impatient.task(timeout=1, no_retry_on=(Exception,))(shared_name)


@agent.task
async def block_loop(path: str) -> None:
    note_start(path)
    threading.Event().wait()


def watch_drain(ctx: Context, path: str) -> None:
    assert not ctx.draining
    note_start(path)
    while not ctx.draining:
        time.sleep(0.05)


agent.task(name="drain_def")(watch_drain)
agent.task(name="drain_isolated", isolation="process")(watch_drain)
agent.on("drains")(watch_drain)


@agent.task
async def drain_async(ctx: Context, path: str) -> None:
    await asyncio.to_thread(watch_drain, ctx, path)
