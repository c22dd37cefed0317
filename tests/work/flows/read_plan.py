"""Reads the plan of a flow, with the keys of steps in place of their ids."""

from __future__ import annotations

import json
from typing import Any

from coordq.work.flows.flow import Flow
from coordq.work.flows.model import FlowPlan, PlannedStep


def steps_by_key(flow: Flow) -> dict[str, PlannedStep]:
    """The planned steps by key."""
    return {step.key: step for step in flow.plan().steps}


def edges(plan: FlowPlan) -> set[tuple[str, str, str, str, str | None]]:
    """The edges as (parent key, child key, on, policy, condition)."""
    keys = {step.id: step.key for step in plan.steps}
    return {
        (keys[e.parent], step.key, e.on, e.policy, e.condition.text if e.condition else None)
        for step in plan.steps
        for e in step.parents
    }


def inputs(plan: FlowPlan, key: str) -> Any:
    """The `$from` inputs of a step, with keys in place of ids."""
    step = next(step for step in plan.steps if step.key == key)
    text = json.dumps(json.loads(step.args).get("$from", {}))
    for one in plan.steps:
        text = text.replace(one.id, one.key)
    return json.loads(text)
