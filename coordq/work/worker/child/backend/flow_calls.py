"""Builds the Redis call that adds a spawned task to its parent's flow.

This module is imported on first use, so that workers without flows do not load the flow code.
"""

from __future__ import annotations

from typing import Any

from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.work.flows.calls import add_tasks
from coordq.work.flows.declared_options import prepare_nodes
from coordq.work.flows.model import CompiledNode, Edge
from coordq.work.flows.task_validation import CheckedTaskBuilder
from coordq.work.replay.context_protocols import SpawnRequest
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.origin import Origin


async def add_node(
    engine: AsyncEngine, claim: Claim, child: SpawnRequest, task_id: str
) -> Call[Any]:
    """Returns the call that adds a spawned task to its parent's flow. Raises InvalidInput."""
    builder = CheckedTaskBuilder(claim.spec.flow, {}, parent=claim.spec)
    checked = builder.check(child.key, child.task, child.args, child.options)
    key = child.key if child.has_key else f"{checked.name}.{task_id[-6:]}"
    parents = tuple(Edge(parent_id) for parent_id in child.after)
    template, delay_ms, args = checked.template, checked.delay_ms, checked.args
    if checked.hooks and child.hooks:
        template, delay_ms, args = checked.hooks.encode(*child.hooks.before())
    template = template.for_child_of(claim.id, claim.spec, Origin.of(claim))
    node = CompiledNode(task_id, key, template, args, delay_ms=delay_ms, parents=parents)
    (call,) = add_tasks(claim.spec.flow, await prepare_nodes(engine, [node]))
    return call
