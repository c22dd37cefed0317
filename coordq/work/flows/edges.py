"""Turns the options `after`, `on`, `if_failed`, `when`, `need` and `first` into edges."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from coordq.base.names import check_name
from coordq.base.number_validation import is_whole
from coordq.work.flows.condition_parser import Condition, parse
from coordq.work.flows.model import EDGES_INTO_MAX, OUTCOMES, POLICIES, refuse
from coordq.work.flows.node import (
    EdgeSpec,
    FlowProtocol,
    Link,
    Node,
    NodeGroup,
    NodeResult,
    is_placeholder,
)
from coordq.work.tasks.result_refs import Mark

_IF_FAILED: Final = POLICIES[:3]
"""The allowed values of `if_failed`. They exclude `ignore`, which only coordq itself sets."""


@dataclass(frozen=True, slots=True)
class EdgeOptions:
    """The options that say when a task may start, see `Flow.task`."""

    after: Any = ()
    of: Any = None
    on: str | None = None
    if_failed: str | None = None
    when: Condition | str | None = None
    unless: Condition | str | None = None
    need: int | None = None
    first: int | None = None
    cancel_losers: bool = False


class EdgeBuilder:
    """Creates the edges into one new node."""

    def __init__(self, flow: FlowProtocol, key: str, options: EdgeOptions) -> None:
        self.flow = flow
        self.key = key
        self.options = options
        self.edges: dict[Node, EdgeSpec] = {}

    def build(self, inputs: Iterable[NodeResult] = ()) -> dict[Node, EdgeSpec]:
        """Returns the edges from the parents in `after`, and from the nodes that provide inputs.

        Raises InvalidFlow.
        """
        self._check_choices(self.options.on, self.options.if_failed)
        for link in links(self.flow, self.key, self.options.after):
            self._add_link(link)
        for node, marks in _marks(inputs).items():
            check_owner(self.flow, self.key, node)
            if node not in self.edges:
                self.edges[node] = self._edge(self.options.on or _implied_on(marks), None)
            takes_error = bool(marks & {Mark.ERROR, Mark.SETTLED})
            if takes_error and self.edges[node].on == "always":
                # The node receives the parent's error, so it handles the failure. With the policy
                # "ignore", the flow would fail anyway, so switch to "fail", which lets the failure
                # count as handled.
                self.edges[node].policy = "fail"
        self._add_condition()
        return self.edges

    @property
    def need(self) -> int:
        """How many edges must be met; 0 if need= and first= were not given. Raises InvalidFlow."""
        need = self.options.need
        first = self.options.first
        if need is not None and first is not None:
            self._refuse("need and first exclude each other: give one")
        for name, value in (("need", need), ("first", first)):
            if value is not None and not is_whole(value, 1, EDGES_INTO_MAX):
                self._refuse(f"{name}={value!r}: give a number of parents, from 1")
        if not isinstance(self.options.cancel_losers, bool):
            self._refuse(f"cancel_losers={self.options.cancel_losers!r}: give True or False")
        if self.options.cancel_losers and first is None:
            self._refuse("cancel_losers needs first=: it cancels the parents that are not needed")
        return need or first or 0

    def _add_link(self, link: Link) -> None:
        if link.node in self.edges:
            self._refuse(f"it comes after {link.node.key!r} twice: give it once, perhaps with on=")
        self._check_choices(link.on, link.if_failed)
        when = parse(link.when) if isinstance(link.when, str) else link.when
        on = link.on or self.options.on or "success"
        self.edges[link.node] = self._edge(on, link.if_failed)
        if when is not None:
            self._set_condition(link.node, when)

    def _edge(self, on: str, if_failed: str | None) -> EdgeSpec:
        policy = if_failed or self.options.if_failed
        counts_parents = self.options.need is not None or self.options.first is not None
        if on == "always" and (policy == "continue" or (counts_parents and not if_failed)):
            return EdgeSpec(on)
        if on != "success":
            if if_failed:
                self._refuse(f"if_failed={if_failed!r} goes with on='success', not with on={on!r}")
            # An on="always" node is treated as clean-up. The policy "ignore" means that its
            # parent's failure still fails the flow.
            return EdgeSpec(on, "ignore") if on == "always" else EdgeSpec(on)
        if not counts_parents:
            return EdgeSpec(on, policy or "fail")
        if policy:
            self._refuse("need and first decide what failed parents mean: leave if_failed out")
        return EdgeSpec(on, "ignore")

    def _check_choices(self, on: str | None, if_failed: str | None) -> None:
        if on is not None and on not in OUTCOMES:
            self._refuse(f"on={on!r}: use one of {', '.join(OUTCOMES)}")
        if if_failed is not None and if_failed not in _IF_FAILED:
            hint = "write need=1" if if_failed == "ignore" else f"use {', '.join(_IF_FAILED)}"
            self._refuse(f"if_failed={if_failed!r}: {hint}")

    def _add_condition(self) -> None:
        when = self.options.when
        unless = self.options.unless
        if when is not None and unless is not None:
            self._refuse("when and unless exclude each other: write one, with `and not`")
        expression = when if when is not None else unless
        if expression is None:
            if self.options.of is not None:
                self._refuse("of= names the result that a condition is about: add when= or unless=")
            return
        condition = parse(expression) if not isinstance(expression, Condition) else expression
        node = self._condition_parent()
        self._set_condition(node, condition.negated() if when is None else condition)

    def _condition_parent(self) -> Node:
        """Returns the parent whose result the condition tests."""
        if self.options.of is None:
            parents = [node for node in self.edges if not is_placeholder(node)]
            if not parents:
                self._refuse("a condition is about a parent's result: give after= or of=")
            return parents[0]
        node = self.options.of
        if not isinstance(node, Node):
            self._refuse(f"of={node!r:.60}: give one node")
        check_owner(self.flow, self.key, node)
        if node not in self.edges:
            self.edges[node] = self._edge(self.options.on or "success", None)
        return node

    def _set_condition(self, parent: Node, condition: Condition) -> None:
        set_condition(self.flow, self.key, parent, self.edges[parent], condition)

    def _refuse(self, why: str) -> NoReturn:
        refuse(self.flow.name, self.key, why)


def set_condition(
    flow: FlowProtocol, key: str, parent: Node, edge: EdgeSpec, condition: Condition
) -> None:
    """Gives the edge from `parent` to the node `key` a condition. Raises InvalidFlow."""
    why = ""
    if edge.on != "success":
        why = f"a condition on {parent.key!r} needs its result: use on='success'"
    elif edge.condition is not None:
        why = f"its edge from {parent.key!r} has a condition: {edge.condition.text}"
    elif flow._is_dynamic_map(parent):  # noqa: SLF001
        why = f"{parent.key!r} is many tasks: put the condition on a task after it"
    elif parent.kind == "timer":
        why = f"timer {parent.key!r} has no result for a condition"
    if why:
        refuse(flow.name, key, why)
    edge.condition = condition


def links(flow: FlowProtocol, key: str, after: Any) -> Iterator[Link]:
    """Yields a `Link` for each parent in the `after` option of the node `key`.

    Raises InvalidFlow.
    """
    parents: Iterable[Any] = after if isinstance(after, list | tuple | set) else (after,)
    for parent in parents:
        if isinstance(parent, NodeGroup):
            for node in parent.awaited_nodes:
                check_owner(flow, key, node)
                yield Link(node)
            continue
        link = Link(parent) if isinstance(parent, Node) else parent
        if not isinstance(link, Link):
            refuse(flow.name, key, f"after={parent!r:.60}: give nodes and groups of this flow")
        check_owner(flow, key, link.node)
        yield link


def check_owner(flow: FlowProtocol, key: str, node: Node) -> None:
    """Raises InvalidFlow for a node of another flow."""
    if node.flow is not flow:
        refuse(
            flow.name,
            key,
            f"{node.key!r} belongs to flow {node.flow.name!r}: add that flow with include()",
            parent=node.key,
        )


def check_key(flow: str, key: object) -> str:
    """Returns `key` if it is a valid node key.

    Raises InvalidInput (invalid-name), InvalidFlow.
    """
    if not isinstance(key, str):
        refuse(flow, "", f"key={key!r:.60} is not a string")
    return check_name("key", key)


def _marks(inputs: Iterable[NodeResult]) -> dict[Node, set[str]]:
    """Returns how each input node is used, such as for its result or its error. See `Mark`."""
    marks: dict[Node, set[str]] = {}
    for result in inputs:
        marks.setdefault(result.node, set()).add(result.mark)
    return marks


def _implied_on(marks: set[str]) -> str:
    """Infers the `on` option from whether a task uses a parent's result, its error or both."""
    if marks == {Mark.RESULT}:
        return "success"
    return "failure" if marks == {Mark.ERROR} else "always"
