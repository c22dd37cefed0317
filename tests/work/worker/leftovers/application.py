"""A handler of every kind, for a worker whose garbage collector is off.

Each gets a large argument, makes a large variable, and runs a program that starts further ones.
The test copies this file into the worker's folder, beside the guide's `status_table.py`.
"""

import asyncio
import contextvars
import gc
import json
import os
import socket
import subprocess
import sys
import threading
import time
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from runpy import run_path
from typing import Any

import coordq
from coordq import Context, SyncContext

os.chdir(Path(__file__).parent)
SETUP = json.loads(Path("setup.json").read_text())
gc.disable()
if SETUP["loop"] == "asyncio":
    sys.modules["uvloop"] = None  # type: ignore[assignment]

hooks = [run_path("status_table.py")["TrackJobs"]()] if SETUP["has_table"] else []
agent = coordq.Agent("leftovers", middleware=hooks)
shared_pool = ThreadPoolExecutor(2, "coordq-test")
connections: list[contextvars.Context] = []
"""Like the connections of an HTTP client, which keep the context in which they were opened."""

# Its first `sleep` loses its parent, and the second one ignores SIGTERM.
ENDLESS = """
    (sleep 600 & echo $! >> {0}.pids)
    (trap '' TERM; exec sleep 600) & echo $! $$ >> {0}.pids
    : > {0}.ready; wait
"""


def begin(job: str) -> str:
    """Notes an attempt, with the processes that earlier ones have left. Returns its command."""
    name, behaviour, _padding = job.split()
    connections.append(contextvars.copy_context())
    survivors = []
    with suppress(FileNotFoundError):
        for pid in Path(f"{name}.pids").read_text().split():
            with suppress(OSError):
                if Path(f"/proc/{pid}/cmdline").read_bytes():
                    survivors.append(pid)
    starts = Path(f"{name}.starts")
    is_first = not starts.exists()
    with starts.open("a") as file:
        file.write(f"{survivors}\n")
    if behaviour == "blocks" or (behaviour == "blocks-once" and is_first):
        return ENDLESS.format(name)
    if behaviour == "fails" or (behaviour == "fails-once" and is_first):
        return "false"
    if behaviour == "hangs":
        return behaviour if is_first else "false"  # a replay looks for clean-up steps
    return "true"


def work(job: str) -> str:
    variable = job.upper()
    command = begin(job)
    if command == "hangs":
        name = job.split(maxsplit=1)[0]
        subprocess.Popen(["sh", "-c", ENDLESS.format(name)])
        time.sleep(600)
    subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE)  # noqa: S602
    return variable


async def work_async(job: str) -> str:
    variable = job.upper()
    command = begin(job.replace(" hangs ", " blocks "))
    process = await asyncio.create_subprocess_shell(command, stdout=subprocess.PIPE)
    await process.communicate()
    if process.returncode:
        raise ValueError("the program has failed")
    return variable


def buffer() -> Iterator[bytes]:
    value = bytes(SETUP["size"])
    yield value


def browser() -> Iterator[int]:
    with subprocess.Popen(["sleep", "600"]) as process:
        Path("browser.pids").write_text(str(process.pid))
        yield process.pid
        process.kill()


def refuse(job: str) -> None:
    raise KeyError(len(job))


agent.task(name="sync")(work)
agent.task(name="async")(work_async)


@agent.task
def with_dependencies(
    job: str,
    own: bytes = coordq.Depends(buffer),
    shared: int = coordq.Depends(browser, scope="worker"),
) -> str:
    assert own
    os.kill(shared, 0)
    return work(job)


@agent.task
async def to_thread(job: str) -> str:
    return await asyncio.to_thread(work, job)


@agent.task
def thread_pool(job: str) -> str:
    return shared_pool.submit(work, job).result()


@agent.task
async def async_step(ctx: Context, job: str) -> str:
    return await ctx.step("work", work_async, job)


@agent.task
async def step_in_thread(ctx: Context, job: str) -> str:
    return await ctx.step("work", work, job)


@agent.task
def sync_step(ctx: SyncContext, job: str) -> str:
    return ctx.step("work", work, job)


@agent.task
def step_with_timeout(ctx: SyncContext, job: str) -> str:
    return ctx.step.options(timeout=600)("work", work, job)


@agent.task
async def parallel_steps(ctx: Context, job: str) -> str:
    results = await asyncio.gather(ctx.step("work", work_async, job), ctx.step("copy", job.lower))
    return results[0]


@agent.task
async def nested_step(ctx: Context, job: str) -> str:
    async def outer() -> str:
        return await ctx.step("inner", work_async, job)

    return await ctx.step("outer", outer)


@agent.task
async def with_clean_up(ctx: Context, job: str) -> str:
    with suppress(KeyError):
        await ctx.step.options(max_attempts=1)("try", refuse, job)
    try:
        return await ctx.step("work", work_async, job)
    finally:
        await ctx.step("undo", job.lower)


@agent.task
async def cached(ctx: Context, job: str) -> str:
    await ctx.step("copy", job.lower)
    await ctx.sleep(0.05)
    return await work_async(job)


@agent.task
async def echo(text: str) -> str:
    return text


@agent.task
async def parent(ctx: Context, job: str) -> str:
    child = await ctx.spawn("echo", {"text": job})
    await asyncio.gather(ctx.wait_for(child), ctx.sleep(0.05))
    return await work_async(job)


@agent.task
def replayed(ctx: SyncContext, job: str) -> str:
    ctx.step("copy", job.lower)
    ctx.checkpoint(job)
    ctx.sleep(0.05)
    return work(job)


@agent.task(batch=coordq.Batch(delay=0))
async def async_batch(job: list[str]) -> list[str]:
    return [await work_async(one) for one in job]


@agent.task(batch=coordq.Batch(delay=0))
def sync_batch(job: list[str]) -> list[str]:
    return [work(one) for one in job]


@agent.task(isolation="process")
def isolated(job: str) -> str:
    return work(job)


LISTENER: dict[str, Any] = {"max_deliveries": 1, "timeout": SETUP["listener_timeout"]}


@agent.on("async_listener", **LISTENER)
async def async_listener(body: str) -> None:
    await work_async(body)


@agent.on("sync_listener", **LISTENER)
def sync_listener(body: str) -> None:
    work(body)


@agent.task(max_attempts=1)
def neighbour() -> None:
    """Fails unless its subprocess lives until the test lets it go."""
    script = "echo >> neighbour.starts; until [ -e go ]; do sleep 0.1; done"
    shared_pool.submit(subprocess.run, ["sh", "-c", script], check=True).result()


@agent.task
async def collect_garbage() -> None:
    gc.collect()


@agent.task
async def census() -> dict[str, Any]:
    """Returns what this process holds. Memory counts from the first call."""
    if not tracemalloc.is_tracing():
        await work_async("census succeeds .")  # a loop opens pipes for its first subprocess
        tracemalloc.start()
    blocks = tracemalloc.take_snapshot().traces
    frames = sys._current_frames()
    del frames[threading.get_ident()]  # a cycle would keep each snapshot, and add it to the next
    return {
        "memory": [str(block) for block in blocks if 0 <= block.size - SETUP["size"] < 9_000],
        "threads": [
            one.name for one in threading.enumerate() if _works(frames.get(one.ident or 0))
        ],
        "descriptors": _descriptors(),
    }


def _descriptors() -> int:
    count = 0
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            count += _is_local(link)
    return count


def _is_local(link: Path) -> bool:
    """Connections to Redis do not count, since they are opened on demand and kept."""
    if not link.is_socket():
        return link.is_symlink()
    with socket.socket(fileno=os.dup(int(link.name))) as copy:
        return copy.family == socket.AF_UNIX


def _works(frame: Any) -> bool:
    return frame is not None and (frame.f_code is work.__code__ or _works(frame.f_back))
