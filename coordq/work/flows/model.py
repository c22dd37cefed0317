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
from coordq.work.tasks.options import TaskTemplate

NODES_MAX: Final = 100_000
"""Nodes of one flow."""
EDGES_INTO_MAX: Final = 10_000
"""Parents of one node."""
AFTER_MAX: Final = 50
"""Existing nodes that an addition to a running flow comes after; one script changes them all."""
CALLBACKS_MAX: Final = 100
"""Callbacks of one flow; one script starts them all."""
OUTCOMES: Final = ("success", "failure", "always")
"""The outcomes of a parent with which an edge is met."""
POLICIES: Final = ("fail", "skip", "continue", "ignore")
"""What happens to the child of a parent that failed, see `Edge.policy`."""


@dataclass(frozen=True, slots=True)
class Edge:
    """An edge from a parent to its child."""

    parent: str
    """The id of the parent."""
    on: str = "success"
    """success, failure or always. With any other outcome of the parent the edge is ignored."""
    policy: str = "fail"
    """For a success edge whose parent failed or was cancelled: fail (the child is cancelled with
    the reason parent-failed), skip (it is skipped), continue (it runs, without a result), ignore
    (the child runs if `want` other parents succeed).
    For other edges: ignore means that the child does not handle the failure of the parent."""
    condition: Condition | None = None
    """A condition on the result of the parent; if it does not hold, the edge is ignored."""


@dataclass(frozen=True, slots=True)
class NodeHooks:
    """The enqueue hooks of a node, which `node_hooks.py` runs when it is submitted."""

    call: HookedCall
    encode: Callable[[str, dict[str, Any], Mapping[str, Any]], tuple[TaskTemplate, int, bytes]]
    """Turns the edited name, arguments and options into a template, a delay in ms, and JSON."""


@dataclass(frozen=True, slots=True)
class CompiledNode:
    """A node of a compiled flow."""

    id: str
    key: str
    """Name in the flow."""
    template: TaskTemplate
    """Name and options of the task. Its delay is not used; see `delay_ms`."""
    args: bytes
    """A JSON object that begins with the inputs, see `work/tasks/result_refs.py`."""
    delay_ms: int = 0
    """Delay after the end of the parents."""
    kind: str = "task"
    parents: tuple[Edge, ...] = ()
    need: int = 0
    """How many edges must be met; 0 means at least one, and that no parent may fail."""
    early: bool = False
    """Whether it starts when `want` edges are met, without waiting for the other parents."""
    cancel_losers: bool = False
    """Whether an early start cancels the other parents."""
    fallback: str | None = None
    """The id of the node that runs in its place when it fails with no retries left."""
    is_fallback: bool = False
    """Whether it is the fallback of another node. Then it has no parents."""
    signal: str = ""
    """The signal that it waits for."""
    occurrence: int = 1
    """Its number among nodes that wait for this signal one after the other."""
    callback_on: str = ""
    """success or failure: the flow's outcome that starts it. Its edges are drawn, never fired."""
    hooks: NodeHooks | None = None

    @property
    def starts_with_flow(self) -> bool:
        """Whether it waits for nothing but the start of its flow."""
        return not self.parents and not self.is_fallback and not self.callback_on

    @property
    def is_subject_to_backpressure(self) -> bool:
        """Whether a full queue holds back its flow."""
        is_ended_by_redis = self.kind in ("approval", "signal", "timer")
        return not is_ended_by_redis and self.template.on_full != "force"


@dataclass(frozen=True, slots=True)
class CompiledFlow:
    """A flow that is ready to be submitted. Submitting it twice has the same effect as once."""

    id: str
    name: str
    nodes: tuple[CompiledNode, ...]
    """Each after its parents, and each fallback after the node that it belongs to."""
    about: dict[str, Any] = field(default_factory=dict)
    """description (text), labels (texts by name), returns (the key of a node), callbacks (keys
    of nodes)."""
    ttl_s: int = 3600
    """How long the flow and its tasks are kept after its end."""

    @property
    def shard(self) -> int:
        """The shard of the flow and all its tasks."""
        return shard_of(self.id)


def inherit_on_full_force(template: TaskTemplate, on_full: object) -> TaskTemplate:
    """Keeps a task's `on_full="force"`. Its other values give way to that of the flow's start."""
    return replace(template, on_full="force") if on_full == "force" else template


def inherit_tenant(template: TaskTemplate, tenant: str) -> TaskTemplate:
    """Returns the template of a node with this tenant, unless it has one of its own."""
    if not tenant or template.spec.tenant:
        return template
    return template.with_spec(replace(template.spec, tenant=tenant))


def refuse(flow: str, key: str, why: str, **facts: Any) -> NoReturn:
    """Raises InvalidFlow about a node, or about the whole flow if `key` is empty."""
    where = f"flow {flow!r}, {key!r}" if key else f"flow {flow!r}"
    raise InvalidFlow(f"{where}: {why}.", flow=flow, node=key, **facts)
