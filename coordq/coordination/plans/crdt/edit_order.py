"""Records which plan edits came before which, so that the order survives compaction.

Compaction replaces the edits made since the last snapshot (one *generation*) with a new snapshot.
The snapshot stores one JSON object per past generation, newest first, separated by spaces.

Each object maps a writer to a list of rows. For example, the row `[7, [["bob", 3]]]` means that the
writer's edit 7 directly follows bob's edit 3. A writer's first edit always has a row. Later edits
have a row only if they directly follow another writer's edit.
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
"""The size limit of a snapshot's ordering data.

The data of older generations is dropped to fit, but the newest generation's is always kept.
"""
_Edit = tuple[str, int]


def _split(edit: str) -> _Edit:
    writer, _, number = edit.partition("#")
    return writer, int(number)


def extended_order(
    order: bytes, document: LoroDocument, positions: Mapping[str, EditPosition]
) -> bytes:
    """Returns `order`, extended with the causal order of the edits in `document`.

    The new data goes first. The module docstring describes the format.
    """
    edits = {
        (position.peer, position.counter): _split(edit) for edit, position in positions.items()
    }
    parents_by_operation = document.parents()
    next_counters: dict[int, int] = {}
    graph: dict[str, list[Any]] = {}
    for (peer, counter), (writer, number) in edits.items():
        # An edit can consist of several loro operations, and `counter` refers to the last one. Find
        # the first operation, because that is where loro records which edits this edit follows.
        first_operation = (peer, next_counters.get(peer, 0))
        next_counters[peer] = counter + 1
        operations = parents_by_operation.get(first_operation, ())
        parents = [edits[operation] for operation in operations if operation in edits]
        if parents or writer not in graph:
            graph.setdefault(writer, []).append([number, sorted(parents)])
    if not graph:
        return order
    newest = to_json(graph).encode() + b" "
    room = max(0, ORDER_BYTES - len(newest))
    end_of_whole_generations = order.rfind(b" ", 0, room) + 1
    return newest + order[:end_of_whole_generations]


def compare_trimmed(order: bytes, edit: str, other: str) -> CausalRelation:
    """Returns the causal order of two edits that were compacted into a snapshot.

    The result is UNKNOWN if both edits are so old that they were dropped from `order`.
    """
    first = _split(edit)
    second = _split(other)
    try:
        for graph in map(read_json, order.split()):
            # The graphs are ordered newest first. If this graph contains only one of the two edits,
            # the other edit belongs to an older graph, and therefore came first.
            has_first = _has(graph, first)
            has_second = _has(graph, second)
            if has_second and (not has_first or _follows(graph, second, first)):
                return CausalRelation.BEFORE
            if has_first and (not has_second or _follows(graph, first, second)):
                return CausalRelation.AFTER
            if has_first:
                return CausalRelation.CONCURRENT
    except (ValueError, TypeError, LookupError) as error:
        log_unreadable("order of edit", edit, error)
    return CausalRelation.UNKNOWN


def _has(graph: dict[str, list[Any]], edit: _Edit) -> bool:
    """Returns whether the edit was made in the generation that `graph` describes.

    A generation is the set of edits between two snapshots. The result can also be True for an edit
    of a newer generation, so the caller must check the newest generation first.
    """
    writer, number = edit
    if writer not in graph:
        return False
    first_number: int = graph[writer][0][0]
    return first_number <= number


def _follows(graph: dict[str, list[Any]], later: _Edit, earlier: _Edit) -> bool:
    """Returns whether the edit `later` follows the edit `earlier`, directly or indirectly."""
    earlier_writer, earlier_number = earlier
    visited: dict[str, int] = {}  # For each writer, the number of rows already searched.
    stack = [later]
    while stack:
        writer, number = stack.pop()
        if writer == earlier_writer and number >= earlier_number:
            return True
        rows = graph[writer]
        index = visited.get(writer, 0)
        while index < len(rows) and rows[index][0] <= number:
            stack += rows[index][1]
            index += 1
        visited[writer] = index
    return False
