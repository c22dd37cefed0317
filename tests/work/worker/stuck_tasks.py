"""Handlers that ignore their timeout and every cancel, for test_stuck_threads.py."""

from __future__ import annotations

import asyncio
import os
import subprocess
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path

from coordq import Agent, Backoff, Context

agent = Agent("stuck")


def note_start(path: str, attempt: int = 0) -> None:
    with Path(f"{path}.started").open("a") as file:
        file.write(f"{os.getpid()} {attempt}\n")


@agent.task
def spin(path: str) -> None:
    try:
        note_start(path)
        while True:
            time.sleep(0.01)
    finally:
        Path(f"{path}.finally").touch()


@agent.task
def hang(path: str) -> None:
    """Blocks in C, where no exception reaches it."""
    note_start(path)
    threading.Event().wait()


@agent.task
def convert(path: str) -> None:
    try:
        subprocess.run(["sh", "-c", f"sleep 600 & echo $! > {path}.started; wait"], check=True)
    finally:
        Path(f"{path}.finally").touch()


@agent.task
async def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@agent.task(max_attempts=1)
async def neighbour(ctx: Context, path: str) -> None:
    note_start(path, ctx.attempt)
    while not os.access(path, os.F_OK):  # noqa: ASYNC110 - another process creates it
        await asyncio.sleep(0.01)


@agent.on("scans", timeout=1, max_deliveries=2, backoff=Backoff.fixed(0), visibility_timeout=600)
def scan(ctx: Context, path: str) -> None:
    note_start(path, ctx.attempt)
    if ctx.attempt == 1:
        threading.Event().wait()


@agent.task
async def block_loop(ctx: Context, path: str) -> None:
    await neighbour(ctx, path)
    time.sleep(3)  # noqa: ASYNC251 - long enough for the parent to notice


@agent.task
def time_left(ctx: Context) -> float | None:
    return ctx.remaining()


@agent.task
async def compute(path: str) -> None:
    command = f"echo $$ > {path}.started; exec sleep 60"
    await asyncio.get_running_loop().run_in_executor(ProcessPoolExecutor(1), os.system, command)


@agent.task
async def poll() -> None:
    while True:
        with suppress(BaseException):
            await asyncio.sleep(1)
