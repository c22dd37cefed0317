"""Applies the policy to flows: each of their tasks is checked as if the caller enqueued it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from weakref import WeakValueDictionary

from coordq.base.ids import as_id
from coordq.errors import FlowNotFound, PayloadTooLarge
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.flow_tasks import FlowEntry, expanded_sizes, find_entries
from coordq.interfaces.policy.nesting import check_nesting
from coordq.interfaces.policy.options import RESULT_TTL_S, check_options
from coordq.interfaces.policy.queue_room import check_room
from coordq.interfaces.policy.tokens import Caller, permission_denied
from coordq.work.flows.file.parser import load_data, parse_standalone
from coordq.work.flows.file.values import FieldReader
from coordq.work.flows.flow import Flow
from coordq.work.flows.node import NodeResult, NodeSpec, inputs_of
from coordq.work.flows.resolve_inputs import FALLBACKS_MAX
from coordq.work.flows.status.view import GONE, FlowView
from coordq.work.tasks.ambiguous_values import from_yaml, split_readings
from coordq.work.tasks.builtin_names import RESERVED, SYNTHESIZE
from coordq.work.tasks.model import Task
from coordq.work.tasks.option_table import NAMES
from coordq.work.tasks.options import DEFAULTS, merge_options
from coordq.work.tasks.result_refs import Mark

CALLER_LABEL: Final = "coordq-caller"
"""The label of a flow that says who has started it."""
INPUT_REPEATS_MAX: Final = 32
"""How often a node may take the result of one task. Its worker needs memory for each copy."""
_READER: Final = FieldReader(Path("flow"))
_flow_locks: WeakValueDictionary[object, asyncio.Lock] = WeakValueDictionary()


@dataclass(slots=True)
class QueueDemand:
    """The tasks and bytes that a flow brings, by queue."""

    tasks: Counter[str] = field(default_factory=Counter)
    bytes: Counter[str] = field(default_factory=Counter)
    expanded_bytes: int = 0
    """The most that the whole flow can need, with its maps over results."""

    async def check_room(self, policy: CallerPolicy) -> None:
        """Raises QueueFull unless each queue has room for its part."""
        for queue, tasks in self.tasks.items():
            await check_room(policy.client.engine, queue, tasks, self.bytes[queue])


async def run_flow(policy: CallerPolicy, content: dict[str, Any]) -> str:
    """Runs the data of a flow file for a caller, and returns the flow's id."""
    # One flow of a caller at a time: several would all see the same room, and all need memory.
    turn = _flow_locks.setdefault((asyncio.get_running_loop(), policy.caller), asyncio.Lock())
    async with turn:
        flow, demand = await check_flow(policy, content, {})
        await demand.check_room(policy)
        flow.about["labels"][CALLER_LABEL] = policy.caller.name
        return (await policy.client.flows.run(flow, on_full="force")).id


async def check_flow(
    policy: CallerPolicy, content: str | dict[str, Any], item_options: Mapping[str, Any]
) -> tuple[Flow, QueueDemand]:
    """Checks the text or data of a flow file, and builds the flow with the caller's tenant.

    Args:
        item_options: Those of the plan's item that has the flow.
    """
    policy.require("write")
    data = flow_data(content) if isinstance(content, str) else content
    check_nesting(data)
    data = deepcopy(data)
    own_options = _READER.mapping("options", data.get("options", {}))
    defaults = merge_options(item_options, _READER.options("options", own_options, NAMES))
    entries = find_entries(data)
    sizes = expanded_sizes(entries, defaults)
    demand = QueueDemand(expanded_bytes=sum(sizes))
    for entry, size in zip(entries, sizes, strict=True):
        with _READER.errors_at(entry.place):
            queue = await _check_entry(policy, entry, defaults)
        if entry.name is not None:
            demand.tasks[queue] += entry.copies
            demand.bytes[queue] += 1 if entry.maps_over_result else size
    flow = parse_standalone(data, "flow", item_options)
    if flow.ttl_s > RESULT_TTL_S:
        raise permission_denied("A caller's flow has a `ttl` of at most a day.", option="ttl")
    for spec in flow.specs.values():
        _check_repeated_inputs(spec)
        _check_fallbacks(flow, spec)
        if policy.caller.is_restricted:
            _check_restricted_node(spec)
    return flow, demand


def flow_data(content: str | dict[str, Any]) -> dict[str, Any]:
    """Returns the data of a flow file, as a copy that may be changed."""
    return load_data(content, _READER.path, {}) if isinstance(content, str) else deepcopy(content)


async def _check_entry(policy: CallerPolicy, entry: FlowEntry, defaults: Mapping[str, Any]) -> str:
    """Checks an entry, gives it the caller's tenant, and returns its queue."""
    own_options = _READER.options(entry.place, entry.fields, known=entry.fields)
    options = merge_options(defaults, own_options)
    declared: Mapping[str, Any] = {}
    for args in entry.arguments():
        policy.count_arguments(args)
    if entry.name is None:
        check_options(policy.caller, entry.place, options, declared)
        await policy.check_requirements(options)
    elif definition := await policy.check_task(entry.name, options):
        declared = definition.options
        deferred = entry.inputs
        if entry.maps_over_result:
            deferred.append(str(entry.map.get("into") or "*"))
        await _check_arguments(policy, definition.name, entry, deferred)
    if policy.caller.tenant:
        entry.fields["tenant"] = policy.caller.tenant
    return str(merge_options(declared, options).get("queue", DEFAULTS.queue))


async def _check_arguments(
    policy: CallerPolicy, name: str, entry: FlowEntry, deferred: list[str]
) -> None:
    check = policy.client.catalog.check_arguments
    for args in entry.arguments():
        await asyncio.sleep(0)  # a map can have thousands of tasks, and other requests must go on
        # In YAML, an unquoted 1.10 is text or a number, as the handler wants.
        values, options = split_readings({key: from_yaml(value) for key, value in args.items()}, {})
        await check(name, values, deferred=deferred, headers=options.get("headers"))


def _inputs(spec: NodeSpec) -> list[NodeResult]:
    values = [*spec.inputs.values(), *spec.map_inputs.values()]
    return [result for value in values for result in inputs_of(value)]


def _check_repeated_inputs(spec: NodeSpec) -> None:
    for parent, count in Counter(result.node for result in _inputs(spec)).items():
        if count > INPUT_REPEATS_MAX:
            raise PayloadTooLarge(
                f"{spec.node.key!r} takes the result of {parent.key!r} {count:,} times, and "
                f"{INPUT_REPEATS_MAX} are allowed. Pass the whole result once."
            )


def _check_fallbacks(flow: Flow, spec: NodeSpec) -> None:
    """Refuses a chain of fallbacks that would block Redis, which skips it in one call."""
    last = spec
    for _ in range(FALLBACKS_MAX + 1):
        if last.fallback is None:
            return
        last = flow.specs[last.fallback]
    raise PayloadTooLarge(
        f"{spec.node.key!r} has too many fallbacks. Give at most {FALLBACKS_MAX}."
    )


def _check_restricted_node(spec: NodeSpec) -> None:
    """Refuses the nodes that would show a caller what it may not read."""
    key = spec.node.key
    if spec.signal:
        raise permission_denied(
            f"{key!r} waits for a signal, and signals are shared by all tenants and tasks. A token "
            "that is limited to some of them cannot run this flow."
        )
    marks = {result.mark for result in _inputs(spec)}
    if marks & {Mark.ERROR, Mark.SETTLED} and spec.node.name != SYNTHESIZE:
        raise permission_denied(
            f"{key!r} takes the error of a task as an input, and this token may not read errors. "
            "Use `after` with `on: failure` instead."
        )


async def get_task_or_flow(policy: CallerPolicy, subject_id: str) -> Task | FlowView:
    """Returns a task or a flow. Raises TaskNotFound unless the caller may see one with this id."""
    caller = policy.caller
    subject_id = as_id(subject_id)
    if task := await policy.find_task(subject_id):
        return task
    if policy.can_exist(subject_id):
        with suppress(FlowNotFound):
            flow = await policy.client.flows.get(subject_id, nodes=caller.is_restricted)
            if not caller.is_restricted or _may_see(caller, flow):
                return flow
    raise await policy.missing_task_error(subject_id)


def visible_result(caller: Caller, flow: FlowView, result: Any) -> Any:
    """Returns the result of a flow without those of unlisted tasks, which its nodes can spawn."""
    if flow.returns:  # a spawned task cannot be that node
        return result
    return {
        key: result[key]
        for key, node in flow.last_nodes().items()
        if key in result and (caller.has_task(node.name) or node.name.startswith(RESERVED))
    }


def _may_see(caller: Caller, flow: FlowView) -> bool:
    with_handler = [node for node in flow.nodes if not node.name.startswith(RESERVED)]
    # Waits do not get the options of their flow, so they often have no tenant.
    tenants = {node.tenant for node in with_handler if node.state != GONE}
    tenants |= {node.tenant for node in flow.nodes if node.tenant}
    if caller.tenant and tenants != {caller.tenant}:
        return False
    # Its own flow stays visible when a node spawns a task that the caller could not start.
    is_own = flow.about.get("labels", {}).get(CALLER_LABEL) == caller.name
    return is_own or all(caller.has_task(node.name) for node in with_handler or flow.nodes)
