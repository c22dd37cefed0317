"""Encodes compiled flows as pages of arguments for the scripts of lua/flows.

lua/flows/lib/add_flow_tasks.lua and lua/flows/lib/edge_rules.lua describe the format. In short:

- An edge is stored in its parent's spec line, the string with the task's name and options. A parent
  with many edges has them in a Redis list instead.
- A child with several edges or a condition also has a "need": a record of how many edges must be
  met, in which Redis counts the edges as the parents end.
- The graph repeats the nodes and edges as JSON, so that the flow can be displayed.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from coordq.base import tracing
from coordq.base.ids import child_id
from coordq.engine.call import Argument, chunks
from coordq.engine.codes import (
    CALLBACK,
    EDGE_MARK,
    EDGE_ON,
    EDGE_POLICY,
    FLAG,
    LENGTH,
    OPTION,
    WAITS_FOR,
)
from coordq.work.flows.model import CompiledFlow, CompiledNode, Edge
from coordq.work.tasks.options.spec import DEPENDS_ON_MAX

PAGE_NODES_MAX: Final = 100
"""The maximum number of nodes in one page, which is one script call."""
PAGE_BYTES_MAX: Final = 128 * 1024
"""A page ends when its arguments and edges reach this size."""
NODE_BYTES_MIN: Final = PAGE_BYTES_MAX // PAGE_NODES_MAX + 1
"""The minimum size that is counted for a node when a page is filled.

With this minimum, a page of tiny nodes reaches PAGE_BYTES_MAX after PAGE_NODES_MAX nodes.
"""
EDGE_BYTES: Final = 300
"""The size that is assumed for an edge when a page is filled up to PAGE_BYTES_MAX.

A page thus has at most about 400 edges.
"""
SPEC_EDGES_MAX: Final = 8
"""The maximum number of outgoing edges that are stored inline in a task's spec.

If a task has more, all of them go into a Redis list.
"""
SPEC_CONDITIONS_MAX: Final = 32 * 1024
"""The maximum total size of the edge conditions that are copied into a parent's task spec.

The size is in bytes. The copies let the parent's worker evaluate the conditions. Redis evaluates
any that do not fit.
"""
_ON: Final = {"success": EDGE_ON.SUCCESS, "failure": EDGE_ON.FAILURE, "always": EDGE_ON.ALWAYS}
_POLICY: Final = {
    "fail": EDGE_POLICY.FAIL,
    "skip": EDGE_POLICY.SKIP,
    "continue": EDGE_POLICY.CONTINUE,
    "ignore": EDGE_POLICY.IGNORE,
}
_WAITS: Final = {"task": "", "approval": WAITS_FOR.APPROVAL, "timer": WAITS_FOR.TIME}
_CALLBACKS: Final = {"": "", "success": CALLBACK.ON_SUCCESS, "failure": CALLBACK.ON_FAILURE}
ROOT: Final = EDGE_ON.ALWAYS + EDGE_POLICY.FAIL
"""The suffix of an edge that is always met. Root nodes use it to wait for the flow's start."""


class _EdgeInto(NamedTuple):
    """An edge, together with the child node that it leads to."""

    child: str
    edge: Edge
    text: str
    """The encoded edge. It is "" for an edge into a callback, which exists only for display."""


def edge_text(child: str, edge: Edge, suffix: str = "") -> str:
    """Returns an edge as it is stored with its parent.

    Args:
        suffix: Empty unless the child has a counter of pending parents. In that case it is the
            number of the edge's condition (0 for none), followed by an optional EDGE_MARK.
    """
    return f"{child}{_ON[edge.on]}{_POLICY[edge.policy]}{suffix}"


def has_single_edge(node: CompiledNode) -> bool:
    """Returns whether a node has just one, unconditional edge, so Redis needs no counter."""
    return len(node.parents) == 1 and node.need <= 1 and node.parents[0].condition is None


def edges_into(node: CompiledNode, *, counted: bool = False) -> Iterator[tuple[str, str]]:
    """Yields (parent ID, encoded edge) for each edge into a node.

    Args:
        counted: A node with just one unconditional edge normally has no counter of pending parents.
            Pass True if this node has a counter anyway.
    """
    if node.callback_on:
        return
    if has_single_edge(node) and not counted:
        yield node.parents[0].parent, edge_text(node.id, node.parents[0])
        return
    numbers: dict[str, int] = {}  # equal conditions are stored once
    for edge in node.parents:
        condition_number = 0
        if edge.condition:
            condition_number = numbers.setdefault(edge.condition.text, len(numbers) + 1)
        mark = EDGE_MARK.EARLY if node.early else ""
        yield edge.parent, edge_text(node.id, edge, f"{condition_number}{mark}")


def encode_need(node: CompiledNode) -> list[Argument]:
    """Encodes a node's "need": how many of its edges must be met, and their conditions."""
    losers = "".join(edge.parent for edge in node.parents) if node.cancel_losers else ""
    conditions = {edge.condition.text: edge.condition for edge in node.parents if edge.condition}
    return [
        node.id,
        len(node.parents),
        node.need,
        losers or int(node.early),
        len(conditions),
        *(condition.encode() for condition in conditions.values()),
    ]


def encode_graph(nodes: Sequence[CompiledNode], edges: Sequence[tuple[str, Edge]]) -> str:
    """Encodes nodes and edges as the JSON used to display a flow. Edges are (child ID, edge)."""
    # flows/get_graph_page decodes only the text before `,"edges":`, so the nodes must come first.
    return json.dumps(
        {
            "nodes": [
                [node.id, node.key, node.template.spec.name, node.template.spec.queue, node.kind]
                for node in nodes
            ],
            "edges": [
                [edge.parent, child, edge.on, edge.policy, edge.condition and edge.condition.text]
                for child, edge in edges
            ],
        },
        separators=(",", ":"),
        ensure_ascii=False,
    )


def options_from_others(nodes: Sequence[CompiledNode]) -> dict[str, dict[str, str]]:
    """Returns, by node ID, the spec options that depend on other nodes.

    These are the conditions on the node's outgoing edges, and the node that a fallback replaces.
    """
    options = defaultdict[str, dict[str, str]](dict)
    conditions = defaultdict[str, set[str]](set)
    for edge in (edge for node in nodes for edge in node.parents):
        if edge.condition:
            conditions[edge.parent].add(quote(edge.condition.encode(), safe='[]",'))
    for parent, trees in conditions.items():
        # Join the conditions with URL-encoded newlines ("%0A"), and cut the string after the last
        # whole condition that fits in SPEC_CONDITIONS_MAX.
        lines = "".join(f"{tree}%0A" for tree in sorted(trees))
        options[parent][OPTION.CONDITIONS] = lines[:SPEC_CONDITIONS_MAX].rpartition("%0A")[0]
    for node in nodes:
        if node.fallback:  # A fallback takes over the node's outgoing edges.
            options[node.fallback] = {
                OPTION.CONDITIONS: options[node.id].get(OPTION.CONDITIONS, ""),
                OPTION.FALLBACK_FOR: node.id,
            }
    return options


def encode_spec(flow: str, node: CompiledNode, edges: Sequence[str] = (), **others: str) -> str:
    """Returns a node's spec line: its task name and options, as the string that Redis stores.

    Args:
        flow: The flow ID, or "" for a task outside a flow.
        edges: The encoded edges to the node's children. Empty if a Redis list holds them.
        **others: The node's options from `options_from_others`.
    """
    if node.kind == "signal":
        waits_for = f"{WAITS_FOR.SIGNAL}:{quote(node.signal, safe='')}"
    else:
        waits_for = _WAITS[node.kind]
    options = {
        OPTION.FLOW: flow,
        OPTION.EDGES: ",".join(edges),
        OPTION.FALLBACK: node.fallback,
        **others,
        OPTION.DELAY_AFTER_PARENTS: node.delay_ms,
        OPTION.WAITS_FOR: waits_for,
        OPTION.CALLBACK: _CALLBACKS[node.callback_on],
        OPTION.SIGNAL_OCCURRENCE: node.occurrence if node.occurrence > 1 else "",
    }
    # Record the parents only for a task outside a flow. A flow's stored graph already lists them.
    if not flow:
        options[OPTION.DEPENDS_ON] = ",".join(edge.parent for edge in node.parents[:DEPENDS_ON_MAX])
    option_words = "".join(f" {letter}={value}" for letter, value in options.items() if value)
    return node.template.line_with_trace(tracing.current_context()) + option_words


def _size_of(part: CompiledNode | _EdgeInto) -> int:
    if isinstance(part, CompiledNode):
        return max(len(part.args) + len(part.template.spec_line), NODE_BYTES_MIN)
    return EDGE_BYTES + (len(part.edge.condition.text) if part.edge.condition else 0)


def _counts_parents(node: CompiledNode) -> bool:
    """Returns whether Redis needs a counter of pending parents to know when this node can start."""
    return bool(node.parents) and not node.callback_on and not has_single_edge(node)


def _encode_needs(nodes: Sequence[CompiledNode]) -> list[Argument]:
    """Encodes the nodes' counters of pending parents as script arguments.

    The number of nodes comes first, followed by the output of `encode_need` for each node.
    """
    return [len(nodes), *chain.from_iterable(map(encode_need, nodes))]


class FlowEncoder:
    """Splits a compiled flow into pages. Each page is the arguments of one script call.

    A node's incoming edges are sent separately, before the node, because they may not all fit in
    one page.

    Args:
        into: The ID of an existing flow that the nodes are added to, or "".
        joins: Unconditional edges from the new nodes to existing tasks, as (child ID, edge).
    """

    def __init__(
        self, compiled: CompiledFlow, *, into: str = "", joins: Sequence[tuple[str, Edge]] = ()
    ) -> None:
        self.compiled = compiled
        self.into = into
        self._children: dict[str, list[str]] = {node.id: [] for node in compiled.nodes}
        self._joins: dict[str, list[tuple[str, Edge]]] = {}
        self._options = options_from_others(compiled.nodes)
        for node in compiled.nodes:
            for parent, text in edges_into(node):
                if parent in self._children:
                    self._children[parent].append(text)
        for child, edge in joins:
            self._joins.setdefault(edge.parent, []).append((child, edge))

    def __iter__(self) -> Iterator[tuple[Argument, ...]]:
        """Yields the arguments for each call of the flows/stage_page script, one page per call."""
        return map(self._page, chunks(self._parts(), size_of=_size_of, bytes_max=PAGE_BYTES_MAX))

    def _parts(self) -> Iterator[CompiledNode | _EdgeInto]:
        """Yields the edges and nodes of the flow, in the order in which they are sent."""
        for node in self.compiled.nodes:
            texts = (text for _, text in edges_into(node))
            yield from (_EdgeInto(node.id, edge, next(texts, "")) for edge in node.parents)
            yield node

    def _page(self, parts: Sequence[CompiledNode | _EdgeInto]) -> tuple[Argument, ...]:
        """Encodes one page of the flow as the arguments of one script call.

        The arguments are the JSON graph, the nodes, their parent counters (see `encode_need`) and
        the edge lists.
        """
        nodes = [part for part in parts if isinstance(part, CompiledNode)]
        into = [part for part in parts if isinstance(part, _EdgeInto)]
        drawn = [(incoming.child, incoming.edge) for incoming in into]
        drawn += [join for node in nodes for join in self._joins.get(node.id, ())]
        return (
            encode_graph(nodes, drawn),
            len(nodes),
            *chain.from_iterable(map(self._node, nodes)),
            *_encode_needs([node for node in nodes if _counts_parents(node)]),
            *encode_lists(self._lists(nodes, into)),
        )

    def _node(self, node: CompiledNode) -> tuple[Argument, ...]:
        """Returns the id, flags, spec and arguments of a node."""
        listed = self._has_edge_list(node.id)
        flags = FLAG.HAS_PENDING_PARENTS if _counts_parents(node) else ""
        if listed:
            flags += FLAG.HAS_CHILDREN
        edges = () if listed else self._children[node.id]
        spec = encode_spec(self.into or self.compiled.id, node, edges, **self._options[node.id])
        return node.id, flags or FLAG.NONE, spec, node.args

    def _lists(
        self, nodes: list[CompiledNode], into: list[_EdgeInto]
    ) -> Mapping[str, Sequence[str]]:
        """Returns the page's edges that are stored in Redis lists, grouped by parent.

        The other edges are stored inline, in their parent's task spec. See `_has_edge_list`.
        """
        lists: dict[str, list[str]] = {}
        for _, edge, text in into:
            if text and edge.parent not in self._children:
                lists.setdefault(edge.parent + EDGE_MARK.EXISTING, []).append(text)
            elif text and self._has_edge_list(edge.parent):
                lists.setdefault(edge.parent, []).append(text)
        for node in nodes:
            if node.starts_with_flow:
                lists.setdefault(self.compiled.id, []).append(f"{node.id}{ROOT}")
            for child, edge in self._joins.get(node.id, ()):
                lists.setdefault(node.id, []).append(
                    edge_text(child, edge, "0" + EDGE_MARK.EXISTING)
                )
        return lists

    def _has_edge_list(self, parent: str) -> bool:
        """Returns whether a task's outgoing edges are stored in a separate Redis list.

        If not, the edges are stored in the task's spec line.
        """
        return parent in self._joins or len(self._children.get(parent, ())) > SPEC_EDGES_MAX


def encode_lists(lists: Mapping[str, Sequence[str]]) -> Iterator[Any]:
    """Flattens each parent's list of outgoing edges into script arguments.

    The number of parents comes first. For example, {parent: [a, b]} yields 1, parent, 2, a, b.
    """
    yield len(lists)
    for parent, edges in lists.items():
        yield parent
        yield len(edges)
        yield from edges


def encode_addition(
    flow: str, nodes: Sequence[CompiledNode], edges: Sequence[tuple[str, Edge]]
) -> tuple[Argument, ...]:
    """Encodes new nodes as the `graph` and `lists` arguments of the flows/add_tasks script.

    Args:
        edges: Edges into tasks that exist already, each paired with the id of its child.
    """
    into = [(node.id, edge) for node in nodes for edge in node.parents]
    args: list[Argument] = [encode_graph(nodes, [*into, *edges]), len(nodes)]
    options = options_from_others(nodes)
    counted: list[CompiledNode] = []
    edge_args: list[Argument] = []
    for node in nodes:
        # In a flow, a node with one unconditional parent needs no counter of pending parents.
        # Outside a flow, every task with a parent gets one.
        is_counted = _counts_parents(node) or bool(node.parents and not flow)
        if is_counted:
            counted.append(node)
        spec = encode_spec(flow, node, (), **options[node.id])
        args += (node.id, FLAG.HAS_PENDING_PARENTS if is_counted else FLAG.NONE, spec, node.args)
        for parent, text in edges_into(node, counted=is_counted):
            on_and_policy = text[LENGTH.ID : LENGTH.ID + 2]
            number = text[LENGTH.ID + 2 :]
            edge_args += (parent, node.id, on_and_policy, number)
    for child, edge in edges:
        edge_args += (edge.parent, child, edge_text("", edge), EDGE_MARK.EXISTING)
    edge_count = len(edge_args) // 4  # each edge has four arguments
    return (*args, *_encode_needs(counted), edge_count, *edge_args)


class StagedAddition:
    """New nodes for a running flow that are too many or too large for one script call.

    They are first stored ("staged") page by page. A final call then adds them atomically.
    """

    def __init__(
        self, flow: str, nodes: Sequence[CompiledNode], edges: Sequence[tuple[str, Edge]]
    ) -> None:
        self.id = child_id(nodes[0].id, "staged")
        """The temporary ID under which the pages are stored until they are added to the flow.

        It is derived from the first node's ID, so a retry reuses the pages that are already stored.
        """
        self.nodes = tuple(nodes)
        self._ids = {node.id for node in nodes}
        self._joins = edges
        """The edges from new nodes to existing tasks. Each is sent with its parent's page."""
        self.pages = FlowEncoder(CompiledFlow(self.id, "", self.nodes), into=flow, joins=edges)

    def arguments(self) -> tuple[Argument, ...]:
        """Returns the `graph` and `lists` arguments for the flows/add_tasks script.

        That script is called last, after all pages of nodes and edges have been stored.
        """
        children = Counter(child for child, _ in self._joins)
        parents = (parent for node in self.nodes for parent, _ in edges_into(node))
        existing = Counter(parent for parent in parents if parent not in self._ids)
        counts: list[Any] = []
        for counter in (children, existing):
            counts += (len(counter), *chain(*counter.items()))
        # The zeros are the lengths of the three lists that `encode_addition` would send. They are
        # empty here, because earlier calls have stored the nodes and edges.
        return ("", 0, 0, 0, *counts)
