"""Reads the plan of a flow, with the keys of nodes in place of their ids."""

from __future__ import annotations

import json
from typing import Any

from coordq.work.flows.flow import Flow
from coordq.work.flows.model import CompiledFlow, CompiledNode


def nodes_by_key(flow: Flow) -> dict[str, CompiledNode]:
    """The planned nodes by key."""
    return {node.key: node for node in flow.compile().nodes}


def edges(plan: CompiledFlow) -> set[tuple[str, str, str, str, str | None]]:
    """The edges as (parent key, child key, on, policy, condition)."""
    keys = {node.id: node.key for node in plan.nodes}
    return {
        (keys[e.parent], node.key, e.on, e.policy, e.condition.text if e.condition else None)
        for node in plan.nodes
        for e in node.parents
    }


def inputs(plan: CompiledFlow, key: str) -> Any:
    """The `$from` inputs of a node, with keys in place of ids."""
    node = next(node for node in plan.nodes if node.key == key)
    text = json.dumps(json.loads(node.args).get("$from", {}))
    for one in plan.nodes:
        text = text.replace(one.id, one.key)
    return json.loads(text)
