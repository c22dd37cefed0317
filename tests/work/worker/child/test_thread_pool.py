"""Tests that the thread pool starts enough threads, and not more than allowed."""

from __future__ import annotations

import asyncio
import random
import threading

from coordq.work.worker.child.containment.thread_pool import ThreadPool
from tests.waiting import wait_until_async


async def test_calls_that_block_get_a_thread_each_among_short_ones() -> None:
    """A lost wake-up would leave one of them behind a busy thread, and the barrier would break."""
    rng = random.Random(1)
    pool = ThreadPool(4)
    for _ in range(300):
        together = threading.Barrier(4, timeout=60)
        jobs = []
        for _ in range(together.parties):
            jobs += [pool.submit(int) for _ in range(rng.randrange(3))]
            jobs.append(pool.submit(together.wait))
            if rng.random() < 0.5:
                await asyncio.sleep(0)
        await asyncio.gather(*(job.future for job in jobs))

        assert sum(job.result() for job in jobs) == 0 + 1 + 2 + 3
    pool.close()


async def test_closing_runs_the_queued_calls_and_ends_all_threads() -> None:
    """Idle threads sleep on queues of their own, so each has to be told."""
    pool = ThreadPool(3)
    together = threading.Barrier(3, timeout=60)

    def meet() -> threading.Thread:
        together.wait()
        return threading.current_thread()

    threads = await asyncio.gather(*(pool.call(meet) for _ in range(3)))
    last = pool.submit(int, "7")
    pool.close()
    await last.future

    assert last.result() == 7
    await wait_until_async(lambda: not any(thread.is_alive() for thread in threads))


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
