"""Benchmarks sessions in a real worker with two processes, which runs all agents.

The agents of a session speak in turn, and all others handle each turn. The time of a turn is from
one agent's call of `say` until the next agent's.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks.messages import quantile
from benchmarks.processes import wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import Figures
from benchmarks.workers import RunTimesFile, worker
from coordq import Agent, Context, connect, connect_async
from coordq.base import clock

SHAPES: Final = ((1, 2), (1, 3), (1, 6), (1, 8), (1, 16), (1, 64), (100, 3), (1_000, 3))
"""Sessions at once, and agents in each."""
TURNS: Final = 1_000
"""Of a single session."""
TURNS_OF_MANY: Final = 20_000
"""Of all sessions together."""
NAMES: Final = tuple(f"speaker{number}" for number in range(64))


def speaker(number: int) -> Agent:
    """The agent that speaks at this position of each round."""
    agent = Agent(NAMES[number])

    @agent.on()
    async def hear(ctx: Context, agents: int, turns: int) -> None:
        if ctx.message.turn % agents != number:
            return
        if ctx.message.turn < turns:
            await ctx.session.say({"agents": agents, "turns": turns, "at": clock.monotonic()})

    return agent


async def _measure(url: str, amount: int, agents: int, turns: int) -> tuple[float, float]:
    """Runs sessions of `turns` turns. Returns turns a second, and the p99 of a turn in ms."""
    async with await connect_async(url) as client, asyncio.timeout(600):
        talks = [
            await client.sessions.open(participants=NAMES[:agents], agent=NAMES[0], max_turns=turns)
            for _ in range(amount)
        ]
        began = clock.monotonic()
        first = {"agents": agents, "turns": turns, "at": began}
        await asyncio.gather(*(talk.say(first) for talk in talks))
        while await client.sessions.list(agent=NAMES[0], limit=1):  # noqa: ASYNC110 - polls Redis
            await asyncio.sleep(0.1)
        times = [[turn.body["at"] for turn in await talk.transcript(limit=turns)] for talk in talks]
    took = [later - before for some in times for before, later in pairwise(some)]
    return len(took) / (max(some[-1] for some in times) - began), quantile(took, 99) * 1000


def _in_new_worker(url: str, amount: int, agents: int) -> tuple[float, float]:
    """Measures with a worker that has no other agents: idle mailboxes would cost time."""
    with TemporaryDirectory() as folder, closing(RunTimesFile(1)) as unused, connect(url) as client:
        file = Path(folder, "speakers.py")
        lines = (f"{NAMES[number]} = speaker({number})" for number in range(agents))
        file.write_text("\n".join(("from benchmarks.sessions import speaker", *lines)))
        with worker(url, unused, children=2, agents=file):
            wait_until(
                lambda: sum(len(group.consumers) == 2 for group in client.bus.groups()) == agents,
                "both processes to read all mailboxes",
            )
            asyncio.run(_measure(url, 4, 2, 10))  # opens connections, and loads the scripts
            turns = TURNS if amount == 1 else TURNS_OF_MANY // amount
            return asyncio.run(_measure(url, amount, agents, turns))


def sessions(server: BenchmarkServer) -> Figures:
    """Measures turns a second and their p99, by the size and by the number of sessions."""
    figures: Figures = {}
    for amount, agents in SHAPES:
        rate, p99_ms = _in_new_worker(server.url, amount, agents)
        server.flush()
        label = f"sessions: {amount:,} of {agents} agents"
        figures |= {f"{label}, turns /s": rate, f"{label}, turn p99, ms": p99_ms}
    return figures
