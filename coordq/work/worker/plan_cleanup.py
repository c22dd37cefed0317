"""Deletes expired plans with their results. See lua/plans/lib/expiry.lua.

Every worker does this, even without the extra `plans`, since a fleet need not have a supervisor.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

from coordq.base.ids import is_id, shard_of
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call, as_text
from coordq.engine.codes import NEEDED_AS, STATES
from coordq.errors import CoordqError

EVERY_S: Final = 60.0

_log = logging.getLogger("coordq.worker")


async def run(engine: AsyncEngine) -> None:
    """Deletes expired plans once a minute, until cancelled."""
    while True:
        await asyncio.sleep(EVERY_S)
        for shard in range(engine.shards):
            try:
                await delete_expired(engine, shard)
            except CoordqError as error:  # No warning: the heartbeat reports Redis outages.
                _log.debug("cannot delete expired plans, will retry: %s", error)


async def delete_expired(engine: AsyncEngine, shard: int) -> None:
    """Deletes the expired plans that no task needs, and completes interrupted deletions."""
    # Imported here to keep worker startup fast.
    from coordq.work.claims.calls import free_plan_results

    until_ms = b""
    while True:
        next_page = Call("plans/take_expired", shard, (until_ms,), list[Any], raw=True)
        until_ms, expired = await engine.run(next_page)
        for name, plan_id, finished_at in expired:
            if await forget_finished_drivers(engine, shard, as_text(name)):
                await engine.run(Call("plans/delete", shard, (name, plan_id, finished_at), bool))
        while await engine.run(free_plan_results(shard)):
            pass
        if not until_ms:
            return


async def forget_finished_drivers(engine: AsyncEngine, shard: int, plan: str) -> bool:
    """Unregisters each driver that no longer needs the plan. Returns True if no driver is left.

    A *driver* is a task that runs the plan. The function stops at the first driver that still needs
    the plan.
    """
    key = keys.plan_drivers(keys.root(engine.namespace, shard), plan)
    while driver_id := await engine.execute(shard, "SRANDMEMBER", key):
        if await _needs_plan(engine, as_text(driver_id)):
            return False
        await engine.execute(shard, "SREM", key, driver_id)
    return True


async def _needs_plan(engine: AsyncEngine, driver_id: str) -> bool:
    """Returns whether a plan's driver task, or a task that waited for it, can still run."""
    if not is_id(driver_id):
        return False
    shard = shard_of(driver_id)
    root = keys.root(engine.namespace, shard)
    state = await engine.execute(shard, "GETRANGE", keys.task(root, driver_id), 0, 0)
    if state and state in STATES.UNFINISHED.encode():
        return True
    # The driver task has ended. Keep the plan only if another task still needs the driver's result.
    # Do not count tasks that merely spend from the driver's budget (the score RECORD_ONLY). These
    # include the plan's own tasks, which would otherwise keep the plan from expiring.
    holders = keys.needed_by(root, driver_id)
    return bool(await engine.execute(shard, "ZCOUNT", holders, NEEDED_AS.CHILD, NEEDED_AS.OTHER))
