"""Measures the share of claims that agents lose to each other when all want the same tasks.

Agents are coroutines with a client each. They begin together and do no work between claims, which
is the worst case. By version, an agent reads each task, and claims it if it is still ready; a
Conflict is a lost claim. In a random order the share falls with the number of tasks, and priorities
are ignored. By role, Redis chooses; a claim is lost if it gets nothing although a task is ready.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Final
from uuid import uuid4

from benchmarks.redis_server import BenchmarkServer
from coordq import AsyncClient, connect_async
from coordq.base import clock
from coordq.errors import Conflict


@dataclass(slots=True)
class ClaimCounts:
    """The tasks of one run, and what its agents got."""

    ids: list[str]
    won: list[str] = field(default_factory=list)
    lost: int = 0


Way = Callable[[AsyncClient, str, ClaimCounts], Awaitable[None]]


async def _by_version(
    client: AsyncClient, name: str, run: ClaimCounts, order: Sequence[str] = ()
) -> None:
    for task_id in order or run.ids:
        if len(run.won) == len(run.ids):
            return
        seen = await client.tasks.get(task_id)
        if seen.state == "ready":
            try:
                await client.tasks.claim(task_id, expected_version=seen.version, me=name)
                run.won.append(task_id)
            except Conflict:
                run.lost += 1


async def _in_random_order(client: AsyncClient, name: str, run: ClaimCounts) -> None:
    await _by_version(client, name, run, random.sample(run.ids, len(run.ids)))


async def _by_role(client: AsyncClient, name: str, run: ClaimCounts) -> None:
    while True:
        if task := await client.tasks.claim(me=name, role="reviewer", lease=600):
            run.won.append(task.id)
        elif await client.tasks.list(state="ready", limit=1):
            run.lost += 1
        else:
            return


WAYS: Final[dict[str, Way]] = {
    "by version, all oldest first (naive)": _by_version,
    "by version, each in a random order": _in_random_order,
    "by role, without versions (recommended)": _by_role,
}


def claims(server: BenchmarkServer) -> dict[str, float]:
    """Returns all figures."""
    server.flush()
    return contention(server.url, 10, 500) | contention(server.url, 100, 500)


def contention(url: str, agents: int, tasks: int) -> dict[str, float]:
    """Returns the figures of each way to claim."""
    figures = {}
    for label, way in WAYS.items():
        lost, seconds = asyncio.run(_measure(url, way, agents, tasks))
        title = f"claims, {agents} agents, {tasks} tasks, {label}"
        figures[f"{title}: lost, %"] = 100 * lost / (lost + tasks)
        figures[f"{title}: won /s"] = tasks / seconds
    return figures


async def _measure(url: str, way: Way, agents: int, tasks: int) -> tuple[int, float]:
    namespace = uuid4().hex
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(connect_async(url, namespace=namespace))
            for _ in range(agents)
        ]
        handles = await clients[0].tasks.enqueue_many([("review", {})] * tasks, role="reviewer")
        run = ClaimCounts([handle.id for handle in handles])
        began = clock.monotonic()
        await asyncio.gather(
            *(way(client, f"agent-{index}", run) for index, client in enumerate(clients))
        )
        if sorted(run.won) != sorted(run.ids):
            raise AssertionError("a task was claimed twice, or not at all")
        return run.lost, clock.monotonic() - began
