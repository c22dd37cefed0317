"""Dynamic maps: the built-in task `coordq.expand` adds a task per item of a parent's result.

The list of items exists only when the parent has ended. Until then, a single `coordq.expand` node
stands for the whole map. The node has these arguments:

- `over`: the list of items. `result_refs.fill` takes it from the parent's result.
- `key`: the prefix of the new tasks' keys. "audit" gives "audit.0", "audit.1" and so on.
- `spec`: the encoded name and options that the new tasks share.
- `delay_ms`: the delay of each new task.
- `args`: the plain arguments that the new tasks share.
- `inputs`: the shared arguments that are references to the results of other tasks.
- `into`: the parameter that receives the item. If it is null, each item is a dict of arguments.
- `then`: the nodes that wait for all the new tasks, each as [<id>, <on>, <policy>]. See `Edge`.

Normally any worker can run the node. But an `after_enqueue` hook needs the mapped task's code. In
that case the node requires the task's name as a role, so only workers with that task claim it.

The worker adds the tasks and edges to the flow atomically, with lua/flows/add_tasks.lua. The node's
result is the list of the new task IDs, through which later tasks find the map's results. The nodes
in `then` also wait for this node, so none can start before all edges exist.

Each new task's ID is derived from the node's ID and the item's index. So running the node again
after a crash creates no duplicates.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

from coordq.base.ids import child_id
from coordq.errors import InvalidArguments
from coordq.work.flows.model import EDGES_INTO_MAX, CompiledNode, Edge, inherit_tenant
from coordq.work.tasks.options.model import TaskTemplate
from coordq.work.tasks.options.spec import read_spec
from coordq.work.tasks.result_refs import attach_inputs
from coordq.work.values.blob_reference import VALUE_MAX
from coordq.work.values.payload import dump_args


@dataclass(frozen=True, slots=True)
class Expansion:
    """The tasks and edges that a map adds to its flow."""

    nodes: tuple[CompiledNode, ...]
    """The new tasks. They have no parents, so they can run immediately."""
    edges: tuple[tuple[str, Edge], ...]
    """The edges from the new tasks to the map's children, as (child ID, edge)."""

    @property
    def result(self) -> list[str]:
        """The result of the node: the ids of its tasks, in the order of the list."""
        return [node.id for node in self.nodes]


def expand(task_id: str, args: Mapping[str, Any], tenant: str = "") -> Expansion:
    """Returns the tasks that the map node `task_id` creates. The result is deterministic.

    The tasks inherit the node's `tenant` unless they have their own.

    Raises InvalidArguments, which a retry cannot fix, and PayloadTooLarge.
    """
    items = args.get("over")
    if not isinstance(items, list):
        _refuse(args, f"its input is {type(items).__name__}, not a list")
    if len(items) > EDGES_INTO_MAX:
        _refuse(args, f"it maps over {len(items):,} items; {EDGES_INTO_MAX:,} are allowed")
    template = TaskTemplate(
        spec=read_spec(args["spec"].encode()),
        spec_line=args["spec"],
        delay="0",
        on_full="force",
        on_full_timeout_s=0,
        reject_duplicate=False,
    )
    template = inherit_tenant(template, tenant)
    nodes = tuple(
        CompiledNode(
            id=child_id(task_id, str(index)),
            key=f"{args['key']}.{index}",
            template=template,
            args=_item_args(args, index, item, template.spec.name),
            delay_ms=args["delay_ms"],
        )
        for index, item in enumerate(items)
    )
    edges = tuple(
        (child, Edge(node.id, on, policy)) for child, on, policy in args["then"] for node in nodes
    )
    return Expansion(nodes, edges)


def _item_args(args: Mapping[str, Any], index: int, item: Any, name: str) -> bytes:
    item_args = {args["into"]: item} if args["into"] is not None else item
    if not isinstance(item_args, Mapping):
        _refuse(args, f"item {index} is not an object of arguments: give into= to name a parameter")
    inputs = {param: ref for param, ref in args["inputs"].items() if param not in item_args}
    return attach_inputs(dump_args(name, {**args["args"], **item_args}, VALUE_MAX), inputs)


def _refuse(args: Mapping[str, Any], why: str) -> NoReturn:
    key = json.dumps(args.get("key"))
    raise InvalidArguments(f"The map {key} cannot be expanded: {why}.", task=args.get("key"))
