"""Tests that the thread pool starts enough threads, and not more than allowed."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any

import pytest

from coordq.work.worker.child.containment.thread_pool import ThreadPool
from tests.waiting import wait_until_async


class Slow(SimpleQueue[Any]):
    """A queue whose threads pause before they look, and after they found it empty."""

    def get_nowait(self) -> Any:
        """Return the next job after a short pause."""
        _a_moment_or(self.empty)
        try:
            return super().get_nowait()
        except Empty:
            _a_moment_or(lambda: not self.empty())
            raise


def _a_moment_or(what: Callable[[], bool]) -> None:
    until = time.monotonic() + 0.2
    while time.monotonic() < until and not what():
        time.sleep(0.001)


@pytest.mark.integration
def test_thread_that_is_about_to_be_idle_is_counted_once() -> None:
    """If it were counted twice, a job would wait that another thread could have started."""
    together = threading.Barrier(3)

    async def play() -> None:
        threads = ThreadPool(3)
        threads._jobs = Slow()
        await threads.call(int)
        calls = []
        for number in range(1, 3):
            calls.append(asyncio.create_task(threads.call(together.wait, 60)))
            await wait_until_async(lambda n=number: together.n_waiting == n, what="its turn")  # type: ignore[misc]
        calls.append(asyncio.create_task(threads.call(together.wait, 60)))
        assert sorted(await asyncio.gather(*calls)) == [0, 1, 2]
        threads.close()

    asyncio.run(play())


async def test_abandoned_call_gives_its_place_to_a_queued_one() -> None:
    """Calls that have timed out must not use up the pool."""
    threads = ThreadPool(1)
    gate = threading.Event()
    hanging = threads.submit(gate.wait)
    queued = threads.submit(int)
    await wait_until_async(lambda: hanging.started, what="the first call")
    assert not queued.started

    threads.abandon(hanging)

    await asyncio.wait_for(queued.future, 60)
    gate.set()
    threads.close()


async def test_an_abandoned_call_makes_room_once_and_only_while_it_runs() -> None:
    """Otherwise the pool would keep more threads than `--threads` allows."""
    pool = ThreadPool(1)
    may_end = threading.Event()
    ended = pool.submit(int)
    await ended.future
    running = pool.submit(may_end.wait, 60)
    await wait_until_async(lambda: running.started)

    for job in (ended, running, running):
        pool.abandon(job)
    may_end.set()
    await wait_until_async(lambda: running.ended)
    jobs = [pool.submit(threading.get_ident) for _ in range(5)]
    await asyncio.gather(*(job.future for job in jobs))
    pool.close()

    assert pool.abandoned == 0
    assert len({job.result() for job in jobs}) == 1
