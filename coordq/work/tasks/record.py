"""Splits a task's record into its parts. lua/tasks/lib/record.lua describes its format.

`model.read_task` builds a `Task` from these parts, and `options/spec.py` parses the spec line. Two
modules parse records themselves for speed: `calls/claim.py` and `audit/calls.py`. Change them too
if the format changes.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

LARGE_OUTCOME_MARK: Final = re.compile(rb"\n@(\d+)")
"""Matches the marker of an outcome stored in a separate key, capturing its size in bytes."""


class StatusField:
    """The field positions in a record's status line. A new record has only the first field."""

    STATE_AND_VERSION = 0
    FENCE = 1
    ATTEMPT = 2
    CRASHES = 3
    SINCE_MS = 4
    WORKER = 5
    FLAGS = 7


class RecordLines(NamedTuple):
    """The lines of a record."""

    status: bytes
    spec: bytes
    args: bytes
    outcome: bytes | None = None
    """The result, or the last error."""


def split_record(record: bytes) -> RecordLines:
    """Returns the lines of a record. Raises ValueError if some are missing."""
    status, spec, args, *outcome = record.split(b"\n", 3)
    return RecordLines(status, spec, args, *outcome)


def with_outcome(lines: RecordLines, outcome: bytes) -> bytes:
    """Joins the lines into a record, replacing the outcome."""
    return b"\n".join([lines.status, lines.spec, lines.args, outcome])


def state_letter(record: bytes) -> str:
    """Returns the letter of the task's state; see `codes.STATE`."""
    return record[:1].decode(errors="replace")


def status_fields(record: bytes, *, errors: str = "replace") -> list[str]:
    """Splits a record's status line into fields. The record's other lines may be omitted."""
    return record.partition(b"\n")[0].decode(errors=errors).split(" ")


def status_field(fields: list[str], position: int) -> str:
    """Returns a status line field, or "" if a newly created record does not have it yet."""
    return fields[position] if position < len(fields) else ""


def spec_line(record: bytes) -> bytes:
    """Returns the line with the queue, the name and the options; b"" if there is none."""
    return record.partition(b"\n")[2].partition(b"\n")[0]
