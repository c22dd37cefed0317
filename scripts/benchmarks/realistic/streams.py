"""Measures thousands of tasks that stream at once, and how many answers a Redis core carries."""

from __future__ import annotations

import asyncio
import random
from statistics import median
from typing import Final

from benchmarks.realistic.deployment import TIMEOUT_S, Deployment
from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import Figures, quantile
from coordq import AsyncClient, connect_async
from coordq.base import clock

CHUNKS: Final = 50
SHORTEST_S: Final = 2.0
LONGEST_S: Final = 10.0
ANSWERS: Final = 100
ANSWER_S: Final = 5.0
TOKENS_PER_S: Final = 50


def many_streams(server: BenchmarkServer, tasks: int) -> Figures:
    """Runs so many tasks on two processes. Each streams 50 chunks over 2 to 10 seconds.

    A busy worker starts its claimed tasks slowly, so the goal is for the time from the enqueue.
    """
    generator = random.Random(1)
    durations = [generator.uniform(SHORTEST_S, LONGEST_S) for _ in range(tasks)]
    items = [("answer", {"seconds": seconds, "chunks": CHUNKS}) for seconds in durations]
    with Deployment(server) as deployment:
        deployment.start_worker("--processes", "2", "--concurrency", str(tasks // 2))
        deployment.wait_for_idle_processes(2)
        with deployment.measure(tasks * CHUNKS) as used:
            handles = deployment.client.tasks.enqueue_many(items)
            enqueued = clock.monotonic()
            deployment.drain()
        spans = [handle.result(TIMEOUT_S) for handle in handles]
    since_start = []
    since_enqueue = []
    for (began, ended), seconds in zip(spans, durations, strict=True):
        since_start.append((ended - began) / seconds)
        since_enqueue.append((ended - enqueued) / seconds)
    title = f"{tasks:,} streams"
    return {
        f"{title}: most at once": most_at_once(spans),
        f"{title}: time from the start : the model's, p50": median(since_start),
        f"{title}: time from the enqueue : the model's, p50": median(since_enqueue),
        f"{title}: until the last has ended, s": max(ended for _, ended in spans) - enqueued,
        f"{title}: script calls per chunk": used.script_calls,
        f"{title}: worker CPU per chunk, us": used.worker_cpu_us,
        f"{title}: Redis CPU per chunk, us": used.redis_cpu_us,
    }


async def _read_answers(url: str, task_ids: list[str]) -> list[float]:
    """Reads each answer as a web server would, and returns the delay of each chunk in ms."""
    delays_ms = []

    async def read(client: AsyncClient, task_id: str) -> None:
        async for item in client.tasks.stream(task_id, timeout=TIMEOUT_S):
            if item.kind == "chunk":
                delay_s = clock.monotonic() - item.chunk
                delays_ms.append(delay_s * 1000)

    async with connect_async(url) as client:
        await asyncio.gather(*(read(client, task_id) for task_id in task_ids))
    return delays_ms


def answers(server: BenchmarkServer) -> Figures:
    """Streams 100 answers of 50 tokens a second from one process, without and with readers.

    The answers per core are extrapolated from Redis's CPU time at this load.
    """
    chunks = round(ANSWER_S * TOKENS_PER_S)
    items = [("answer", {"seconds": ANSWER_S, "chunks": chunks})] * ANSWERS
    with Deployment(server) as deployment:
        deployment.start_worker("--concurrency", str(ANSWERS))
        deployment.run("answer", seconds=0.1, chunks=2)  # loads the scripts
        with deployment.measure(ANSWERS * chunks) as unread:
            deployment.client.tasks.enqueue_many(items)
            deployment.drain()
        with deployment.measure(ANSWERS * chunks) as read:
            task_ids = [handle.id for handle in deployment.client.tasks.enqueue_many(items)]
            delays_ms = asyncio.run(_read_answers(server.url, task_ids))
    assert len(delays_ms) >= ANSWERS * chunks, "some chunks did not arrive"
    figures = {}
    for title, used in (("answers, no reader", unread), ("answers, one reader each", read)):
        figures[f"{title}: worker CPU per chunk, us"] = used.worker_cpu_us
        figures[f"{title}: Redis CPU per chunk, us"] = used.redis_cpu_us
        figures[f"{title}: at once per Redis core"] = 1e6 / (used.redis_cpu_us * TOKENS_PER_S)
    return figures | {
        "answers: model to reader, p50, ms": median(delays_ms),
        "answers: model to reader, p99, ms": quantile(delays_ms, 99),
    }


def most_at_once(spans: list[tuple[float, float]]) -> int:
    """Returns how many of these periods overlap at most."""
    steps = [(start, 1) for start, _ in spans] + [(end, -1) for _, end in spans]
    running = peak = 0
    for _, step in sorted(steps):
        running += step
        peak = max(peak, running)
    return peak
