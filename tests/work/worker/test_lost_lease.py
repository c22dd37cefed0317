"""A worker stops the handler of a task whose lease it has lost."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace

from coordq import Agent, Client, Context
from coordq.engine import keys
from coordq.testing import InProcessWorker
from coordq.work.tasks.calls.heartbeat import reclaim_expired
from tests.waiting import wait_until


def take_lease_away(client: Client, claim: str) -> bool:
    """Lets a lease expire and takes it back. Returns False if a heartbeat came in between."""
    leases = keys.lease(keys.root(client.namespace, 0))
    client.engine.execute(0, "ZADD", leases, "XX", 1, claim)
    client.engine.run(reclaim_expired(0))
    return client.engine.execute(0, "ZSCORE", leases, claim) is None


def test_a_handler_is_cancelled_when_its_lease_is_lost(client: Client) -> None:
    """It never calls Redis, so without the heartbeat it would go on beside the next run."""
    agent = Agent("holder")
    fences: list[int] = []
    stopped = threading.Event()

    @agent.task
    async def hold(ctx: Context) -> str:
        fences.append(ctx.fence)
        if len(fences) > 1:
            return "second run"
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            stopped.set()
        return "first run"

    worker = InProcessWorker(client, agent, concurrency=1, drain_timeout=0)
    # A worker compares its claims once per lease, and that of a test lasts an hour.
    worker._settings = replace(worker._settings, lease_s=10)
    with worker:
        handle = hold.enqueue(client)
        fence, *_ = wait_until(lambda: fences, what="the first run")

        wait_until(lambda: take_lease_away(client, f"{handle.id}|{fence}"))

        wait_until(stopped.is_set, what="the cancel of the first run")
        assert handle.result(timeout=60) == "second run"
    assert fences[1] > fence
