"""The lines of JSON that `client.memory.export` writes and `import_` reads."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter
from itertools import starmap
from typing import Any, Final

from coordq.base.file_reader import unknown_key
from coordq.base.json_lines import numbered_lines, parse_line
from coordq.base.number_validation import whole
from coordq.base.untrusted_data import TIME_MAX_MS
from coordq.coordination.memory.model import MemoryEntry, former_id, new_entry
from coordq.coordination.memory.scopes import MemoryCaller
from coordq.coordination.memory.validation import check_id, invalid_entry
from coordq.errors import CoordqError

_GIVEN: Final = ("content", "type", "importance", "tags", "scope", "namespace", "data", "author")
_NUMBERS: Final = {"created_us": 2**53, "count": 2**53, "uses": 2**53}
_TIMES: Final = {"used_ms": TIME_MAX_MS, "expires_ms": TIME_MAX_MS}
_FIELDS: Final = ("id", *_GIVEN, *_NUMBERS, *_TIMES, "superseded_by")


def encode(entry: MemoryEntry) -> str:
    """Returns an entry as a JSON line, in ASCII since some readers split at Unicode line breaks."""
    return json.dumps({name: getattr(entry, name) for name in _FIELDS}) + "\n"


def read(
    lines: Iterable[str | bytes], namespace: str, caller: MemoryCaller
) -> list[tuple[str, MemoryEntry]]:
    """Parses an export into (exported ID, entry) pairs, with newer versions first.

    An entry's ID is a hash of its content, so it differs from the exported ID if the line was
    edited. Raises InvalidInput (invalid-memory-entry).
    """
    if isinstance(lines, str | bytes) or not hasattr(lines, "__iter__"):
        message = f"lines is {type(lines).__name__}: give an open file, or a list of lines."
        raise invalid_entry("lines", message)
    entries: dict[str, list[MemoryEntry]] = {}
    order = TopologicalSorter[str]()
    for number, line in _numbered(lines):
        try:
            name, entry = _read_line(line, namespace, caller)
        except (ValueError, CoordqError) as error:
            message = f"Line {number} is not an entry, so nothing was imported: {error}"
            raise invalid_entry("lines", message) from None
        entries.setdefault(name, []).append(entry)
        order.add(name, entry.superseded_by or "")
    try:
        return [
            (name, version) for name in order.static_order() for version in entries.get(name, ())
        ]
    except CycleError as error:
        message = f"The entry {error.args[1][0]} is its own successor, so nothing was imported."
        raise invalid_entry("lines", f"{message} Correct its superseded_by.") from None


def _numbered(lines: Iterable[str | bytes]) -> Iterator[tuple[int, str]]:
    try:
        yield from numbered_lines(starmap(_as_text, enumerate(lines, 1)))
    except ValueError as error:
        raise invalid_entry("lines", f"Nothing was imported from the file: {error}.") from None


def _as_text(number: int, line: object) -> str:
    if not isinstance(line, str | bytes):
        raise ValueError(f"line {number} is {type(line).__name__}, not a string")  # noqa: TRY004
    try:
        return line if isinstance(line, str) else line.decode()
    except UnicodeDecodeError:
        raise ValueError(f"line {number} is not UTF-8 text") from None


def _read_line(line: str, namespace: str, caller: MemoryCaller) -> tuple[str, MemoryEntry]:
    parsed = parse_line(line)
    if not isinstance(parsed, dict):
        raise ValueError("expected a JSON object.")  # noqa: TRY004 - like other malformed JSON
    fields: dict[str, Any] = {"content": "", "namespace": namespace}
    fields |= {name: value for name, value in parsed.items() if value is not None}
    if unknown := sorted(fields.keys() - {*_FIELDS, "tier", "version"}):
        raise ValueError(unknown_key(unknown[0], _FIELDS))
    fields["scope"] = caller.full_scope(fields.get("scope"))
    entry = new_entry(**{name: fields[name] for name in _GIVEN if name in fields})
    if fields.get("id") == former_id(entry):
        entry = replace(entry, id=fields["id"])
    limits = _NUMBERS | _TIMES
    state: Any = {
        name: whole(name, fields[name], 0, limits[name]) for name in limits if name in fields
    }
    successor = check_id(fields["superseded_by"]) if "superseded_by" in fields else None
    return check_id(fields.get("id", entry.id)), replace(entry, superseded_by=successor, **state)
