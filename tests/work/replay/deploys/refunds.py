"""A task that asks before it pays, and a release that has lost the question."""

from __future__ import annotations

import asyncio
from typing import Any

from coordq import Client, Context, TaskHandle
from coordq.testing import run_burst
from tests.work.replay.deploys.releases import begin, release, run

PROBLEM = (
    "The journal has the approval 'refund' (rejected by ann) next, but the handler asked for the "
    "step 'pay'"
)


async def asking(ctx: Context) -> str:
    """The old release."""
    await ctx.step("check", str, "checked")
    await ctx.wait_approval("refund")
    return await ctx.step("pay", str, "paid")


async def paying(ctx: Context) -> str:
    """The new release."""
    await ctx.step("check", str, "checked")
    return await ctx.step("pay", str, "paid without asking")


async def asking_three(ctx: Context) -> str:
    """An old release whose other approvals stay open when the first is answered."""
    await ctx.step("check", str, "checked")
    await asyncio.gather(*map(ctx.wait_approval, ("legal", "money", "risk")))
    return await ctx.step("pay", str, "paid")


def hold_all(client: Client, *, approved: int = 0) -> None:
    """Takes the enqueued tasks to their approvals, answers those, and deploys the new release.

    The first `approved` are approved by Bob, and the others rejected by Ann.
    """
    run_burst(client, release(asking))
    ids = sorted(request.task_id for request in client.tasks.approvals())
    for task_id in ids[:approved]:
        client.tasks.approve(task_id, by="bob")
    for task_id in ids[approved:]:
        client.tasks.reject(task_id, by="ann")
    run_burst(client, release(paying))


def held_refund(client: Client, **options: Any) -> TaskHandle[Any]:
    """Returns a task that is held at a rejection."""
    handle = client.tasks.enqueue("job", **options)
    hold_all(client)
    assert handle.describe().held
    return handle


def held_with_open_waits(client: Client) -> TaskHandle[Any]:
    """Returns a held task that has had the approval "legal", and still waits for two others."""
    handle = begin(client, asking_three)
    client.tasks.approve(handle.id, key="legal", by="bob")
    assert run(client, handle, paying).held
    return handle
