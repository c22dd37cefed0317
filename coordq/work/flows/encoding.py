"""Encodes plans as pages of arguments for the scripts of lua/flows.

lua/flows/lib/add_flow_tasks.lua and lua/flows/lib/edge_rules.lua describe the format.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from coordq.base.ids import child_id
from coordq.engine.call import Argument, chunks
from coordq.work.flows.model import Edge, FlowPlan, PlannedStep
from coordq.work.tasks.spec import DEPENDS_ON_MAX

PAGE_STEPS_MAX: Final = 100
"""Steps in one call."""
PAGE_BYTES_MAX: Final = 128 * 1024
"""A page ends when its arguments and edges reach this size."""
STEP_BYTES_MIN: Final = PAGE_BYTES_MAX // PAGE_STEPS_MAX + 1
"""What a step counts as at least, so that a page has at most PAGE_STEPS_MAX."""
EDGE_BYTES: Final = 300
"""What an edge counts as, so that a page has at most about 400."""
SPEC_EDGES_MAX: Final = 8
"""Edges in the spec of a task. If it has more children, all edges are in a list."""
SPEC_CONDITIONS_MAX: Final = 32 * 1024
"""Bytes of conditions in the spec of a parent. Redis evaluates any further ones itself."""
_ON: Final = {"success": "s", "failure": "f", "always": "a"}
_POLICY: Final = {"fail": "f", "skip": "s", "continue": "c", "ignore": "i"}
_WAITS: Final = {"task": "", "approval": "a", "timer": "t"}
ROOT: Final = "af"
"""An edge that is always met. It makes steps without parents wait for the start of the flow."""


class _EdgeInto(NamedTuple):
    """An edge with its child."""

    child: str
    edge: Edge
    text: str
    """Its encoded form; "" for an edge into a callback, which is only drawn."""


def edge_text(child: str, edge: Edge, counted: str = "") -> str:
    """An edge in the record of the parent. counted: "" for the only edge of a child."""
    return f"{child}{_ON[edge.on]}{_POLICY[edge.policy]}{counted}"


def has_single_edge(step: PlannedStep) -> bool:
    """Whether a single edge without a condition decides, so that nothing has to be counted."""
    return len(step.parents) == 1 and step.need <= 1 and step.parents[0].condition is None


def edges_into(step: PlannedStep, *, counted: bool = False) -> Iterator[tuple[str, str]]:
    """Pairs of parent and encoded edge. counted: number the edge even if there is only one."""
    if step.callback_on:
        return
    if has_single_edge(step) and not counted:
        yield step.parents[0].parent, edge_text(step.id, step.parents[0])
        return
    numbers: dict[str, int] = {}  # equal conditions are stored once
    for edge in step.parents:
        at = numbers.setdefault(edge.condition.text, len(numbers) + 1) if edge.condition else 0
        number = f"{at}{'!' if step.early else ''}"
        yield edge.parent, edge_text(step.id, edge, number)


def encode_need(step: PlannedStep) -> list[Argument]:
    """The conditions under which a step with several parents starts."""
    losers = "".join(edge.parent for edge in step.parents) if step.cancel_losers else ""
    conditions = {edge.condition.text: edge.condition for edge in step.parents if edge.condition}
    return [
        step.id,
        len(step.parents),
        step.need,
        losers or int(step.early),
        len(conditions),
        *(condition.encode() for condition in conditions.values()),
    ]


def encode_graph(steps: Sequence[PlannedStep], edges: Sequence[tuple[str, Edge]]) -> str:
    """The graph as people see it. edges: each with its child."""
    return json.dumps(
        {
            "nodes": [
                [step.id, step.key, step.template.spec.name, step.template.spec.queue, step.kind]
                for step in steps
            ],
            "edges": [
                [edge.parent, child, edge.on, edge.policy, edge.condition and edge.condition.text]
                for child, edge in edges
            ],
        },
        separators=(",", ":"),
        ensure_ascii=False,
    )


def options_from_others(steps: Sequence[PlannedStep]) -> dict[str, dict[str, str]]:
    """The options of specs that follow from other steps, by id: fallbacks and conditions."""
    options = defaultdict[str, dict[str, str]](dict)
    conditions = defaultdict[str, set[str]](set)
    for edge in (edge for step in steps for edge in step.parents):
        if edge.condition:
            conditions[edge.parent].add(quote(edge.condition.encode(), safe='[]",'))
    for parent, trees in conditions.items():
        lines = "".join(f"{tree}%0A" for tree in sorted(trees))
        options[parent]["Q"] = lines[:SPEC_CONDITIONS_MAX].rpartition("%0A")[0]
    for step in steps:
        if step.fallback:  # it takes over the edges
            options[step.fallback] = {"Q": options[step.id].get("Q", ""), "a": step.id}
    return options


def encode_spec(flow: str, step: PlannedStep, edges: Sequence[str] = (), **others: str) -> str:
    """The spec line of a step. flow: "" for a task without a flow. others: more options."""
    options = {
        "f": flow,
        "e": ",".join(edges),
        "k": step.fallback,
        **others,
        "D": step.delay_ms,
        "w": f"s:{quote(step.signal, safe='')}" if step.kind == "signal" else _WAITS[step.kind],
        "E": step.callback_on[:1],
        "O": step.occurrence if step.occurrence > 1 else "",
        # in a flow, the graph has the parents
        "B": "" if flow else ",".join(edge.parent for edge in step.parents[:DEPENDS_ON_MAX]),
    }
    given = "".join(f" {letter}={value}" for letter, value in options.items() if value)
    return step.template.line_with_trace() + given


def _size_of(part: PlannedStep | _EdgeInto) -> int:
    if isinstance(part, PlannedStep):
        return max(len(part.args) + len(part.template.spec_line), STEP_BYTES_MIN)
    return EDGE_BYTES + (len(part.edge.condition.text) if part.edge.condition else 0)


def _counts_parents(step: PlannedStep) -> bool:
    """Whether Redis has to count the edges into a step to know when it starts."""
    return bool(step.parents) and not step.callback_on and not has_single_edge(step)


def _encode_needs(steps: Sequence[PlannedStep]) -> list[Argument]:
    """The number of steps that count their parents, and the needs of each."""
    return [len(steps), *chain.from_iterable(map(encode_need, steps))]


class FlowEncoder:
    """Iterates over the pages of a plan.

    into: the id of an existing flow that the steps are added to, or "".
    joins: edges without conditions from these steps to tasks of that flow, each with its child.

    The edges into a step come before it, so that they can fill several pages.
    """

    def __init__(
        self, plan: FlowPlan, *, into: str = "", joins: Sequence[tuple[str, Edge]] = ()
    ) -> None:
        self.plan = plan
        self._into = into
        self._children: dict[str, list[str]] = {step.id: [] for step in plan.steps}
        self._joins: dict[str, list[tuple[str, Edge]]] = {}
        self._options = options_from_others(plan.steps)
        for step in plan.steps:
            for parent, text in edges_into(step):
                if parent in self._children:
                    self._children[parent].append(text)
        for child, edge in joins:
            self._joins.setdefault(edge.parent, []).append((child, edge))

    def __iter__(self) -> Iterator[tuple[Argument, ...]]:
        """The arguments of each call of flows/stage_page, without the first four."""
        return map(self._page, chunks(self._parts(), size_of=_size_of, bytes_max=PAGE_BYTES_MAX))

    def _parts(self) -> Iterator[PlannedStep | _EdgeInto]:
        """The edges and steps of the plan, in the order in which they are sent."""
        for step in self.plan.steps:
            texts = (text for _, text in edges_into(step))
            yield from (_EdgeInto(step.id, edge, next(texts, "")) for edge in step.parents)
            yield step

    def _page(self, parts: Sequence[PlannedStep | _EdgeInto]) -> tuple[Argument, ...]:
        """One page: its graph, its steps, their needs, and the lists of edges."""
        steps = [part for part in parts if isinstance(part, PlannedStep)]
        into = [part for part in parts if isinstance(part, _EdgeInto)]
        drawn = [(one.child, one.edge) for one in into]
        drawn += [join for step in steps for join in self._joins.get(step.id, ())]
        return (
            encode_graph(steps, drawn),
            len(steps),
            *chain.from_iterable(map(self._step, steps)),
            *_encode_needs([step for step in steps if _counts_parents(step)]),
            *encode_lists(self._lists(steps, into)),
        )

    def _step(self, step: PlannedStep) -> tuple[Argument, ...]:
        """Id, flags, spec and arguments. The flags: n, it has needs; m, its edges are listed."""
        listed = self._has_edge_list(step.id)
        flags = ("n" if _counts_parents(step) else "") + ("m" if listed else "")
        edges = () if listed else self._children[step.id]
        spec = encode_spec(self._into or self.plan.id, step, edges, **self._options[step.id])
        return step.id, flags or "-", spec, step.args

    def _lists(
        self, steps: list[PlannedStep], into: list[_EdgeInto]
    ) -> Mapping[str, Sequence[str]]:
        """The edges of a page that are not in the spec of a parent."""
        lists: dict[str, list[str]] = {}
        for _, edge, text in into:
            if text and edge.parent not in self._children:
                lists.setdefault(f"{edge.parent}?", []).append(text)
            elif text and self._has_edge_list(edge.parent):
                lists.setdefault(edge.parent, []).append(text)
        for step in steps:
            if not step.parents and not step.is_fallback and not step.callback_on:
                lists.setdefault(self.plan.id, []).append(f"{step.id}{ROOT}")
            for child, edge in self._joins.get(step.id, ()):
                lists.setdefault(step.id, []).append(edge_text(child, edge, "0?"))
        return lists

    def _has_edge_list(self, parent: str) -> bool:
        """Whether the edges of a task are in a list, not in its spec."""
        return parent in self._joins or len(self._children.get(parent, ())) > SPEC_EDGES_MAX


def encode_lists(lists: Mapping[str, Sequence[str]]) -> Iterator[Any]:
    """Lists of edges by parent."""
    yield len(lists)
    for parent, edges in lists.items():
        yield parent
        yield len(edges)
        yield from edges


def encode_addition(
    flow: str, steps: Sequence[PlannedStep], edges: Sequence[tuple[str, Edge]]
) -> tuple[Argument, ...]:
    """The arguments of flows/add_tasks, without the first five. edges: each with its child."""
    into = [(step.id, edge) for step in steps for edge in step.parents]
    args: list[Argument] = [encode_graph(steps, [*into, *edges]), len(steps)]
    options = options_from_others(steps)
    counted: list[PlannedStep] = []
    new: list[Argument] = []
    for step in steps:
        # without a flow, even a single parent is counted
        counts = _counts_parents(step) or bool(step.parents and not flow)
        counted += [step] if counts else []
        spec = encode_spec(flow, step, (), **options[step.id])
        args += (step.id, "n" if counts else "-", spec, step.args)
        for parent, text in edges_into(step, counted=counts):
            new += (parent, step.id, text[22:24], text[24:], "")
    new += _links(edges)
    return (*args, *_encode_needs(counted), len(new) // 5, *new)


def _links(edges: Sequence[tuple[str, Edge]]) -> Iterator[Argument]:
    """Edges into tasks that exist already."""
    for child, edge in edges:
        condition = "" if edge.condition is None else edge.condition.encode()
        yield from (edge.parent, child, edge_text("", edge), "?", condition)


class StagedAddition:
    """Steps that are too many for one call: they are staged by pages, then added all at once."""

    def __init__(
        self, flow: str, steps: Sequence[PlannedStep], edges: Sequence[tuple[str, Edge]]
    ) -> None:
        ids = {step.id for step in steps}
        self.id = child_id(steps[0].id, "staged")
        """Derived from the first step, so that a repeated attempt continues the first one."""
        self.steps = tuple(steps)
        self._ids = ids
        self._joins = [(child, e) for child, e in edges if e.parent in ids and not e.condition]
        self._links = [(child, e) for child, e in edges if e.parent not in ids or e.condition]
        self.pages = FlowEncoder(FlowPlan(self.id, "", self.steps), into=flow, joins=self._joins)

    def arguments(self) -> tuple[Argument, ...]:
        """The arguments of the final flows/add_tasks, without the first five."""
        graph = encode_graph((), self._links) if self._links else ""
        children = Counter(child for child, _ in self._joins)
        parents = (parent for step in self.steps for parent, _ in edges_into(step))
        existing = Counter(parent for parent in parents if parent not in self._ids)
        counts: list[Any] = []
        for one in (children, existing):
            counts += (len(one), *chain(*one.items()))
        return (graph, 0, 0, len(self._links), *_links(self._links), *counts)
