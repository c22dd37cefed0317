"""Selects the Redis indexes for a task search, tracks the scan positions, and merges the rows.

This module does no I/O.
"""

from __future__ import annotations

import base64
import heapq
from collections.abc import Iterator, Mapping
from contextlib import suppress
from enum import StrEnum
from typing import Final, NamedTuple, NewType

from coordq.base.json_fields import dump_json, read_json
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine.codes import FLAG, STATE
from coordq.errors import InvalidInput
from coordq.work.tasks.listing.model import DIGEST_LENGTH, Selection, short_digest

Position = NewType("Position", str)
"""Where a scan of an index continues. Only the script that scans the index interprets it."""
START: Final = Position("")


class TaskIndex(StrEnum):
    """A task index. Members are in display order, and their values are passed to the scripts."""

    HELD = FLAG.HELD
    RUNNING = STATE.RUNNING
    SUSPENDED = STATE.SUSPENDED
    READY = STATE.READY
    SCHEDULED = STATE.SCHEDULED
    WAITING = STATE.WAITING
    FAILED = STATE.FAILED
    SUCCEEDED_OR_CANCELLED = STATE.SUCCEEDED + STATE.CANCELLED
    SUCCEEDED = STATE.SUCCEEDED
    CANCELLED = STATE.CANCELLED

    @property
    def is_history(self) -> bool:
        """Whether this index is read from the history, which outlives task records."""
        return self in {TaskIndex.SUCCEEDED_OR_CANCELLED, TaskIndex.SUCCEEDED, TaskIndex.CANCELLED}


SHOWN_ORDER: Final = {index: number for number, index in enumerate(TaskIndex)}


class Source(NamedTuple):
    """One index on one shard."""

    task_index: TaskIndex
    shard: int


class ScanRow(NamedTuple):
    """A task that a scan has found."""

    id: str
    since_ms: int
    position: Position
    """Where the scan continues after this task."""
    shard: int
    name: str
    error: tuple[str, str] = ("", "")
    """The type and message of the task's error, if the search requested errors."""
    summary: str = ""
    """The raw history line of a succeeded or cancelled task."""


class Scan(NamedTuple):
    """The result of scanning one page of one index on one shard."""

    rows: list[ScanRow]
    scanned: int
    """The number of entries scanned, including entries that did not match."""
    position: Position | None
    """Where the next scan continues, or None at the end of the index."""
    last_ms: int
    """The timestamp of the last scanned entry, or NEVER_MS if it is unknown."""


class MergedScans(NamedTuple):
    """The result of `merge_scans`: rows from several indexes, and where each scan continues."""

    rows: list[ScanRow]
    positions: dict[Source, Position | None]
    """The new position in each index that has advanced, or None if the index is fully read."""


class _Step(NamedTuple):
    """One item that `merge_scans` sorts: a scanned row, and the index position after that row.

    Each scan ends with an extra item whose `row` is None. Its position is where the scan stopped.
    """

    source: Source
    rank: int
    """The sort key for merging scans. Lower ranks come first."""
    row: ScanRow | None
    position: Position | None


def merge_scans(scans: Mapping[Source, Scan], limit: int | None, *, by_time: bool) -> MergedScans:
    """Merges the scans of several indexes into at most `limit` rows.

    An index's position never advances past a row that was left out, so the next page finds that
    row.

    Args:
        by_time: Whether the newest rows come first. Otherwise the indexes take turns.
    """
    merged = MergedScans([], {})
    is_full = False
    stopped: set[Source] = set()
    steps_of_sources = [_steps(source, scan, by_time=by_time) for source, scan in scans.items()]
    for step in heapq.merge(*steps_of_sources, key=_merge_order):
        if step.row is not None and is_full:
            stopped.add(step.source)
        if step.source in stopped:
            continue
        merged.positions[step.source] = step.position
        if step.row is not None:
            merged.rows.append(step.row)
            is_full = len(merged.rows) == limit
        elif by_time and step.position is not None:
            # The rows fetched from this index are used up, but the index has more. End the page
            # here, because those unread rows may be newer than the remaining rows of the other
            # indexes.
            is_full = True
    return merged


def _steps(source: Source, scan: Scan, *, by_time: bool) -> Iterator[_Step]:
    for turn, row in enumerate(scan.rows):
        yield _Step(source, -row.since_ms if by_time else turn, row, row.position)
    yield _Step(source, -scan.last_ms if by_time else len(scan.rows), None, scan.position)


def _merge_order(step: _Step) -> tuple[int, int, int]:
    return step.rank, SHOWN_ORDER[step.source.task_index], step.source.shard


def write_cursor(positions: Mapping[Source, Position], wanted: Selection) -> str:
    """Encodes the positions of a search, with a checksum that also covers its filters."""
    entries = [[*source, position] for source, position in positions.items()]
    encoded = base64.urlsafe_b64encode(dump_json(entries)).decode().rstrip("=")
    return short_digest(f"{wanted}{encoded}") + encoded


def read_cursor(cursor: object, wanted: Selection) -> dict[Source, Position]:
    """Decodes what `write_cursor` returned. Raises InvalidInput (invalid-cursor)."""
    text = cursor if isinstance(cursor, str) else ""
    checksum = text[:DIGEST_LENGTH]
    encoded = text[DIGEST_LENGTH:]
    if checksum == short_digest(f"{wanted}{encoded}"):
        with suppress(*READ_ERRORS):
            entries = read_json(base64.urlsafe_b64decode(encoded + "=="))
            return {
                Source(TaskIndex(index), shard): Position(str(position))
                for index, shard, position in entries
            }
    raise InvalidInput(
        "The cursor is invalid for this list. Pass the cursor of the previous page with the same "
        "filters, or begin again without a cursor.",
        code="invalid-cursor",
    )
