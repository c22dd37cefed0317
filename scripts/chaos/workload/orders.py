"""Handlers that spawn tasks, wait for answers, and are cancelled or retried.

An `order` spawns a `charge`, sleeps until the result of that would have expired, and then waits for
two approvals and a signal, all under one key. Version 2 waits for another signal in front of these.
Each wait makes it run again from its start. Its `approver` answers until the order has ended; each
answer names its question, and no two are equal.

A `cancelled_order` has a child and a grandchild, and is cancelled by that child.

A `review` is a node of a flow with callbacks. It spawns a task that often fails the flow, and an
`operator`, who retries the flow until it has succeeded.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any, Final

from chaos.history.journal import monotonic_ms
from chaos.workload.handlers import Recorder
from chaos.workload.tasks import PERSISTENT
from coordq import Agent, Snooze
from coordq.errors import Conflict, FlowNotFound, TaskNotFound
from coordq.work.handlers.context import Context

CHARGE_TTL_S: Final = 5.0
"""The shortest time for which a result is kept."""
POLL_S: Final = 0.4
GRANDCHILD_DELAY_S: Final = 8.0
_ENDED: Final = ("succeeded", "failed", "cancelled")


def record_answer(recorder: Recorder, asker: str, question: str, answer: Any) -> None:
    """Records an answer that a task or a participant of a session was given."""
    recorder.journal.write("answer-received", asker, question, json.dumps(answer), monotonic_ms())


def add_orders(agent: Agent, recorder: Recorder, version: int) -> None:
    """Adds `order` and the tasks that it spawns."""

    @agent.task
    async def order(ctx: Context) -> None:
        """Charges once, however often it runs, and collects its answers."""
        recorder.run_began(ctx)
        me = ctx.task_id
        args = {"order_id": ctx.task_id}
        await ctx.spawn("charge", args, key="charge", result_ttl=CHARGE_TTL_S)
        await ctx.sleep(CHARGE_TTL_S + 1)
        await ctx.spawn("approver", args, key="approver", **PERSISTENT)
        if version > 1 and await ctx.patched("check"):
            record_answer(recorder, me, "checked", await ctx.wait_signal(f"checked.{me}", key="go"))
        for question in ("approval#1", "approval#2"):
            record_answer(recorder, me, question, (await ctx.wait_approval("go")).value)
        record_answer(recorder, me, "paid", await ctx.wait_signal(f"paid.{me}", key="go"))
        recorder.run_ended(ctx)

    @agent.task
    async def charge(ctx: Context, order_id: str) -> None:
        """Has a side effect."""
        recorder.run_began(ctx)
        recorder.journal.write("charged", order_id, ctx.task_id, ctx.fence)
        recorder.run_ended(ctx)

    @agent.task
    async def approver(ctx: Context, order_id: str) -> None:
        """Answers whatever an order waits for."""
        recorder.run_began(ctx)
        await _answer(ctx, order_id)
        recorder.run_ended(ctx)


async def _answer(ctx: Context, order_id: str) -> None:
    """Sends all answers and raises Snooze, unless the order has ended."""
    tasks = ctx.client.tasks
    with suppress(TaskNotFound):
        if (await tasks.get(order_id)).state not in _ENDED:
            for request in await tasks.approvals(order_id):
                with suppress(Conflict):
                    value = [order_id, "approval", ctx.fence]
                    await tasks.approve(order_id, request=request.id, value=value)
            for name in ("checked", "paid"):
                await tasks.signal(f"{name}.{order_id}", [order_id, name, ctx.fence], ttl=0)
            raise Snooze(POLL_S)


def add_cancelled_orders(agent: Agent, recorder: Recorder) -> None:
    """Adds `cancelled_order` and its descendants."""

    @agent.task
    async def cancelled_order(ctx: Context) -> None:
        """Waits for the child that cancels it."""
        recorder.run_began(ctx)
        await ctx.wait_for(await ctx.spawn("canceller", {"order_id": ctx.task_id}, **PERSISTENT))
        recorder.run_ended(ctx)

    @agent.task
    async def canceller(ctx: Context, order_id: str) -> None:
        """Spawns a task that is due much later, then cancels its own parent."""
        recorder.run_began(ctx)
        grandchild_id = await ctx.spawn("grandchild", delay=GRANDCHILD_DELAY_S)
        recorder.journal.write("descendant-added", order_id, grandchild_id)
        with suppress(TaskNotFound):
            await ctx.client.tasks.cancel(order_id)
        recorder.run_ended(ctx)

    @agent.task
    async def grandchild(ctx: Context) -> None:
        """Does nothing."""
        recorder.run_began(ctx)
        recorder.run_ended(ctx)


def add_reviews(agent: Agent, recorder: Recorder) -> None:
    """Adds `review` and the tasks that it spawns."""

    @agent.task
    async def review(ctx: Context) -> dict[str, int]:
        """Succeeds without waiting for what it has spawned."""
        recorder.run_began(ctx)
        await ctx.spawn("unreliable", max_attempts=1, delay=POLL_S)
        await ctx.spawn("operator", {"flow_id": ctx.flow_id}, detached=True, **PERSISTENT)
        recorder.run_ended(ctx)
        return {"value": 0}

    @agent.task
    async def unreliable(ctx: Context) -> None:
        """Fails every other time, by chance."""
        recorder.run_began(ctx)
        if monotonic_ms() % 2:
            raise ValueError("not this time")
        recorder.run_ended(ctx)

    @agent.task
    async def operator(ctx: Context, flow_id: str) -> None:
        """Retries a flow whenever it has failed."""
        recorder.run_began(ctx)
        with suppress(FlowNotFound):
            state = (await ctx.client.flows.get(flow_id, nodes=False)).state
            if state == "failed":
                await ctx.client.flows.retry(flow_id)
            if state != "succeeded":
                raise Snooze(POLL_S)
        recorder.run_ended(ctx)
