"""The calls by which a handler adds tasks to its flow, or tasks that wait for others.

A worker imports this module, and with it the code of flows, when a handler first does so.
"""

from __future__ import annotations

from typing import Any

from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.work.flows.calls import add_dependent_task, add_tasks
from coordq.work.flows.declared_options import prepare_nodes
from coordq.work.flows.model import CompiledNode, Edge
from coordq.work.flows.task_validation import CheckedTaskBuilder
from coordq.work.handlers.context_protocols import SpawnRequest
from coordq.work.tasks.calls.enqueue import TaskRequest


async def add_node(engine: AsyncEngine, claim: Any, child: SpawnRequest, task_id: str) -> Call[Any]:
    """Returns the call that adds a child to the claim's flow. Raises InvalidInput."""
    nodes = await prepare_nodes(engine, [_flow_node(claim, child, task_id)])
    (call,) = add_tasks(claim.spec.flow, nodes)
    return call


def add_waiting_task(request: TaskRequest, child: SpawnRequest, *, delay_ms: int) -> Call[Any]:
    """Returns the call that adds a child outside a flow, which waits for `child.after`."""
    return add_dependent_task(request, _edges(child), delay_ms=delay_ms)


def _flow_node(claim: Any, child: SpawnRequest, task_id: str) -> CompiledNode:
    """Returns the task as a node of the claim's flow. Raises the InvalidInput errors."""
    checked = CheckedTaskBuilder(claim.spec.flow, {}).check(
        child.key, child.task, child.args, child.options
    )
    key = child.key if child.has_key else f"{checked.name}.{task_id[-6:]}"
    parents = _edges(child)
    template = checked.template.for_child_of(claim.id, claim.spec)
    return CompiledNode(
        task_id, key, template, checked.args, delay_ms=checked.delay_ms, parents=parents
    )


def _edges(child: SpawnRequest) -> tuple[Edge, ...]:
    return tuple(Edge(parent_id) for parent_id in child.after)
