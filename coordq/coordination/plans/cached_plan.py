"""Caches a replica of a plan between one caller's calls to a server, or the runs of a driver.

A cached replica does nothing between two calls: it has no background work and no unsent edits. So
it holds no connection, needs no closing, and never restores a plan that Redis no longer has.
"""

# ruff: noqa: SLF001 - this module is a part of `client.plans`

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from coordq.coordination.plans.calls import PlanOptions
from coordq.coordination.plans.plan import AsyncPlan
from coordq.engine.async_concurrency import result_of
from coordq.errors import CoordqError, NotFound

if TYPE_CHECKING:
    from coordq.client import AsyncClient


@dataclass(slots=True)
class _PlanSlot:
    plan: AsyncPlan | None = None


@asynccontextmanager
async def cached_plan(
    client: AsyncClient,
    name: str,
    *,
    me: str,
    caller: Hashable,
    before_creating: Callable[[], Awaitable[object]] | None = None,
) -> AsyncIterator[AsyncPlan]:
    """Yields an up-to-date replica. Its edits are sent at the end of the block, or never.

    Args:
        caller: Stands for the caller and its permissions. No other caller gets the same replica.
        before_creating: If given, a missing plan is created, unless this function raises.
    """
    cache = client.plans._open_plans.get().cache
    key = "replica", caller, me, name
    slot = cache.get(key, _PlanSlot)
    # Empty the slot meanwhile, so that a concurrent call of the agent loads a replica of its own.
    plan, slot.plan = slot.plan, None
    try:
        if plan is None or not await plan._call(plan._replicator.resume):
            plan = await _load(client, name, me, before_creating)
    except CoordqError:
        cache.discard(key)
        raise
    try:
        with suppress(CoordqError):  # As in `open`, a plan is usable without its tasks' states.
            await plan._call(plan._replicator.follower.follow)
        yield plan
    finally:
        if await _flush_edits(plan):
            slot.plan = plan


async def _load(
    client: AsyncClient, name: str, me: str, before_creating: Callable[[], Awaitable[object]] | None
) -> AsyncPlan:
    plans = client.plans._open_plans.get()

    async def load(*, create: bool) -> AsyncPlan:
        loading = plans.thread.submit(lambda: plans.load(name, me, PlanOptions(), create=create))
        return AsyncPlan(client, plans, await result_of(loading))

    try:
        return await load(create=False)
    except NotFound:
        if before_creating is None:
            raise
    await before_creating()
    return await load(create=True)


async def _flush_edits(plan: AsyncPlan) -> bool:
    """Sends the unsent edits, and returns whether the replica can be used again.

    Raises if an agent's edits cannot be sent. The replica is then closed, so they never arrive.
    """
    if plan._replicator.is_closed:
        return False
    if plan.unsent:
        try:
            await plan.sync()
        except BaseException as error:
            plan._replicator.is_closed = True
            if isinstance(error, CoordqError) and plan._replica.only_follows_tasks:
                return False
            raise
    return not plan._replicator.exchange.is_deleted
