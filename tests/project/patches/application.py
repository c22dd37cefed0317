"""Tasks that use each part of a worker which might install a patch."""

from __future__ import annotations

import asyncio
import json
import logging
import multiprocessing
import sqlite3  # noqa: F401 - it is patched only once it is imported
import subprocess
import threading
import time
import zipfile
from concurrent.futures import ThreadPoolExecutor
from functools import wraps
from pathlib import Path
from typing import Any

import coordq
from tests.project.patches.replacements import describe_process

agent = coordq.Agent("patched")


def use_threads_and_processes() -> None:
    logging.getLogger("application").warning("a record")
    subprocess.run(["true"], check=True)
    with ThreadPoolExecutor() as pool:
        pool.submit(int).result()
    for runner in (threading.Thread(target=int), multiprocessing.get_context("fork").Process()):
        runner.start()
        runner.join()


@agent.task(max_attempts=1)
async def in_loop(ctx: coordq.Context) -> None:
    import anyio.to_thread

    await ctx.step("work", use_threads_and_processes)
    async with asyncio.timeout(60), ctx.workspace():
        await asyncio.gather(asyncio.to_thread(int), anyio.to_thread.run_sync(int))
        process = await asyncio.create_subprocess_exec("true")
        await process.wait()
    await ctx.sleep(0.01)


@agent.task(max_attempts=1)
def in_thread(ctx: coordq.SyncContext) -> None:
    ctx.step("work", use_threads_and_processes)


@agent.task(max_attempts=1)
def describe(path: str) -> None:
    Path(path).write_text(json.dumps(describe_process()))


@agent.task(max_attempts=1, isolation="process")
async def describe_isolated(ctx: coordq.Context, path: str) -> None:
    await ctx.step("work", use_threads_and_processes)
    describe(path)


@agent.task(max_attempts=1)
async def use_integrations() -> None:
    import httpx  # noqa: F401 - it is patched only once it is imported
    import httpx2  # noqa: F401
    import mcp.client.session  # noqa: F401
    from langgraph.graph import START, MessagesState, StateGraph

    from coordq.integrations.any_agent import durable_models
    from coordq.integrations.langchain import arun_agent

    with durable_models():
        pass
    graph = StateGraph(MessagesState).add_node("idle", lambda _: {}).add_edge(START, "idle")
    await arun_agent(graph.compile(), {"messages": []})


@agent.task(max_attempts=1)
def replayed(ctx: coordq.SyncContext) -> None:
    import smtplib  # noqa: F401 - it is patched only once it is imported

    import httpx  # noqa: F401

    ctx.sleep(0.01)


@agent.task(max_attempts=1)
async def plant_patches() -> None:
    """Replaces a C function, a method behind `wraps`, and a method of a single object."""
    original = zipfile.ZipFile.testzip
    owners: list[Any] = [time, zipfile.ZipFile, asyncio.get_running_loop()]
    owners[0].process_time = time.monotonic
    owners[1].testzip = wraps(original)(lambda archive: original(archive))  # noqa: PLW0108
    owners[2].sendfile = lambda: None
