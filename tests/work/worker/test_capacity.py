"""A worker has the threads and the open files that its `--concurrency` needs."""

from __future__ import annotations

import asyncio
import resource
import sys
import threading
from pathlib import Path

import anyio.to_thread
import pytest

from coordq import Agent, Client, Context, connect
from coordq.testing import InProcessWorker
from tests.fixtures.processes import NewWorker
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration

CALLS = 50
"""More than the default pools of asyncio and AnyIO run at once."""
agent = Agent("tester")
barrier = threading.Barrier(CALLS)


@agent.task(max_attempts=1)
async def meet(library: str, calls: int) -> None:
    to_thread = asyncio.to_thread if library == "asyncio" else anyio.to_thread.run_sync
    await asyncio.gather(*(to_thread(barrier.wait, 20) for _ in range(calls)))


@agent.task(max_attempts=1)
async def enqueue_beside_full_pool(ctx: Context) -> None:
    loop = asyncio.get_running_loop()
    enqueued = threading.Event()
    calls = [loop.run_in_executor(None, enqueued.wait, 60) for _ in range(100)]
    try:
        async with asyncio.timeout(20):
            await ctx.client.tasks.enqueue("other", queue="other")
    finally:
        enqueued.set()
        await asyncio.gather(*calls)


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
def test_each_slot_can_run_a_call_in_a_thread(client: Client, library: str) -> None:
    barrier.reset()
    with InProcessWorker(client, agent, concurrency=CALLS):
        for handle in [meet.enqueue(client, library, 1) for _ in range(CALLS)]:
            handle.result(60)


def test_the_option_threads_sizes_that_pool(client: Client, new_worker: NewWorker) -> None:
    new_worker(targets=(__file__,), concurrency=1, threads=CALLS)

    meet.enqueue(client, "asyncio", CALLS).result(60)


def test_a_host_name_is_looked_up_although_tasks_fill_the_pool(
    redis_url: str, namespace: str
) -> None:
    url = redis_url.replace("127.0.0.1", "localhost")
    with connect(url, namespace=namespace) as client, InProcessWorker(client, agent):
        enqueue_beside_full_pool.enqueue(client).result(60)


class LimitedWorker(WorkerProcess):
    """A worker that starts with a soft limit of 256 open files, and a hard limit of 1,000."""

    def command(self) -> list[str]:
        script = 'ulimit -Sn 256 && ulimit -Hn 1000 && exec "$@"'
        return ["/bin/sh", "-c", script, "sh", *super().command()]


@pytest.mark.skipif(sys.platform != "linux", reason="reads the limits of another process")
@pytest.mark.parametrize(
    ("concurrency", "files", "warnings"), [(50, 656, 0), (200, 1000, 0), (300, 1000, 1)]
)
def test_the_limit_of_open_files_suits_the_slots(
    tmp_path: Path, redis_url: str, namespace: str, *, concurrency: int, files: int, warnings: int
) -> None:
    with LimitedWorker(tmp_path, redis_url, namespace, concurrency=concurrency) as worker:
        (child,) = worker.children()

        assert resource.prlimit(child, resource.RLIMIT_NOFILE) == (files, 1000)
        assert worker.log().count("may open only 1000 files") == warnings
