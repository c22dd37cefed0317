"""Compiles a flow: validates the whole graph, sorts it topologically and assigns task IDs.

The input is the `NodeSpec`s that `flow.py` has collected. The output is a `CompiledFlow` (see
`model.py`), which `encoding.py` turns into script arguments.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter
from typing import Any, Final, NoReturn

from pydantic_core import to_json

from coordq.base.ids import new_id
from coordq.errors import too_large
from coordq.work.flows.model import (
    CALLBACKS_MAX,
    EDGES_INTO_MAX,
    NODES_MAX,
    CompiledFlow,
    CompiledNode,
    Edge,
    refuse,
)
from coordq.work.flows.node import (
    EdgeSpec,
    FirstResult,
    Node,
    NodeGroup,
    NodeResult,
    NodeSpec,
    Value,
    inputs_of,
    is_placeholder,
)
from coordq.work.tasks.result_refs import Mark, Ref, attach_inputs
from coordq.work.values.blob_reference import VALUE_MAX

Edges = Mapping[Node, EdgeSpec]

SHOWN_MAX: Final = 12
"""The maximum number of nodes that the error message about a cycle lists."""


class FlowCompiler:
    """The state of one compilation. The flow is not modified, so it can be compiled again."""

    def __init__(self, flow: str, specs: Mapping[Node, NodeSpec]) -> None:
        self.flow = flow
        self.specs = specs
        self.ids: dict[Node, str] = {}
        self.edges: dict[Node, Edges] = {}
        """The incoming edges of each node, including the implicit edges of callbacks."""
        self.skippable: set[Node] = set()
        """The nodes that may be skipped even if no task fails."""
        self.map_children: dict[Node, list[tuple[Node, EdgeSpec]]] = {}
        """Maps each node that creates a map's tasks to the nodes that wait for those tasks."""
        self.occurrences: dict[Node, int] = {}
        """Maps a signal node to how many times its signal must be sent before its wait ends."""

    def compile_flow(self, about: dict[str, Any], ttl_s: int, shard: int) -> CompiledFlow:
        """Returns the compiled flow. Raises InvalidFlow, PayloadTooLarge."""
        if not self.specs:
            refuse(self.flow, "", "it has no tasks")
        if len(self.specs) > NODES_MAX:
            refuse(self.flow, "", f"it has {len(self.specs):,} tasks; {NODES_MAX:,} are allowed")
        self._connect()
        parents = self._parents()
        order = ordered(self.flow, parents, lambda node: node.key)
        self._number_signals(order, parents)
        flow_id = new_id(shard)
        self.ids = {node: new_id(shard) for node in order}
        nodes = tuple(self._compiled_node(self.specs[node]) for node in order)
        callbacks = [spec.node.key for spec in self.specs.values() if spec.callback_on]
        if len(callbacks) > CALLBACKS_MAX:
            refuse(self.flow, "", f"it has {len(callbacks)} callbacks; {CALLBACKS_MAX} are allowed")
        if callbacks:
            about = {**about, "callbacks": callbacks}
        return CompiledFlow(flow_id, self.flow, nodes, about, ttl_s)

    # -- Connecting and validating edges -----------------------------------------------------------

    def _connect(self) -> None:
        """Collects each node's incoming edges, and connects callbacks to the final nodes."""
        parents: set[Node] = set()
        may_fail: set[Node] = set()
        for node, spec in self.specs.items():
            self.edges[node] = {} if spec.fallback_of else spec.edges
            if not spec.callback_on:
                parents.update(self.edges[node])
                may_fail.update(p for p, edge in self.edges[node].items() if edge.policy == "skip")
        leaves = [
            node
            for node, spec in self.specs.items()
            if node not in parents and not spec.callback_on and not spec.fallback_of
        ]
        for node, spec in self.specs.items():
            if spec.callback_on == "success":
                ends = {leaf: EdgeSpec("success", "skip") for leaf in leaves}
                self.edges[node] = ends | spec.edges
            elif spec.callback_on == "failure":
                sources = dict.fromkeys([*leaves, *may_fail])
                ends = {source: EdgeSpec("failure", "ignore") for source in sources}
                self.edges[node] = ends | spec.edges
            self._check_edges(spec, self.edges[node])
            for parent, edge in self.edges[node].items():
                if self.specs[parent].map_args is not None and not spec.callback_on:
                    self.map_children.setdefault(parent, []).append((node, edge))

    def _check_edges(self, spec: NodeSpec, edges: Edges) -> None:
        key = spec.node.key
        for parent in edges:
            if self.specs[parent].callback_on:
                refuse(self.flow, key, f"nothing can come after the callback {parent.key!r}")
        if spec.fallback_of is not None:
            self._check_fallback(spec, spec.fallback_of)
        if len(edges) > EDGES_INTO_MAX:
            refuse(
                self.flow,
                key,
                f"it comes after {len(edges):,} tasks; {EDGES_INTO_MAX:,} are allowed: join them "
                "in groups first",
            )
        has_dynamic_map = any(self.specs[parent].map_args for parent in edges)
        counted = sum(not is_placeholder(parent) for parent in edges)
        if spec.need > counted and not has_dynamic_map:
            refuse(self.flow, key, f"it needs {spec.need} of {counted} parents")

    def _check_fallback(self, spec: NodeSpec, failed: Node) -> None:
        """Rejects a fallback that has explicit parents. `_args` validates the fallback's inputs."""
        sources = {result.node for value in spec.inputs.values() for result in inputs_of(value)}
        if not all(parent in sources or is_placeholder(parent) for parent in spec.edges):
            refuse(
                self.flow,
                spec.node.key,
                f"it is a fallback of {failed.key!r} and comes after nothing else",
            )

    def _parents(self) -> dict[Node, list[Node]]:
        """Returns the parents that each node has in the compiled flow."""
        parents = {node: list(edges) for node, edges in self.edges.items()}
        for node, spec in self.specs.items():
            if spec.fallback_of is not None:
                parents[node].append(spec.fallback_of)
        return parents

    # -- Compiling nodes ---------------------------------------------------------------------------

    def _number_signals(self, order: Sequence[Node], parents: Mapping[Node, list[Node]]) -> None:
        """Numbers the nodes that wait for the same signal, one after another.

        For example, if A and its child B both wait for "go", A gets 1 and B gets 2. B then waits
        until "go" is sent a second time.
        """
        uses = Counter(spec.signal for spec in self.specs.values() if spec.signal)
        if all(count == 1 for count in uses.values()):
            return
        seen: dict[Node, Counter[str]] = {}
        for node in order:
            signal = self.specs[node].signal
            seen[node] = Counter()
            for parent in parents[node]:
                seen[node] |= seen[parent]  # keeps the higher count of each signal
            if uses[signal] > 1:
                seen[node][signal] += 1
                self.occurrences[node] = seen[node][signal]

    def _compiled_node(self, spec: NodeSpec) -> CompiledNode:
        node = spec.node
        edges = self.edges[node]
        if self._is_skippable(spec, edges):
            self.skippable.add(node)
        # With the option `need`, only some parents must succeed. But a node that creates a map's
        # tasks must always succeed, because its result lists those tasks. So give each such parent
        # the policy "fail", and increase `need` by one for it.
        maps = [parent for parent in edges if self._represents_group(parent)] if spec.need else []
        parents = tuple(
            Edge(
                self.ids[parent], edge.on, "fail" if parent in maps else edge.policy, edge.condition
            )
            for parent, edge in edges.items()
        )
        return CompiledNode(
            id=self.ids[node],
            key=node.key,
            template=spec.template,
            args=self._args(spec),
            delay_ms=spec.delay_ms,
            kind=node.kind,
            parents=parents,
            need=spec.need + len(maps),
            early=spec.early,
            cancel_losers=spec.cancel_losers,
            fallback=self.ids[spec.fallback] if spec.fallback else None,
            is_fallback=spec.fallback_of is not None,
            signal=spec.signal,
            callback_on=spec.callback_on,
            occurrence=self.occurrences.get(node, 1),
            hooks=replace(spec.hooks, call=spec.hooks.call.copy()) if spec.hooks else None,
        )

    def _represents_group(self, node: Node) -> bool:
        return self.specs[node].map_args is not None or is_placeholder(node)

    def _is_skippable(self, spec: NodeSpec, edges: Edges) -> bool:
        return spec.fallback_of is not None or any(
            edge.condition is not None
            or edge.on == "failure"
            or edge.policy == "skip"
            or parent in self.skippable
            for parent, edge in edges.items()
        )

    # -- Compiling node arguments ------------------------------------------------------------------

    def _args(self, spec: NodeSpec) -> bytes:
        """Returns the arguments of a node as JSON, with references to its inputs."""
        args = spec.args
        if spec.map_args is not None:
            then = [
                [self.ids[node], edge.on, edge.policy]
                for node, edge in self.map_children.get(spec.node, ())
            ]
            shared_inputs = self._refs(spec, spec.map_inputs)
            args = to_json({**spec.map_args, "inputs": shared_inputs, "then": then})
        if spec.inputs:
            args = attach_inputs(args, self._refs(spec, spec.inputs))
        if len(args) > VALUE_MAX:
            description = f"The arguments of {spec.node.key!r} in flow {self.flow!r}"
            raise too_large(description, len(args), VALUE_MAX)
        return args

    def _refs(self, spec: NodeSpec, inputs: Mapping[str, Value]) -> dict[str, Any]:
        return {name: self._ref(spec, name, value) for name, value in inputs.items()}

    def _ref(self, spec: NodeSpec, name: str, value: Value) -> Any:
        """Returns the references for one parameter, as `work/tasks/result_refs.py` reads them."""
        match value:
            case NodeGroup(over=Node() as dynamic_map):
                return str(Ref(self.ids[dynamic_map], Mark.EACH + value.mark))
            case NodeGroup():
                return [self._single_ref(spec, name, result) for result in inputs_of(value)]
            case FirstResult():
                return "|".join(self._single_ref(spec, name, result) for result in value.inputs)
            case NodeResult():
                return self._single_ref(spec, name, value)
            case _:
                return [self._ref(spec, name, item) for item in value]

    def _single_ref(self, spec: NodeSpec, name: str, result: NodeResult) -> str:
        return str(Ref(self.ids[result.node], self._mark(spec, name, result), result.path))

    def _mark(self, spec: NodeSpec, name: str, result: NodeResult) -> str:
        """Returns the `Mark` that says how a node reads a parent's result.

        For example, the mark is OPTIONAL if the node can start even when the parent has no result.
        """
        if spec.fallback_of is not None:
            return self._fallback_mark(spec, name, result)
        parent = result.node
        edges = self.edges[spec.node]
        edge = edges[parent]
        if result.mark == Mark.ERROR and edge.on == "success" and edge.policy in ("fail", "skip"):
            self._refuse_input(
                spec, name, f"it runs only if {parent.key!r} succeeded: use on='failure'"
            )
        if result.mark:
            return result.mark
        if edge.on == "failure":
            self._refuse_input(
                spec, name, f"{parent.key!r} has no result when it failed: use its .error"
            )
        optional = edge.on == "always" or edge.policy in ("continue", "ignore") or spec.early
        optional = optional or bool(spec.callback_on)
        may_be_skipped = len(edges) > 1 and parent in self.skippable
        return Mark.OPTIONAL if optional or may_be_skipped else Mark.RESULT

    def _fallback_mark(self, spec: NodeSpec, name: str, result: NodeResult) -> str:
        """Returns how a fallback reads an input: as a result, an optional result or an error.

        A fallback is a task that replaces a failed task. Its inputs may come only from the failed
        task's error or from the failed task's parents. Any other input raises InvalidFlow.
        """
        failed = spec.fallback_of
        while failed is not None:
            if result.node is failed and result.mark == Mark.ERROR:
                return Mark.ERROR
            before = self.specs[failed]
            if result.node in before.edges and before.fallback_of is None:
                return self._mark(before, name, result)
            failed = before.fallback_of
        return self._refuse_input(
            spec,
            name,
            f"{result.node.key!r} may not have ended when it runs: make it a parent of the task "
            "that this is a fallback of",
        )

    def _refuse_input(self, spec: NodeSpec, name: str, why: str) -> NoReturn:
        refuse(self.flow, spec.node.key, f"argument {name}: {why}", parameter=name)


def ordered[T](
    flow: str, parents: Mapping[T, Iterable[T]], key_of: Callable[[T], str]
) -> tuple[T, ...]:
    """Returns all nodes, each after its parents, and otherwise in the given order.

    Raises InvalidFlow if there is a cycle, with the keys on its path.
    """
    try:
        return tuple(TopologicalSorter(parents).static_order())
    except CycleError as error:
        _, cycle = error.args  # The cycle starts and ends with the same node.
        path = [key_of(node) for node in cycle]
        shown = path if len(path) <= SHOWN_MAX else [*path[: SHOWN_MAX - 1], "...", path[-1]]
        if path[0] == path[1]:
            refuse(flow, path[0], "it waits for itself", path=path)
        refuse(flow, "", f"tasks wait for each other: {' -> '.join(shown)}", path=path)
