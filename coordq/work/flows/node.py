"""Nodes of a flow that is being built, their results, and groups of nodes.

A Node is a task that has not run yet. It can be used in the arguments of a later task:

- `node` stands for its result.
- `node["files"][0]` stands for a part of its result.
- `node.error` stands for the reason why it failed.
- `node.or_none` stands for its result, or null if it has none.
- `fast | deep` stands for the result of the first of these nodes that has one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NoReturn, Protocol, Unpack

from coordq.errors import InvalidFlow
from coordq.work.flows.condition_parser import Condition
from coordq.work.flows.model import NodeHooks, refuse
from coordq.work.flows.typed_options import JoinNodeOptionsDict
from coordq.work.tasks.options.builtin_names import EMPTY
from coordq.work.tasks.options.model import TaskTemplate
from coordq.work.tasks.result_refs import Mark


class FlowProtocol(Protocol):
    """The methods of a flow that its nodes call."""

    name: str

    def join(
        self,
        task: Any,
        /,
        of: Any,
        args: Any = None,
        *,
        into: str | None = None,
        **options: Unpack[JoinNodeOptionsDict],
    ) -> Node: ...
    def _is_dynamic_map(self, node: Node) -> bool: ...


@dataclass(frozen=True, slots=True)
class NodeResult:
    """The result of a node, its error, or a part of either."""

    node: Node
    mark: str = Mark.RESULT
    """Whether this refers to the result or the error. See `Mark` in work/tasks/result_refs.py."""
    path: tuple[str, ...] = ()

    def __getitem__(self, part: str | int) -> NodeResult:
        """Returns a reference to a field or list item of the result. Indexes cannot be negative."""
        if isinstance(part, bool) or not isinstance(part, str | int):
            refuse(
                self.node.flow.name, self.node.key, f"[{part!r}] is neither a field nor an index"
            )
        if isinstance(part, int) and part < 0:
            refuse(self.node.flow.name, self.node.key, f"[{part}]: count from the start, from 0")
        return NodeResult(self.node, self.mark, (*self.path, str(part)))

    __iter__ = None
    """Not iterable, since the result does not exist yet; `flow.map` iterates over it later."""

    def __bool__(self) -> NoReturn:  # noqa: PLE0304 - it always raises
        why = "its result does not exist yet, so `if` cannot test it: give the next task `when=`"
        refuse(self.node.flow.name, self.node.key, why)

    def __or__(self, other: Node | NodeResult | FirstResult) -> FirstResult:
        return FirstResult((self, *_results_of(other)))


@dataclass(frozen=True, slots=True)
class FirstResult:
    """A reference to the first available result among several nodes, written as `a | b`.

    It is useful after a branch, where only one of the nodes runs.
    """

    inputs: tuple[NodeResult, ...]

    def __or__(self, other: Node | NodeResult | FirstResult) -> FirstResult:
        return FirstResult((*self.inputs, *_results_of(other)))


def _results_of(value: Any) -> tuple[NodeResult, ...]:
    if isinstance(value, FirstResult):
        return value.inputs
    if isinstance(value, Node):
        return (value.result,)
    if isinstance(value, NodeResult):
        return (value,)
    raise InvalidFlow(
        f"{value!r:.60} cannot be combined with the result of a node: write node | node."
    )


@dataclass(frozen=True, slots=True)
class NodeFailure:
    """A placeholder in a fallback's arguments for the failed task's error, or a part of it.

    `Flow.ERROR` is an object with reason, type and message; `Flow.ERROR["message"]` is a string.
    """

    path: tuple[str, ...] = ()

    def __getitem__(self, part: str) -> NodeFailure:
        return NodeFailure((*self.path, str(part)))

    __iter__ = None


ERROR = NodeFailure()


@dataclass(frozen=True, slots=True)
class Link:
    """A parent together with options for its edge, as returned by `node.link(...)`."""

    node: Node
    on: str | None = None
    if_failed: str | None = None
    when: Condition | str | None = None


class Node:
    """A task of a flow that is being built."""

    __slots__ = ("flow", "key", "kind", "name")

    def __init__(self, flow: FlowProtocol, key: str, name: str, kind: str = "task") -> None:
        self.flow = flow
        self.key = key
        """The node's unique name in the flow."""
        self.name = name
        """The task name."""
        self.kind = kind
        """The kind of node: task, approval, signal or timer."""

    @property
    def result(self) -> NodeResult:
        """The node's result. Passing the node itself as an argument has the same effect."""
        return NodeResult(self)

    @property
    def error(self) -> NodeResult:
        """The node's error, with reason, type and message, or null if the node did not fail."""
        return NodeResult(self, Mark.ERROR)

    @property
    def or_none(self) -> NodeResult:
        """An argument that receives the node's result, or None if the node has no result."""
        return NodeResult(self, Mark.OPTIONAL)

    def __getitem__(self, part: str | int) -> NodeResult:
        """Returns a part of the result."""
        return self.result[part]

    __iter__ = None

    def __or__(self, other: Node | NodeResult | FirstResult) -> FirstResult:
        return self.result | other

    @property
    def settled(self) -> NodeResult:
        """The node's outcome, {"ok": <result>} or {"error": ...}. The child runs either way."""
        return NodeResult(self, Mark.SETTLED)

    def link(
        self,
        *,
        on: str | None = None,
        if_failed: str | None = None,
        when: Condition | str | None = None,
    ) -> Link:
        """Returns this node with options for one edge, for use in another node's `after`."""
        return Link(self, on, if_failed, when)

    def __repr__(self) -> str:
        named = "" if self.key == self.name else f" ({self.name})"
        return f"<Node {self.key}{named} of flow {self.flow.name}>"


def is_placeholder(node: Node) -> bool:
    """Returns whether a node takes the place of an empty group. It has no result to pass on."""
    return node.name == EMPTY


class NodeGroup(Sequence[Node]):
    """An ordered group of nodes. Passed as an argument, it becomes the list of their results.

    A group may be empty. A task that comes after an empty group waits for the parents that the
    group's nodes would have had.
    """

    def __init__(
        self,
        flow: FlowProtocol,
        nodes: Sequence[Node],
        *,
        over: Node | None = None,
        mark: str = Mark.RESULT,
    ) -> None:
        self.flow = flow
        self._all_nodes = tuple(nodes)
        self._nodes = tuple(node for node in nodes if not is_placeholder(node))
        self.over = over
        """For a map over a task's result, the node that creates the map's tasks at run time.

        Such a group has no nodes of its own. For other groups this is None.
        """
        self.mark = mark
        """Whether the group passes plain results, or {"ok": ...} and {"error": ...} objects.

        See `Mark` in work/tasks/result_refs.py.
        """

    @property
    def awaited_nodes(self) -> tuple[Node, ...]:
        """The nodes that must end before the group has ended."""
        return self._all_nodes if self.over is None else (self.over,)

    @property
    def settled(self) -> NodeGroup:
        """An argument that lists each node's outcome, {"ok": <result>} or {"error": ...}."""
        return NodeGroup(self.flow, self._all_nodes, over=self.over, mark=Mark.SETTLED)

    @property
    def first_result(self) -> FirstResult:
        """An argument that receives the first existing result, in the order of the nodes.

        For a task with `first=1` it is the result of the node that succeeded first.
        """
        if not self:
            raise InvalidFlow(f"flow {self.flow.name!r}: an empty group has no result.")
        return FirstResult(tuple(node.result for node in self))

    def reduce(
        self,
        task: Any,
        /,
        args: Any = None,
        *,
        into: str = "parts",
        **options: Unpack[JoinNodeOptionsDict],
    ) -> Node:
        """Adds a task that gets the list of the group's results in its parameter named `into`.

        The options are the same as for `Flow.task`.
        """
        return self.flow.join(task, self, args, into=into, **options)

    def __len__(self) -> int:
        self._check_known()
        return len(self._nodes)

    def __iter__(self) -> Iterator[Node]:
        self._check_known()
        return iter(self._nodes)

    def __getitem__(self, which: Any) -> Any:
        """Returns a node by its index or its key."""
        self._check_known()
        if not isinstance(which, str):
            return self._nodes[which]
        matches = [
            node for node in self._nodes if node.key == which or node.key.endswith(f".{which}")
        ]
        if len(matches) != 1:
            refuse(self.flow.name, which, "the group has no such node, or several")
        return matches[0]

    def _check_known(self) -> None:
        if self.over is not None:
            refuse(
                self.flow.name,
                self.over.key,
                "its tasks are created when the flow runs: use .reduce, or pass the group itself",
            )

    def __repr__(self) -> str:
        tasks = f"over {self.over.key}" if self.over is not None else f"of {len(self._nodes)}"
        return f"<Group {tasks} in flow {self.flow.name}>"


Value = NodeResult | FirstResult | NodeGroup | list[NodeResult | FirstResult]
"""A task argument that refers to other nodes' results, which are filled in when the task runs."""


def inputs_of(value: Value) -> tuple[NodeResult, ...]:
    """Returns the node results that a task argument refers to."""
    if isinstance(value, NodeResult):
        return (value,)
    if isinstance(value, FirstResult):
        return value.inputs
    if isinstance(value, NodeGroup):
        nodes = (node for node in value.awaited_nodes if not is_placeholder(node))
        return tuple(NodeResult(node, value.mark) for node in nodes)
    return tuple(inner for item in value for inner in inputs_of(item))


def all_inputs_of(inputs: Mapping[str, Value]) -> list[NodeResult]:
    """Returns the results that any of a task's parameters refer to."""
    return [result for value in inputs.values() for result in inputs_of(value)]


def placeholders_in(values: Iterable[Any]) -> tuple[NodeResult, ...]:
    """Returns the no-op nodes that stand in for empty groups among a task's arguments.

    The task must wait for these nodes.
    """
    return tuple(
        # With `group.settled`, the task must run even after a failure. Both OPTIONAL and SETTLED
        # allow that, but SETTLED also counts the failure as handled. An empty group passes no error
        # for the task to handle, so use OPTIONAL.
        NodeResult(node, Mark.OPTIONAL if group.mark == Mark.SETTLED else Mark.RESULT)
        for group in values
        if isinstance(group, NodeGroup)
        for node in group.awaited_nodes
        if is_placeholder(node)
    )


@dataclass(slots=True)
class EdgeSpec:
    """An edge of a flow that is being built, see `model.Edge`."""

    on: str = "success"
    policy: str = "fail"
    condition: Condition | None = None


@dataclass(slots=True, eq=False)
class NodeSpec:
    """The mutable definition of a node while its flow is being built. See `CompiledNode`."""

    node: Node
    template: TaskTemplate
    args: bytes
    """Arguments as JSON, without inputs."""
    inputs: dict[str, Value] = field(default_factory=dict)
    delay_ms: int = 0
    edges: dict[Node, EdgeSpec] = field(default_factory=dict)
    need: int = 0
    early: bool = False
    cancel_losers: bool = False
    fallback: Node | None = None
    fallback_of: Node | None = None
    signal: str = ""
    callback_on: str = ""
    """For a callback, the flow outcome that starts it: success or failure."""
    map_args: dict[str, Any] | None = None
    """For a map over a result: the arguments of `coordq.expand`, see `dynamic_map.py`."""
    map_inputs: dict[str, Value] = field(default_factory=dict)
    hooks: NodeHooks | None = None
