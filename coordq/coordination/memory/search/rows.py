"""Converts between entries and the rows of a search index."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Any, Final

from pydantic_core import to_json

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import check_shape, read_each
from coordq.coordination.memory.model import MemoryEntry, StoredEntry
from coordq.coordination.memory.records import read_consensus
from coordq.coordination.memory.stores.model import MemoryRow

_RECORD: Final[dict[str, Any]] = {
    **dict.fromkeys(("id", "content", "type", "scope", "namespace", "tier"), str),
    **dict.fromkeys(("created_us", "count", "uses", "used_ms", "version"), int),
    **dict.fromkeys(("author", "superseded_by"), (str, None)),
    "importance": float,
    "tags": [str],
    "data": dict,
    "expires_ms": (int, None),
}
_record_values: Final = attrgetter(*_RECORD)


def to_row(stored: StoredEntry) -> MemoryRow:
    """Converts an entry to a row. The searchable text is the content plus all strings in `data`."""
    entry = stored.entry
    record = dict(zip(_RECORD, _record_values(entry), strict=True))
    return MemoryRow(
        id=entry.id,
        version=entry.version,
        text="\n".join((entry.content, *_texts(entry.data))) if entry.data else entry.content,
        type=entry.type,
        scope=entry.scope,
        namespace=entry.namespace,
        tags=entry.tags,
        importance=entry.importance,
        agreement=read_consensus(entry).agreement if entry.type == "expert_consensus" else None,
        hidden=entry.superseded_by is not None,
        record=to_json(record).decode(),
        embedder=stored.embedder,
        vector=stored.vector,
    )


def from_row(row: MemoryRow) -> StoredEntry:
    """Converts a row to an entry. Raises ValueError if the row is corrupt."""
    record = check_shape(read_json(row.record), _RECORD)
    fields = {name: record[name] for name in _RECORD}
    fields["tags"] = tuple(record["tags"])
    return StoredEntry(MemoryEntry(**fields), row.vector, row.embedder)


def _texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _texts(inner)


def read_stored(rows: Sequence[MemoryRow]) -> list[StoredEntry]:
    """Converts rows to entries. Corrupt rows are logged and skipped."""
    return read_each("memory entry", lambda _, row: from_row(row), ((row.id, row) for row in rows))
