"""Copies the steps of one flow into another, for `Flow.include`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from coordq.work.flows.edges import EdgeBuilder, EdgeOptions, check_key
from coordq.work.flows.model import refuse
from coordq.work.flows.step import (
    FirstResult,
    FlowProtocol,
    Link,
    Step,
    StepGroup,
    StepResult,
    StepSpec,
    Value,
)


def copy_steps(
    flow: FlowProtocol, prefix: str, specs: Mapping[Step, StepSpec], after: tuple[Link, ...]
) -> list[StepSpec]:
    """Copies of steps that belong to `flow`, with `prefix` before their keys.

    after: parents of the steps that have none. Raises InvalidFlow for a callback: it would have to
    wait for the whole outer flow.
    """
    copies = {
        step: Step(flow, check_key(flow.name, f"{prefix}.{step.key}"), step.name, step.kind)
        for step in specs
    }
    return [_copy(flow, spec, copies, after) for spec in specs.values()]


def _copy(
    flow: FlowProtocol, spec: StepSpec, copies: Mapping[Step, Step], after: tuple[Link, ...]
) -> StepSpec:
    step = copies[spec.step]
    if spec.callback_on:
        refuse(
            flow.name, step.key, f"on_{spec.callback_on} is about a whole flow: it stays outside"
        )
    edges = {copies[parent]: replace(edge) for parent, edge in spec.edges.items()}
    if not edges and spec.fallback_of is None:
        edges = EdgeBuilder(flow, step.key, EdgeOptions(after=after)).build({})
    return replace(
        spec,
        step=step,
        edges=edges,
        inputs=_copy_inputs(flow, spec.inputs, copies),
        fallback=None if spec.fallback is None else copies[spec.fallback],
        fallback_of=None if spec.fallback_of is None else copies[spec.fallback_of],
        map_args=None if spec.map_args is None else {**spec.map_args, "key": step.key},
        map_inputs=_copy_inputs(flow, spec.map_inputs, copies),
    )


def _copy_inputs(
    flow: FlowProtocol, inputs: Mapping[str, Value], copies: Mapping[Step, Step]
) -> dict[str, Value]:
    return {name: _copy_value(flow, value, copies) for name, value in inputs.items()}


def _copy_value(flow: FlowProtocol, value: Value, copies: Mapping[Step, Step]) -> Value:
    match value:
        case StepResult():
            return replace(value, step=copies[value.step])
        case FirstResult():
            return FirstResult(tuple(replace(one, step=copies[one.step]) for one in value.inputs))
        case StepGroup():
            over = None if value.over is None else copies[value.over]
            steps = () if over is not None else tuple(copies[one] for one in value)
            return StepGroup(flow, steps, over=over, mark=value.mark)
        case _:
            copied = [_copy_value(flow, one, copies) for one in value]
            return [one for one in copied if isinstance(one, StepResult | FirstResult)]
