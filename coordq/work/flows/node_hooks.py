"""Runs the enqueue hooks of a flow's tasks, see work/tasks/enqueue_hooks.py."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from pydantic_core import to_json

from coordq.base.json_fields import read_json
from coordq.work.flows.model import CompiledNode, inherit_tenant
from coordq.work.tasks.builtin_names import EXPAND
from coordq.work.tasks.calls.enqueue import EnqueueResult
from coordq.work.tasks.result_refs import attach_inputs, split_inputs


def before_enqueue(node: CompiledNode) -> CompiledNode:
    """Returns a node as its hooks have edited it. Raises what they raise, and InvalidInput."""
    if node.hooks is None:
        return node
    template, delay_ms, args = node.hooks.encode(*node.hooks.call.before())
    template = inherit_tenant(template, node.template.spec.tenant)  # that of an outer flow
    old_args, inputs = split_inputs(node.args)
    if node.template.spec.name != EXPAND:
        return replace(node, template=template, delay_ms=delay_ms, args=attach_inputs(args, inputs))
    # The tasks of a map over a result do not exist yet, so the hooks have edited what they share.
    shared = {"spec": template.spec_line, "delay_ms": delay_ms, "args": read_json(args)}
    mapped = template.spec
    spec = replace(
        node.template.spec, queue=mapped.queue, priority=mapped.priority, tenant=mapped.tenant
    )
    map_args = attach_inputs(to_json(old_args | shared), inputs)
    return replace(node, template=node.template.with_spec(spec), args=map_args)


def after_enqueue(client: Any, nodes: Iterable[CompiledNode]) -> None:
    """Tells the hooks of nodes that were stored. A worker does that for the tasks of its map."""
    for node in nodes:
        if node.hooks is not None and node.template.spec.name != EXPAND:
            node.hooks.call.after(client.tasks._handle(EnqueueResult(node.id)))  # noqa: SLF001
