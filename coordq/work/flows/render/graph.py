"""Converts a compiled or submitted flow into the graph that the renderers draw."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from coordq.base.ids import child_id
from coordq.work.flows.compiler import ordered
from coordq.work.tasks.options.builtin_names import EMPTY, EXPAND, RESERVED, SYNTHESIZE, VERDICT

if TYPE_CHECKING:
    from coordq.work.flows.model import CompiledFlow
    from coordq.work.flows.status.view import FlowView

FOLD_MIN: Final = 6
"""The minimum number of similar tasks that are collapsed into one node."""

SIGNS: Final[Mapping[str, str]] = {
    "": "",
    "waiting": "·",
    "scheduled": "◷",
    "ready": "○",
    "running": "▶",
    "suspended": "‖",
    "succeeded": "✓",
    "failed": "✗",
    "cancelled": "⊘",
    "skipped": "↷",
    "gone": "?",
}
"""The one-character symbol for each state."""
_BUILTIN: Final = {EMPTY: "no tasks", EXPAND: "map", SYNTHESIZE: "synthesis", VERDICT: "verdict"}
"""The display names of built-in tasks."""
_STATE_ORDER: Final = (
    "failed",
    "running",
    "suspended",
    "ready",
    "scheduled",
    "waiting",
    "cancelled",
)
"""The order of precedence of states, for drawing several tasks as one node.

The node shows the earliest listed state that occurs among its tasks.
"""


@dataclass(frozen=True, slots=True)
class RenderNode:
    """A box in a diagram: one task, or several similar tasks collapsed into one."""

    id: str
    key: str
    name: str
    kind: str = "task"
    state: str = ""
    """A state as in `NodeView`; "" in a compiled flow."""
    states: Mapping[str, int] = field(default_factory=dict)
    """For a collapsed node, the number of tasks in each state."""
    members: tuple[str, ...] = ()
    """If this node is drawn in place of a group of similar tasks, the IDs of those tasks."""

    @property
    def count(self) -> int:
        """How many tasks the node stands for."""
        return sum(self.states.values()) or 1

    @property
    def title(self) -> str:
        """The text of the node: the key, and the name of the task if it is different."""
        word = self.name
        if self.name.startswith(RESERVED):
            word = _BUILTIN.get(self.name, self.kind)
        named = "" if word == self.key else f" ({word})"
        several = f" ×{self.count}" if self.states else ""  # noqa: RUF001 - times, not the letter x
        return f"{self.key}{named}{several}"

    @property
    def notes(self) -> str:
        """The counts by state, such as "3✓ 1✗", if a collapsed node's tasks differ in state."""
        counts = {state: amount for state, amount in self.states.items() if state}
        if len(counts) < 2:  # noqa: PLR2004 - all in one state
            return ""
        return " ".join(f"{amount}{SIGNS.get(state, '?')}" for state, amount in counts.items())


@dataclass(frozen=True, slots=True)
class RenderEdge:
    """An edge from a parent, or from a task to its fallback."""

    parent: str
    child: str
    on: str = "success"
    """The kind of edge: success, failure, always or fallback."""
    policy: str = "fail"
    condition: str | None = None
    callback_on: str = ""
    """If the child is a callback, the flow outcome that starts it: success or failure."""

    @property
    def label(self) -> str:
        """The edge's label, or "" for an ordinary success edge."""
        if self.callback_on:
            return f"on_{self.callback_on}"
        words = [] if self.on == "success" else [self.on]
        if self.condition is not None:
            words.append(self.condition)
        if self.on == "success" and self.policy != "fail":
            words.append(f"or {self.policy}")
        return ", ".join(words)


@dataclass(frozen=True, slots=True)
class Graph:
    """A flow's nodes and edges, in the form that the renderers and the forecast use."""

    name: str
    nodes: tuple[RenderNode, ...]
    edges: tuple[RenderEdge, ...]

    def parents(self) -> dict[str, list[RenderEdge]]:
        """Returns the edges into each node, by id."""
        edges_into: dict[str, list[RenderEdge]] = {node.id: [] for node in self.nodes}
        for edge in self.edges:
            edges_into[edge.child].append(edge)
        return edges_into

    def parent_ids(self) -> dict[str, list[str]]:
        """Returns the ids of the parents of each node."""
        return {
            node_id: [edge.parent for edge in edges] for node_id, edges in self.parents().items()
        }

    def order(self) -> tuple[str, ...]:
        """Returns the node IDs in topological order. Raises InvalidFlow if there is a cycle."""
        keys = {node.id: node.key for node in self.nodes}
        return ordered(self.name, self.parent_ids(), keys.__getitem__)

    def depths(self) -> dict[str, int]:
        """Returns each node's layer: 0 for a root, otherwise one more than its deepest parent."""
        parents = self.parent_ids()
        depths: dict[str, int] = {}
        for node_id in self.order():
            depths[node_id] = 1 + max((depths[parent] for parent in parents[node_id]), default=-1)
        return depths

    def folded(self) -> Graph:
        """Returns the graph with similar tasks, such as a map's tasks, collapsed into one node.

        Tasks are similar if they have the same name, similar parents and children, and equal edges.
        """
        folded_ids: dict[str, str] = {}
        nodes: list[RenderNode] = []
        for group in self._groups():
            if len(group) < FOLD_MIN:
                nodes += group
                continue
            node = _folded_node(group)
            folded_ids.update({member.id: node.id for member in group})
            nodes.append(node)
        place = {node.id: index for index, node in enumerate(self.nodes)}
        nodes.sort(key=lambda node: place[node.id])
        moved = (
            replace(
                edge,
                parent=folded_ids.get(edge.parent, edge.parent),
                child=folded_ids.get(edge.child, edge.child),
            )
            for edge in self.edges
        )
        return Graph(self.name, tuple(nodes), tuple(dict.fromkeys(moved)))

    def _groups(self) -> Iterable[list[RenderNode]]:
        """Groups the nodes that look alike (see `_shape_numbers`), so they can be drawn as one."""
        order = self.order()
        above = self._shape_numbers(order, up=True)
        below = self._shape_numbers(order[::-1], up=False)
        groups: dict[tuple[int, int], list[RenderNode]] = {}
        for node in self.nodes:
            groups.setdefault((above[node.id], below[node.id]), []).append(node)
        return groups.values()

    def _shape_numbers(self, order: tuple[str, ...], *, up: bool) -> dict[str, int]:
        """Assigns each node a number, which is the same for nodes that look alike.

        Two nodes look alike if they have the same task name and kind, and the same kinds of edges
        from parents that also look alike. With `up=False`, children are compared instead of
        parents.

        Nodes with the same number have the same depth in the graph, so drawing them as one box
        cannot create a cycle.
        """
        nodes = {node.id: node for node in self.nodes}
        around: dict[str, list[RenderEdge]] = {node_id: [] for node_id in order}
        for edge in self.edges:
            around[edge.child if up else edge.parent].append(edge)
        numbers: dict[object, int] = {}
        shape_numbers: dict[str, int] = {}
        for node_id in order:
            seen = frozenset(
                (
                    shape_numbers[edge.parent if up else edge.child],
                    edge.on,
                    edge.policy,
                    edge.condition,
                )
                for edge in around[node_id]
            )
            shape = nodes[node_id].name, nodes[node_id].kind, seen
            shape_numbers[node_id] = numbers.setdefault(shape, len(numbers))
        return shape_numbers


def _folded_node(group: list[RenderNode]) -> RenderNode:
    """Collapses a group into one node, which takes the ID of the group's first node."""
    states = Counter(node.state for node in group)
    state = next((state for state in _STATE_ORDER if state in states), group[0].state)
    first = group[0]
    stem, dot, number = first.key.rpartition(".")
    is_one_map = dot and number.isdecimal() and all(node.key.startswith(stem) for node in group)
    key = stem if is_one_map else first.name
    members = tuple(node.id for node in group)
    return replace(first, key=key, state=state, states=dict(states), members=members)


def graph_of_compiled(compiled: CompiledFlow) -> Graph:
    """Returns the graph of a flow that has not been submitted."""
    nodes = tuple(
        RenderNode(node.id, node.key, node.template.spec.name, node.kind) for node in compiled.nodes
    )
    edges = [
        RenderEdge(
            edge.parent,
            node.id,
            edge.on,
            edge.policy,
            str(edge.condition or "") or None,
            node.callback_on,
        )
        for node in compiled.nodes
        for edge in node.parents
    ]
    edges += [
        RenderEdge(node.id, node.fallback, "fallback") for node in compiled.nodes if node.fallback
    ]
    return Graph(compiled.name, nodes, tuple(edges))


def graph_of_view(view: FlowView) -> Graph:
    """Returns the graph of a submitted flow, which must have been read with its nodes and edges."""
    nodes = tuple(
        RenderNode(node.id, node.key, node.name, node.kind, node.state) for node in view.nodes
    )
    known = {node.id: node for node in view.nodes}
    edges = [
        RenderEdge(
            edge.parent,
            edge.child,
            edge.on,
            edge.policy,
            edge.condition,
            known[edge.child].callback_on,
        )
        for edge in view.edges
        if edge.parent in known and edge.child in known
    ]
    edges += [
        RenderEdge(node.id, node.fallback, "fallback")
        for node in view.nodes
        if node.fallback in known
    ]
    return Graph(view.name, nodes, tuple(_connect_maps(nodes, edges)))


def _connect_maps(nodes: Iterable[RenderNode], edges: list[RenderEdge]) -> Iterable[RenderEdge]:
    """Yields `edges`, adjusted for maps whose tasks are created at run time.

    An edge is added from the map's node to each task that it created. Where this gives a path `map
    -> task -> child`, the direct edge `map -> child` is dropped.
    """
    maps = {node.key: node.id for node in nodes if node.name == EXPAND}
    creators: dict[str, str] = {}
    for node in nodes if maps else ():
        stem, _, number = node.key.rpartition(".")
        if stem in maps and number.isdecimal() and node.id == child_id(maps[stem], number):
            creators[node.id] = maps[stem]
    shortcuts = {(creators[edge.parent], edge.child) for edge in edges if edge.parent in creators}
    yield from (RenderEdge(creator, node_id) for node_id, creator in creators.items())
    yield from (edge for edge in edges if (edge.parent, edge.child) not in shortcuts)
