"""A compiled flow, as it is submitted: nodes in order, with their edges.

`Flow.compile` creates it, also for a flow file, and `calls.py` submits it. A compiled flow is
complete and valid, so it is not checked again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NoReturn

from coordq.base.ids import shard_of
from coordq.errors import InvalidFlow
from coordq.work.flows.condition_parser import Condition
from coordq.work.tasks.enqueue_hooks import HookedCall
from coordq.work.tasks.options.model import TaskTemplate

NODES_MAX: Final = 100_000
"""The maximum number of nodes in a flow."""
EDGES_INTO_MAX: Final = 10_000
"""The maximum number of parents of a node."""
AFTER_MAX: Final = 50
"""The maximum number of nodes in `add_tasks(after=...)`. One script call updates them all."""
CALLBACKS_MAX: Final = 100
"""The maximum number of callbacks in a flow. One script call starts them all."""
OUTCOMES: Final = ("success", "failure", "always")
"""The values of `Edge.on`: the parent's outcome that satisfies the edge."""
POLICIES: Final = ("fail", "skip", "continue", "ignore")
"""What happens to the child of a parent that failed, see `Edge.policy`."""


@dataclass(frozen=True, slots=True)
class Edge:
    """An edge from a parent to its child."""

    parent: str
    """The id of the parent."""
    on: str = "success"
    """The parent's outcome that satisfies the edge: success, failure or always.

    A "failure" edge is ignored if the parent succeeds. For a "success" edge whose parent fails, see
    `policy`.
    """
    policy: str = "fail"
    """What happens if the parent fails or is cancelled.

    With `on="success"`:

    - fail: the child is cancelled with the reason parent-failed.
    - skip: the child is skipped.
    - continue: the child runs without the parent's result.
    - ignore: the child runs if enough other parents succeed, as set by its `need` option.

    With any other `on`, the child runs after a failure anyway. There, `ignore` means that the child
    does not count as handling the failure, so the flow still fails.
    """
    condition: Condition | None = None
    """A condition on the result of the parent; if it does not hold, the edge is ignored."""


@dataclass(frozen=True, slots=True)
class NodeHooks:
    """A node's enqueue hooks. `node_hooks.py` runs them when the flow is submitted."""

    call: HookedCall
    encode: Callable[[str, dict[str, Any], Mapping[str, Any]], tuple[TaskTemplate, int, bytes]]
    """Encodes a task's name, arguments and options after enqueue hooks have edited them.

    Returns (task template, delay in milliseconds, arguments as JSON).
    """


@dataclass(frozen=True, slots=True)
class CompiledNode:
    """A node of a compiled flow."""

    id: str
    key: str
    """The node's unique name in the flow."""
    template: TaskTemplate
    """Name and options of the task. Its delay is not used; see `delay_ms`."""
    args: bytes
    """The arguments as a JSON object. References to other nodes' results come first.

    See `work/tasks/result_refs.py`.
    """
    delay_ms: int = 0
    """The delay between the end of the parents and the start of the node."""
    kind: str = "task"
    parents: tuple[Edge, ...] = ()
    need: int = 0
    """How many incoming edges must be satisfied for the node to start.

    0 is the default rule: at least one edge must be satisfied, and no parent may fail.
    """
    early: bool = False
    """Whether the node starts once `need` edges are met, without waiting for other parents."""
    cancel_losers: bool = False
    """Whether the remaining parents are cancelled when the node starts without them (`early`)."""
    fallback: str | None = None
    """The ID of the node that runs instead if this node fails with no retries left."""
    is_fallback: bool = False
    """Whether the node is another node's fallback. A fallback has no parents."""
    signal: str = ""
    """The name of the signal that a signal node waits for."""
    occurrence: int = 1
    """The node's position, from 1, among successive nodes that wait for the same signal."""
    callback_on: str = ""
    """For a callback, the flow outcome that starts it: success or failure.

    A callback's edges exist only for display.
    """
    hooks: NodeHooks | None = None

    @property
    def starts_with_flow(self) -> bool:
        """Whether the node starts as soon as its flow starts."""
        return not self.parents and not self.is_fallback and not self.callback_on

    @property
    def is_subject_to_backpressure(self) -> bool:
        """Whether the flow can only be submitted if this node's queue has room."""
        is_ended_by_redis = self.kind in ("approval", "signal", "timer")
        return not is_ended_by_redis and self.template.on_full != "force"


@dataclass(frozen=True, slots=True)
class CompiledFlow:
    """A flow that is ready to be submitted. Submitting it twice has the same effect as once."""

    id: str
    name: str
    nodes: tuple[CompiledNode, ...]
    """The nodes in topological order. A fallback comes after the node that it replaces."""
    about: dict[str, Any] = field(default_factory=dict)
    """The flow's metadata: description, labels, returns (a node key) and callbacks (node keys)."""
    ttl_s: int = 3600
    """How long the flow and its tasks are kept after the flow ends."""

    @property
    def shard(self) -> int:
        """The shard of the flow and all its tasks."""
        return shard_of(self.id)


def inherit_on_full_force(template: TaskTemplate, on_full: object) -> TaskTemplate:
    """Copies a task's `on_full` option to its flow node, but only if the value is "force".

    For any other value, the flow's own `on_full` decides what happens when a queue is full.
    """
    return replace(template, on_full="force") if on_full == "force" else template


def inherit_tenant(template: TaskTemplate, tenant: str) -> TaskTemplate:
    """Returns the template with `tenant` set, unless the template already has a tenant."""
    if not tenant or template.spec.tenant:
        return template
    return template.with_spec(replace(template.spec, tenant=tenant))


def refuse(flow: str, key: str, why: str, **facts: Any) -> NoReturn:
    """Raises InvalidFlow about a node, or about the whole flow if `key` is empty."""
    where = f"flow {flow!r}, {key!r}" if key else f"flow {flow!r}"
    raise InvalidFlow(f"{where}: {why}.", flow=flow, node=key, **facts)
