"""Tasks and messages that are sent just before a long pause of Redis, and run until after it.

They end at a given moment and not after a given time, so that a repeated run is short. Each task
has one attempt, so an error or a timeout that the pause causes makes it a dead letter.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from pathlib import Path
from typing import Final

from chaos.history.journal import Journal, monotonic_ms, seconds_until
from chaos.workload.handlers import Recorder
from chaos.workload.listeners import TOPICS
from chaos.workload.tasks import WITNESSES
from coordq import Agent, Client, new_id
from coordq.fleet.bus.channel import shard_of_channel
from coordq.work.handlers.context import Context
from coordq.work.limits.model import LIMITS_SHARD

LIMITERS: Final = ("permits:witness", "permits:witness", "alone:witness", "ordered:witness")
"""One more plain task runs with each of these."""
CHANNELS: Final = ("@ada", "@bob", TOPICS[0])
"""They reach an async listener, one in a thread, and an ordered and an unordered group."""
BETWEEN_CALLS_S: Final = 0.3


def send_witnesses(client: Client, folder: Path, until_ms: int, timeout_s: float) -> None:
    """Sends one of each kind, ahead of any backlog. Raises CoordqError.

    `timeout_s` is for the tasks that wait for Redis, which must not count against it.
    """
    shards = client.engine.shards
    plain, _, _, *waiting = WITNESSES
    tasks = [(name, "", shard) for name in WITNESSES for shard in range(shards)]
    tasks += [(plain, limiter, LIMITS_SHARD) for limiter in LIMITERS]
    body = {"until_ms": until_ms}
    with closing(Journal(folder / "producer-witnesses.journal")) as journal:
        items = []
        for name, limiter, shard in tasks:
            options = {"id": new_id(shard), "priority": "critical", "max_attempts": 1}
            limits = {"limits": (limiter,)} if limiter else {}
            timeout = {"timeout": timeout_s} if name in waiting else {}
            journal.write("enqueueing", options["id"], "-", limiter or "-")
            items.append((name, body, options | limits | timeout))
        client.tasks.enqueue_many(items)
        for channel in CHANNELS:
            message_id = new_id(shard_of_channel(channel, shards))
            journal.write("publishing", message_id)
            client.bus.publish(channel, body, priority="critical", id=message_id)


def add_witnesses(agent: Agent, recorder: Recorder) -> None:
    """Adds the tasks of WITNESSES."""

    @agent.task
    async def plain_witness(ctx: Context, until_ms: int) -> None:
        """Needs nothing from Redis."""
        recorder.run_began(ctx)
        await asyncio.sleep(seconds_until(until_ms))
        recorder.run_ended(ctx)

    @agent.task
    def thread_witness(ctx: Context, until_ms: int) -> None:
        """Blocks a thread."""
        recorder.run_began(ctx)
        time.sleep(seconds_until(until_ms))
        recorder.run_ended(ctx)

    @agent.task
    async def step_witness(ctx: Context, until_ms: int) -> None:
        """Is inside one step all the time, as during a call to a model."""
        recorder.run_began(ctx)
        await ctx.step("model", lambda: asyncio.sleep(seconds_until(until_ms)))
        recorder.run_ended(ctx)

    _add_waiting_witnesses(agent, recorder)


def _add_waiting_witnesses(agent: Agent, recorder: Recorder) -> None:
    @agent.task
    async def steps_witness(ctx: Context, until_ms: int) -> None:
        """Ends a step while Redis is silent. The journal decides on the number, for replays."""

        async def is_over() -> bool:
            await asyncio.sleep(BETWEEN_CALLS_S)
            return monotonic_ms() >= until_ms

        recorder.run_began(ctx)
        while not await ctx.step("tool", is_over):
            pass
        recorder.run_ended(ctx)

    @agent.task
    async def client_witness(ctx: Context, until_ms: int) -> None:
        """Calls Redis while it is silent."""
        recorder.run_began(ctx)
        while monotonic_ms() < until_ms:
            await ctx.client.tasks.get(ctx.task_id)
            await asyncio.sleep(BETWEEN_CALLS_S)
        recorder.run_ended(ctx)
