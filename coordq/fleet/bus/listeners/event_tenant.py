"""Looks up the tenant of a task or flow, so that a listener of its events runs as that tenant.

Events do not store the tenant. The tenant is read from Redis just before a listener runs, so events
without a listener cost nothing extra.
"""

from __future__ import annotations

from contextlib import suppress

from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import FlowNotFound, InvalidInput, TaskNotFound, UnrecognizedData
from coordq.work.flows.lookup import get_flow_view
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.events.model import UNKNOWN_TENANT
from coordq.work.tasks.options.builtin_names import RESERVED


async def read_task_tenant(engine: AsyncEngine, shard: int, task_id: str) -> str:
    """Returns a task's tenant, or "" if it has none.

    Returns UNKNOWN_TENANT if the task can no longer be read and its shard has tenants.
    """
    with suppress(TaskNotFound, UnrecognizedData, InvalidInput):
        return (await engine.run(get_task(task_id))).task.spec.tenant
    return await _tenant_of_deleted(engine, shard)


async def read_flow_tenant(engine: AsyncEngine, shard: int, flow_id: str) -> str:
    """Returns the tenant that all tasks of a flow share, or "" if there is none.

    Returns UNKNOWN_TENANT if the flow can no longer be read and its shard has tenants.
    """
    key = keys.flow_ids(keys.root(engine.namespace, shard), flow_id)
    first_id = await engine.execute_text(shard, "LINDEX", key, 0) or ""
    with suppress(TaskNotFound, FlowNotFound, UnrecognizedData, InvalidInput):
        first = (await engine.run(get_task(first_id))).task
        # A flow has a tenant only if all of its tasks share that tenant. So if the first task has
        # no tenant, the flow has none either. Built-in nodes such as timers are ignored, since they
        # may have no tenant even in a tenant's flow.
        if not first.spec.tenant and not first.name.startswith(RESERVED):
            return ""  # Avoid reading all nodes in the common case.
        flow = await get_flow_view(engine, flow_id, nodes=True)
        tenants = {node.tenant or "" for node in flow.nodes if not node.name.startswith(RESERVED)}
        return tenants.pop() if len(tenants) == 1 else ""
    return await _tenant_of_deleted(engine, shard)


async def _tenant_of_deleted(engine: AsyncEngine, shard: int) -> str:
    tenants = keys.tenants(keys.root(engine.namespace, shard))
    return UNKNOWN_TENANT if await engine.execute(shard, "EXISTS", tenants) else ""
