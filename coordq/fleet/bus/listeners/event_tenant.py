"""Finds the tenant for which a listener handles the event of a task.

Events do not store it, so that only those who listen to them pay for it.
"""

from __future__ import annotations

from contextlib import suppress

from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import InvalidInput, TaskNotFound, UnrecognizedData
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.events.model import UNKNOWN_TENANT


async def read_event_tenant(engine: AsyncEngine, shard: int, task_id: str) -> str:
    """Returns the tenant of a task, "" if it has none, or UNKNOWN_TENANT."""
    with suppress(TaskNotFound, UnrecognizedData, InvalidInput):
        return (await engine.run(get_task(task_id))).task.spec.tenant
    tenants = keys.tenants(keys.root(engine.namespace, shard))
    return UNKNOWN_TENANT if await engine.execute(shard, "EXISTS", tenants) else ""
