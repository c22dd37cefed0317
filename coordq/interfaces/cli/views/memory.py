"""Shows entries of the memory, and counts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from coordq.interfaces.cli.views.table import (
    Column,
    Columns,
    Fields,
    print_block,
    print_fields,
)
from coordq.interfaces.text_format import format_age, format_time, one_line, value_text

if TYPE_CHECKING:
    from coordq.coordination.memory.model import MemoryEntry

COLUMNS: Final[Columns[MemoryEntry]] = (
    Column("ID", lambda entry: entry.id),
    Column("Type", lambda entry: entry.type, drop=1),
    Column("Tier", lambda entry: entry.tier, drop=2),
    Column("Age", lambda entry: format_age(entry.created_us // 1000), right=True, drop=3),
    Column("Content", lambda entry: one_line(entry.content)),
)


def print_entry(entry: MemoryEntry) -> None:
    """Print all fields of an entry that have a value."""
    fields = {
        "id": entry.id,
        "type": entry.type,
        "importance": f"{entry.importance:g}",
        "tags": ", ".join(entry.tags),
        "scope": entry.scope,
        "namespace": entry.namespace,
        "author": entry.author,
        "created": format_time(entry.created_us // 1000),
        "times added": f"{entry.count:,}",
        "times found": f"{entry.uses:,}",
        "expires": format_time(entry.expires_ms) if entry.expires_ms else "",
        "superseded by": entry.superseded_by,
        "tier": entry.tier,
    }
    print_fields((name, value) for name, value in fields.items() if value)
    print_block("content", value_text(entry.content))
    if entry.data:
        print_block("data", value_text(entry.data))


def stats_fields(stats: Mapping[str, Any]) -> Fields:
    """Returns the JSON form of the statistics as named values."""
    return [(name.replace("_", " "), _stats_value(value) or "-") for name, value in stats.items()]


def _stats_value(value: object) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{name} {count:,}" for name, count in sorted(value.items()))
    return f"{value:,}" if isinstance(value, int) else str(value)
