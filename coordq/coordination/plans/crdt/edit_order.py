"""The causal order of the edits that trims have replaced, so that they can still be compared.

A snapshot has one JSON object for each earlier generation, newest first, with spaces between them.
For each writer it has `[number, [[writer, number], ...]]`: an edit, and the edits of others that it
follows directly. Apart from a writer's first edit, those that follow only its own are left out.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import log_unreadable
from coordq.coordination.plans.crdt.edits import to_json
from coordq.coordination.plans.crdt.loro_document import EditPosition, LoroDocument
from coordq.fleet.bus.causal.clock import CausalRelation

ORDER_BYTES: Final = 256 * 1024
"""Older generations are dropped beyond this size. The newest is always kept."""
_Edit = tuple[str, int]


def _split(edit: str) -> _Edit:
    writer, _, number = edit.partition("#")
    return writer, int(number)


def extended_order(
    order: bytes, document: LoroDocument, positions: Mapping[str, EditPosition]
) -> bytes:
    """Returns `order` with one more generation."""
    edits = {position[1:]: _split(edit) for edit, position in positions.items()}
    follows = document.parents()
    starts: dict[int, int] = {}
    graph: dict[str, list[Any]] = {}
    for (peer, counter), (writer, number) in edits.items():
        parents = [edits[o] for o in follows.get((peer, starts.get(peer, 0)), ()) if o in edits]
        starts[peer] = counter + 1
        if parents or writer not in graph:
            graph.setdefault(writer, []).append([number, sorted(parents)])
    if not graph:
        return order
    newest = to_json(graph).encode() + b" "
    return newest + order[: order.rfind(b" ", 0, max(0, ORDER_BYTES - len(newest))) + 1]


def compare_trimmed(order: bytes, one: str, other: str) -> CausalRelation:
    """Compares two edits that a snapshot contains; `unknown` if `order` has dropped both."""
    first = _split(one)
    second = _split(other)
    try:
        for graph in map(read_json, order.split()):
            has_first, has_second = _has(graph, first), _has(graph, second)
            if has_second and (not has_first or _follows(graph, second, first)):
                return CausalRelation.BEFORE
            if has_first and (not has_second or _follows(graph, first, second)):
                return CausalRelation.AFTER
            if has_first:
                return CausalRelation.CONCURRENT
    except (ValueError, TypeError, LookupError) as error:
        log_unreadable("order of edit", one, error)
    return CausalRelation.UNKNOWN


def _has(graph: dict[str, list[Any]], edit: _Edit) -> bool:
    return edit[0] in graph and graph[edit[0]][0][0] <= edit[1]


def _follows(graph: dict[str, list[Any]], later: _Edit, earlier: _Edit) -> bool:
    visited: dict[str, int] = {}
    stack = [later]
    while stack:
        writer, number = stack.pop()
        if writer == earlier[0] and number >= earlier[1]:
            return True
        rows = graph[writer]
        index = visited.get(writer, 0)
        while index < len(rows) and rows[index][0] <= number:
            stack += rows[index][1]
            index += 1
        visited[writer] = index
    return False
