"""Finds the tasks in the data of a flow file, and bounds what they expand to.

This comes before the parser, which would need the memory that the bound is meant to save. Data of
the wrong form is skipped here, and refused by the parser.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from coordq.errors import PayloadTooLarge
from coordq.work.flows.flow import as_list
from coordq.work.flows.model import EDGES_INTO_MAX

EXPANDED_BYTES_MAX: Final = 16 << 20
EXPANDED_TASKS_MAX: Final = 10_000
_TASK_BYTES: Final = 200
_EDGE_BYTES: Final = 100
_INPUT_BYTES: Final = 25
"""Roughly what Redis needs for a task without arguments, for an edge, and for an input."""
_WITHOUT_HANDLER: Final = frozenset({"approval", "signal", "timer", "synthesize"})
_NAMING_PARENTS: Final = ("after", "of", "inputs", "synthesize")


@dataclass(frozen=True, slots=True)
class FlowEntry:
    """A node, map, fallback or callback, as its caller wrote it."""

    place: str
    name: str | None
    """The name of its task; None if it needs no handler."""
    fields: dict[str, Any]
    """Its mapping in the flow's data. Options that are set here reach the parser."""
    call: Mapping[str, Any]
    """The mapping that has its `args`, `inputs` and `map`. A fallback can inherit them."""
    copies: int = 1
    """The number of items, if it belongs to a map over a list."""

    @property
    def map(self) -> dict[str, Any]:
        """Its `over` and `into`; empty unless it gets the items of a map."""
        return _mapping(self.call.get("map"))

    @property
    def maps_over_result(self) -> bool:
        """Whether its items are known only when the flow runs."""
        return isinstance(self.map.get("over"), str)

    @property
    def inputs(self) -> list[str]:
        """The parameters that get the results of other tasks."""
        return list(_mapping(self.call.get("inputs")))

    def arguments(self) -> Iterator[dict[str, Any]]:
        """Yields the known arguments of each of its tasks."""
        shared = _mapping(self.call.get("args"))
        items = self.map.get("over")
        into = self.map.get("into")
        if not isinstance(items, list):
            yield shared
            return
        for item in items:
            yield shared | ({into: item} if isinstance(into, str) else _mapping(item))


def find_entries(data: dict[str, Any]) -> list[FlowEntry]:
    """Returns all entries, and rewrites those in a short form as mappings, which take options."""
    entries = []
    tasks = _mapping(data.get("tasks"))
    for key, value in tasks.items():
        fields = tasks[key] = {} if value is None else value
        if isinstance(fields, dict):
            name = None if fields.keys() & _WITHOUT_HANDLER else str(fields.get("task", key))
            items = _mapping(fields.get("map")).get("over")
            copies = len(items) if isinstance(items, list) else 1
            node = FlowEntry(f"tasks.{key}", name, fields, fields, copies)
            entries += [node, *_fallbacks(node, tasks)]
    for place in ("on_success", "on_failure"):
        if isinstance(data.get(place), str):
            data[place] = {"task": data[place]}
        if "task" in (fields := _mapping(data.get(place))):
            entries.append(FlowEntry(place, str(fields["task"]), fields, fields))
    return entries


def _fallbacks(node: FlowEntry, tasks: Mapping[str, Any]) -> Iterator[FlowEntry]:
    if "fallback" not in node.fields:
        return
    node.fields["fallback"] = [
        {"task": value} if isinstance(value, str) and value not in tasks else value
        for value in as_list(node.fields["fallback"])
    ]
    for fields in node.fields["fallback"]:
        if "task" in _mapping(fields):
            call = fields if fields.keys() & {"args", "inputs"} else node.call
            place = f"{node.place}.fallback"
            yield replace(node, place=place, name=str(fields["task"]), fields=fields, call=call)


def expanded_sizes(entries: list[FlowEntry], defaults: object) -> list[int]:
    """Estimates the bytes that each entry needs in Redis. Raises PayloadTooLarge.

    Args:
        defaults: The flow's options, of which each task gets a copy.
    """
    if sum(max(1, entry.copies) for entry in entries) > EXPANDED_TASKS_MAX:
        raise PayloadTooLarge(
            f"The flow has more than the {EXPANDED_TASKS_MAX:,} tasks that a request may make. "
            "Split it into several flows."
        )
    widths: dict[str, int] = {}
    copies: dict[str, int] = {}
    for entry in entries:
        copies[entry.place] = max(entry.copies, copies.get(entry.place, 1))
        widths[entry.place] = max(_most_tasks(entry), widths.get(entry.place, 1))
    base_size = _TASK_BYTES + _size(defaults)
    sizes = []
    total = 0
    for entry in entries:
        shared = {**entry.call, **entry.fields, "map": entry.map.get("into"), "fallback": None}
        parents = _words([shared.get(name) for name in _NAMING_PARENTS])
        edges = sum(widths.get(f"tasks.{key}", 1) for key in parents)
        size = _most_tasks(entry) * (base_size + len(entry.place) + _size(shared))
        size += _size(entry.map) + entry.copies * edges * _EDGE_BYTES
        if entry.maps_over_result:  # each of its tasks gets the ids of all its inputs
            inputs = sum(copies.get(f"tasks.{key}", 1) for key in _words(shared.get("inputs")))
            size += EDGES_INTO_MAX * inputs * _INPUT_BYTES
        sizes.append(size)
        total += size
        if total > EXPANDED_BYTES_MAX:
            raise PayloadTooLarge(
                f"With {entry.place:.100}, the flow can expand to {total:,} bytes, and a request "
                f"may expand to {EXPANDED_BYTES_MAX:,}. Each task of a map gets a copy of its "
                f"`args`, and a map over a result can have {EDGES_INTO_MAX:,} tasks. Pass large "
                "values through `inputs`, or pass a reference to them."
            )
    return sizes


def _most_tasks(entry: FlowEntry) -> int:
    return EDGES_INTO_MAX if entry.maps_over_result else max(1, entry.copies)


def _words(value: object) -> Iterator[str]:
    """Yields each text in a value that could be the key of a map."""
    if isinstance(value, str):
        yield from (word.strip().rstrip("?!=") for word in value.split("|"))
    elif isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _words(inner)


def _mapping(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _size(value: object) -> int:
    return len(json.dumps(value, ensure_ascii=False, default=str).encode(errors="replace"))
