"""A snapshot of a flow that was submitted: its counters, its nodes and their edges.

The counters cost the same for ten nodes and ten thousand. Nodes and edges are read page by page,
and only on request.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, ClassVar, Final

from coordq.base.ids import created_ms
from coordq.base.json_fields import JSONFields, read_json
from coordq.base.untrusted_data import check_shape, read_int, read_ms, reading
from coordq.engine.codes import CALLBACK, FLAG, OPTION
from coordq.work.tasks.model import BY_LETTER, TaskState
from coordq.work.tasks.options.builtin_names import EMPTY, EXPAND
from coordq.work.tasks.record import StatusField, status_fields
from coordq.work.values.blob_reference import inline_part

SKIPPED: Final = "skipped"
"""The state of a node that did not run because of a condition or its parents' outcome.

The node's task is stored as cancelled, with the reason "skipped".
"""
GONE: Final = "gone"
"""State of a node whose task has expired."""
ENDED: Final = frozenset({*(state.value for state in TaskState if state.ended), SKIPPED})
OPEN: Final = frozenset({"building", "running", "retrying"})
"""States of a flow that has not ended."""


@dataclass(frozen=True, slots=True)
class EdgeView(JSONFields):
    """An edge from a parent to its child."""

    parent: str
    """The parent node's ID, or the flow ID if the child has no parents."""
    child: str
    on: str = "success"
    policy: str = "fail"
    condition: str | None = None


@dataclass(frozen=True, slots=True)
class NodeView(JSONFields):
    """A node of a flow, with the state of its task."""

    JSON_HIDDEN: ClassVar = ("result", "tenant", "ended_waiting")

    id: str
    key: str
    """The node's unique name in the flow."""
    name: str
    queue: str
    kind: str = "task"
    """The kind of node: task, approval, signal or timer."""
    state: str = "waiting"
    """The state of the node's task, or `skipped`, or `gone` if the task has expired."""
    attempt: int = 0
    since_ms: int = 0
    """When the node entered its state. 0 if the state has never changed."""
    worker: str | None = None
    result: Any = None
    error: dict[str, Any] | None = None
    fallback: str | None = None
    """The ID of the node that runs instead if this node fails with no retries left."""
    is_callback: bool = False
    """Whether the node is a callback or was spawned by one.

    Such nodes do not affect the flow's outcome.
    """
    callback_on: str = ""
    """For a callback, the flow outcome that starts it: success or failure."""
    estimate_ms: int = 0
    """The task's `estimate` option. 0 means no estimate."""
    tenant: str | None = None
    ended_waiting: bool = False
    """Whether the node ended without starting, while it was still waiting for other nodes."""

    @property
    def ended(self) -> bool:
        """Whether the node has ended."""
        return self.state in ENDED

    @property
    def reason(self) -> str | None:
        """The code of the reason why the node failed or was cancelled."""
        return None if self.error is None else self.error.get("reason")

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON, without the result. Unset times are null."""
        return _null_times(JSONFields.to_json(self))


@dataclass(frozen=True)
class FlowView(JSONFields):
    """A snapshot of a flow."""

    id: str
    name: str
    state: str
    """One of building (not started yet), running, retrying, succeeded, failed and cancelled."""
    created_ms: int
    started_ms: int
    """When the flow started, or 0 if it has not started."""
    ended_ms: int
    """When the flow ended, or 0 if it has not ended."""
    total: int
    """Number of nodes."""
    left: int
    """Number of nodes that have not ended."""
    succeeded: int
    failed: int
    handled: int
    """The number of failures that a fallback or a later node has handled."""
    cancelled: int
    skipped: int
    progressed_ms: int
    """The most recent time at which a node ended."""
    ttl_s: int
    """How long the flow is kept after it ends."""
    about: dict[str, Any] = field(default_factory=dict)
    """The flow's metadata: description, labels, returns (a node key) and callbacks (node keys)."""
    stuck_reason: str | None = None
    """Why the flow is stuck, if a supervisor has found it stuck. Cleared when a node ends."""
    outcome: str | None = None
    """The flow's final state. It is decided when the callbacks start, and None until then."""
    cause: str | None = None
    """A message that says why the flow failed or was cancelled. Set only if nodes were read."""
    result: Any = None
    """The result of the `returns` node, once the flow has succeeded.

    Set only if nodes were read.
    """
    nodes: tuple[NodeView, ...] = ()
    """The flow's nodes in order, if they were requested."""
    edges: tuple[EdgeView, ...] = ()

    @property
    def ended(self) -> bool:
        """Whether the flow has ended."""
        return self.state not in OPEN

    @property
    def fraction(self) -> float:
        """The share of nodes that have ended, from 0 to 1."""
        return 1.0 if not self.total else (self.total - self.left) / self.total

    def node(self, key: str) -> NodeView:
        """Returns the node with this key. Raises KeyError."""
        return {node.key: node for node in self.nodes}[key]

    @cached_property
    def by_id(self) -> Mapping[str, NodeView]:
        """The nodes by id."""
        return {node.id: node for node in self.nodes}

    @property
    def returns(self) -> str:
        """The key of the node whose result is the flow's result.

        It is "" if the flow has no such node, and returns a dict of results by node key instead.
        """
        return str(self.about.get("returns", ""))

    def failures(self) -> tuple[NodeView, ...]:
        """Returns the nodes that have failed, and were not replaced by a fallback."""
        failed = (node for node in self.nodes if node.state == TaskState.FAILED)
        unreplaced = (node for node in failed if self.effective_node(node) is node)
        unused = unused_fallback_ids(self)
        return tuple(node for node in unreplaced if node.id not in unused)

    def parents_of(self, task_id: str) -> tuple[NodeView, ...]:
        """Returns a node's parents. If a fallback has replaced a parent, it is listed instead."""
        parents = (self.by_id.get(edge.parent) for edge in self.edges if edge.child == task_id)
        return tuple(self.effective_node(node) for node in parents if node is not None)

    def effective_node(self, node: NodeView) -> NodeView:
        """Returns the node itself, or the fallback that replaced it."""
        while node.state == TaskState.FAILED and node.fallback is not None:
            other = self.by_id.get(node.fallback)
            if other is None or other.ended_waiting:
                break
            node = other
        return node

    def to_json(self) -> dict[str, Any]:
        """Returns the fields as plain JSON. Unset times are null."""
        return _null_times(JSONFields.to_json(self))


def returned_node(flow: FlowView) -> NodeView | None:
    """Returns the flow's `returns` node or the fallback that replaced it, or None if unset."""
    matches = (node for node in flow.nodes if node.key == flow.returns)
    return next((flow.effective_node(node) for node in matches), None)


def last_nodes(flow: FlowView) -> dict[str, NodeView]:
    """Returns the flow's final nodes by key. A node is final if its success starts no other node.

    If a fallback has replaced a node, it appears under that node's key. Callbacks are left out, as
    are the helper nodes for maps and empty groups.
    """
    excluded = {node.id for node in flow.nodes if node.is_callback}
    before = {
        edge.parent for edge in flow.edges if edge.on != "failure" and edge.child not in excluded
    }
    excluded |= {node.id for node in flow.nodes if node.name in (EXPAND, EMPTY)}
    excluded |= {node.fallback for node in flow.nodes if node.fallback is not None}
    ends = (node for node in flow.nodes if node.id not in excluded)
    return {node.key: flow.effective_node(node) for node in ends if node.id not in before}


def unused_fallback_ids(flow: FlowView) -> frozenset[str]:
    """Returns the IDs of the fallback nodes that ended without ever being started."""
    fallback_ids = {node.fallback for node in flow.nodes}
    return frozenset(
        node.id for node in flow.nodes if node.ended_waiting and node.id in fallback_ids
    )


def _null_times(values: dict[str, Any]) -> dict[str, Any]:
    """Returns the values with None in place of each time that is 0."""
    unset_times = [name for name, value in values.items() if name.endswith("_ms") and not value]
    return values | dict.fromkeys(unset_times)


def _count_succeeded(texts: Mapping[str, str]) -> int:
    """Computes the number of successful nodes from the flow's other counters.

    Redis keeps no counter of successes, which saves one write per node.
    """
    ended = read_int(texts.get("total", 0)) - read_int(texts.get("left", 0))
    return ended - sum(read_int(texts.get(how, 0)) for how in ("failed", "cancelled", "skipped"))


def _read_blocker(texts: Mapping[str, str]) -> str | None:
    """Returns why the flow is stuck, as recorded by lua/flows/mark_stuck.lua.

    Returns None if there is no such reason, or if it is outdated because a node has ended since.
    """
    moved, _, rest = texts.get("stuck", "").partition(" ")
    stuck = moved and moved == texts.get("moved", "")
    return rest.partition(" ")[2] if stuck else None


def read_flow(flow_id: str, texts: Mapping[str, str]) -> FlowView:
    """Parses the Redis hash `flow:<id>`. Raises UnrecognizedData if coordq did not write it."""
    advice = f"Remove it with `coordq flow delete {flow_id}`."
    with reading(f"The record of flow {flow_id}", advice, id=flow_id):
        return FlowView(
            id=flow_id,
            name=texts.get("name", "?"),
            state=texts["state"],
            created_ms=read_ms(texts.get("created", 0)) or created_ms(flow_id),
            started_ms=read_ms(texts.get("started", 0)),
            ended_ms=read_ms(texts.get("ended", 0)),
            progressed_ms=read_ms(texts.get("moved", 0)),
            ttl_s=read_int(texts.get("ttl_s", 0)),
            about=check_shape(read_json(texts.get("about") or "{}"), dict),
            outcome=texts.get("state" if "ended" in texts else "outcome") or None,
            stuck_reason=_read_blocker(texts),
            total=read_int(texts.get("total", 0)),
            left=read_int(texts.get("left", 0)),
            succeeded=_count_succeeded(texts),
            failed=read_int(texts.get("failed", 0)),
            handled=read_int(texts.get("handled", 0)),
            cancelled=read_int(texts.get("cancelled", 0)),
            skipped=read_int(texts.get("skipped", 0)),
        )


def read_node(row: list[str], status: bytes, spec: bytes, outcome: bytes | None) -> NodeView:
    """Reads a node from its row of the graph and the lines of its task record.

    Raises UnrecognizedData if coordq did not write them.
    """
    task_id, key, name, queue, kind = row
    node = NodeView(task_id, key, name, queue, kind)
    if not status:
        return replace(node, state=GONE)
    with reading(f"The record of task {task_id}", id=task_id):
        fields = status_fields(status, errors="strict")
        state = BY_LETTER[fields[StatusField.STATE_AND_VERSION][0]]
        started = len(fields) > StatusField.FLAGS
        flags = fields[StatusField.FLAGS] if started else ""
        worker = fields[StatusField.WORKER] if started else "-"
        is_skipped = state is TaskState.CANCELLED and FLAG.SKIPPED in flags
        value = read_json(inline_part(outcome or b"") or b"null")
        return replace(
            node,
            state=SKIPPED if is_skipped else state.value,
            attempt=int(fields[StatusField.ATTEMPT]) if started else 0,
            since_ms=read_ms(fields[StatusField.SINCE_MS]) if started else 0,
            worker=None if worker == "-" else worker,
            result=value if state is TaskState.SUCCEEDED else None,
            error=check_shape(value, (None, dict)) if state is not TaskState.SUCCEEDED else None,
            fallback=_spec_option(spec, OPTION.FALLBACK),
            estimate_ms=read_ms(_spec_option(spec, OPTION.ESTIMATE) or 0),
            tenant=_spec_option(spec, OPTION.TENANT),
            ended_waiting=FLAG.ENDED_WAITING in flags,
            is_callback=f" {OPTION.CALLBACK}=".encode() in spec,
            callback_on=_CALLBACK_ON.get(_spec_option(spec, OPTION.CALLBACK) or "", ""),
        )


_CALLBACK_ON = {CALLBACK.ON_SUCCESS: "success", CALLBACK.ON_FAILURE: "failure"}


def _spec_option(spec: bytes, option: str) -> str | None:
    _, separator, rest = spec.partition(f" {option}=".encode())
    return rest.split(b" ", 1)[0].decode() if separator else None
