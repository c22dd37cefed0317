"""Takes the text of a task's record apart. lua/tasks/lib/record.lua describes its format.

`model.read_task` makes a `Task` of these parts, and `spec.py` reads the line of options. Two
modules read so many records that they take them apart themselves: `calls/claim.py` and
`audit/calls.py`. Change them too if the format changes.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

LARGE_OUTCOME_MARK: Final = re.compile(rb"\n@(\d+)")
"""Finds the start of an outcome that has a key of its own, with its size in bytes."""


class StatusWord:
    """The positions of the words in the first line. A new record has only the first word."""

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
    """Returns the text of a record with another outcome."""
    return b"\n".join([lines.status, lines.spec, lines.args, outcome])


def state_letter(record: bytes) -> str:
    """Returns the letter of the task's state; see `codes.STATE`."""
    return record[:1].decode(errors="replace")


def status_words(record: bytes, *, errors: str = "replace") -> list[str]:
    """Returns the words of the first line; see `StatusWord`. The other lines may be missing."""
    return record.partition(b"\n")[0].decode(errors=errors).split(" ")


def status_word(words: list[str], position: int) -> str:
    """Returns one of the `status_words`, or "" if the record is too new to have it."""
    return words[position] if position < len(words) else ""


def spec_line(record: bytes) -> bytes:
    """Returns the line with the queue, the name and the options; b"" if there is none."""
    return record.partition(b"\n")[2].partition(b"\n")[0]
