"""Runs the enqueue hooks of a flow's tasks, see work/tasks/enqueue_hooks.py."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from pydantic_core import to_json

from coordq.base.json_fields import read_json
from coordq.work.flows.model import CompiledNode, inherit_tenant
from coordq.work.tasks.calls.enqueue import EnqueueResult
from coordq.work.tasks.options.builtin_names import EXPAND
from coordq.work.tasks.result_refs import attach_inputs, split_inputs


def before_enqueue(node: CompiledNode) -> CompiledNode:
    """Runs a node's `before_enqueue` hooks and returns the edited node.

    Raises the hooks' exceptions, and InvalidInput.
    """
    if node.hooks is None:
        return node
    template, delay_ms, args = node.hooks.encode(*node.hooks.call.before())
    # Keep a tenant that the node inherited from an outer flow.
    template = inherit_tenant(template, node.template.spec.tenant)
    old_args, inputs = split_inputs(node.args)
    if node.template.spec.name != EXPAND:
        return replace(node, template=template, delay_ms=delay_ms, args=attach_inputs(args, inputs))
    # This node creates a map's tasks at run time, so they do not exist yet. Apply the hook's edits
    # to the spec and arguments that all those tasks will share.
    shared = {"spec": template.spec_line, "delay_ms": delay_ms, "args": read_json(args)}
    mapped = template.spec
    spec = replace(
        node.template.spec, queue=mapped.queue, priority=mapped.priority, tenant=mapped.tenant
    )
    map_args = attach_inputs(to_json(old_args | shared), inputs)
    return replace(node, template=node.template.with_spec(spec), args=map_args)


def after_enqueue(client: Any, nodes: Iterable[CompiledNode]) -> None:
    """Runs the `after_enqueue` hooks of nodes that have been stored in Redis.

    A map over a task's result is skipped, because its tasks do not exist yet. The worker that
    creates those tasks runs their hooks.
    """
    for node in nodes:
        if node.hooks is not None and node.template.spec.name != EXPAND:
            node.hooks.call.after(client.tasks._handle(EnqueueResult(node.id)))  # noqa: SLF001
