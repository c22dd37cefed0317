"""Finds, reads, writes and trims the rows of an ordered log.

A row holds one batch of log entries. `model.py` describes how rows are stored.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final

from coordq.base import clock
from coordq.coordination.consensus.log.model import (
    RING_ROWS,
    LogBounds,
    LogEnd,
    LogEntry,
    LogRow,
    encode_batch,
    locate_row,
    search_rows,
)
from coordq.coordination.consensus.model import Register, store_replaced, unrecognized
from coordq.coordination.consensus.prefixed_store import (
    PAGE,
    WAIT_MAX_S,
    ConflictRetries,
    RegisterScope,
    gather_all,
)
from coordq.coordination.consensus.registry import RECHECK_S
from coordq.errors import Conflict, InvalidOption, NoMajority, NotFound, OutcomeUnknown, Refused

SEARCH_AFTER_CONFLICTS: Final = 4
"""After this many consecutive conflicts, a writer searches for the end of the log.

The writer is probably far behind, so trying one row after another would be slow.
"""
CONTENDED_COMMITS: Final = 8
PAUSE_COMMITS: Final = 2
PAUSE_MAX_S: Final = 0.5
"""The longest pause between commits.

After a conflict, a writer gives other writers a turn. It pauses after each of its next
CONTENDED_COMMITS commits. Each pause lasts about as long as PAUSE_COMMITS commits would take.
"""
TRIM_PROGRESS_ROWS: Final = 1024
"""A trim saves its progress each time it has freed this many rows."""


class LogRows:
    """Reads and writes one log's rows, each of which stores a batch of entries.

    It remembers the latest end of the log that this client has seen.
    """

    def __init__(self, scope: RegisterScope, name: str, *, ring_rows: int = RING_ROWS) -> None:
        self.name = name
        self.key = f"log/{name}"
        self.timeout_s = scope.timeout_s
        self.end = LogEnd()
        self.sent_after = 0
        """The index just before the first entry of the most recently sent batch."""
        self._scope = scope.below(f"{self.key}/")
        self._ring_rows = ring_rows
        self._bounds = (LogBounds(), 0)
        """How far the log was filled and trimmed when last read, and that record's version."""
        self._pauses_left = 0
        self.pause_until = 0.0
        """The monotonic time until which this writer pauses, to give other writers a turn."""

    def _locate(self, row: int) -> tuple[str, int]:
        number, empty_version = locate_row(row, self._ring_rows)
        return str(number), empty_version

    def _observe(self, row: int, register: Register) -> LogRow:
        key, empty_version = self._locate(row)
        content = LogRow.decode(register, empty_version, key=f"{self.key}/{key}")
        if content.state == "filled":
            self.end = max(self.end, LogEnd(row + 1, content.last_index))
        return content

    async def read(self, row: int) -> LogRow:
        """Returns the content of a row."""
        register = await self._scope.read(self._locate(row)[0])
        if register.version:
            return self._observe(row, register)
        return LogRow("trimmed" if row < (await self.read_bounds()).trimmed_rows else "empty")

    async def check_unchanged(self, row: int, content: LogRow) -> None:
        """Rereads a row, and raises UnsafeServer (store-replaced) if it differs from `content`.

        A row that is empty or trimmed does not count as different.
        """
        key, empty_version = self._locate(row)
        with suppress(NoMajority):
            register = await self._scope.within(RECHECK_S).read(key, stale=True)
            now = LogRow.decode(register, empty_version, key=f"{self.key}/{key}")
            if now.state == content.state == "filled" and now != content:
                raise store_replaced(f"the log {self.name!r} has other entries than were read")

    async def wait_until_filled(self, row: int, timeout_s: float) -> LogRow | None:
        """Waits until a row is filled and returns its content, or None on timeout."""
        register = await self._scope.wait_for_change(*self._locate(row), timeout_s)
        return None if register is None else self._observe(row, register)

    async def read_bounds(self) -> LogBounds:
        """Returns how far the log was trimmed and filled."""
        return self._observe_bounds(await self._scope.read("bounds"))

    def _observe_bounds(self, register: Register) -> LogBounds:
        self._bounds = (LogBounds.decode(register, key=self.key), register.version)
        return self._bounds[0]

    async def raise_bounds(self, least: LogBounds) -> LogBounds:
        """Sets each stored `LogBounds` field to the larger of its value and the value in `least`.

        Returns the resulting bounds.
        """
        register = await self._scope.read("bounds")
        while (bounds := self._observe_bounds(register)) != bounds.merge(least):
            merged = bounds.merge(least).encode()
            _, register = await self._scope.write("bounds", merged, register.version)
        return bounds

    async def _search(self, index: float, start: int, low: int) -> int:
        """Returns the first row after `low` that is empty or has an entry beyond `index`."""
        search = search_rows(start, low=low)
        row = next(search)
        while True:
            content = await self.read(row)
            try:
                row = search.send(content.ends_by(index))
            except StopIteration as stop:
                return int(stop.value)

    async def find_end(self) -> LogEnd:
        """Returns the end of the log as of some moment during the call."""
        if (known := self.end).row:
            last = await self.read(known.row - 1)
            if last.state != "trimmed" and last.last_index != known.last_index:
                # Discard the cached end. The last known row has changed, so the store was restored
                # from a backup.
                self.end = LogEnd()
        start = self.end.row or (await self.read_bounds()).filled_rows
        previous = None
        # Search for the log's last batch, which is never trimmed. If the batch that we find has
        # been trimmed, newer batches must have been appended meanwhile, so search again.
        while True:
            start = await self._search(inf, max(start, self.end.row), self.end.row - 1)
            if start <= self.end.row:
                return self.end
            if start == previous:
                raise unrecognized(self.key)
            previous = start

    async def find_row_after(self, index: int, end: LogEnd) -> int:
        """Returns the row that contains the entry after `index`, or `end.row` if there is none."""
        if index >= end.last_index:
            return end.row
        return await self._search(index, end.row - 1, -1) if index else 0

    async def append(self, arrays: Sequence[bytes], count: int, if_last_index: int | None) -> int:
        """Appends one batch of entries, and returns the log's last index before the batch."""
        retries = ConflictRetries(self.key, self.timeout_s)
        if self.end.row == 0 or if_last_index not in {None, self.end.last_index}:
            await self.find_end()
        while True:
            row, after = self.end
            if if_last_index not in {None, after}:
                raise Conflict(
                    f"The log {self.name!r} has reached index {after}, not {if_last_index}. "
                    "Nothing was appended; read the new entries and try again.",
                    last_index=after,
                )
            key, empty_version = self._locate(row)
            self.sent_after = after
            batch = encode_batch(arrays, after=after, count=count)
            sent_at = clock.monotonic()
            guards = self._guards(row)
            written, register = await self._scope.write(key, batch, empty_version, guards=guards)
            state = self._observe(row, register).state if register.version else "empty"
            if written:
                self._plan_pause(clock.monotonic() - sent_at, has_lost=retries.count > 0)
                return after
            if state == "blocked":
                raise Refused(
                    f"The log {self.name!r} holds {self._ring_rows:,} batches. Nothing was "
                    "appended; call trim() for the entries that nobody needs any more.",
                    code="log-full",
                )
            # Count the conflict, but ignore the suggested pause. During a pause, another writer
            # could take the next row as well.
            retries.lost()
            # If the row is still empty, no other writer took it, so a condition from `_guards` must
            # have failed. Reload the log's bounds, because the cached bounds may be stale.
            if state == "empty":
                await self.read_bounds()
            if state != "filled" or retries.count % SEARCH_AFTER_CONFLICTS == 0:
                await self.find_end()

    def _guards(self, row: int) -> dict[str, int]:
        """Returns the versions that other keys must have for an append to `row` to succeed.

        - The key with the log's bounds must be unchanged. This stops a writer that missed a trim
          from filling a trimmed row again.
        - The previous row must be filled. This prevents a gap if the store was restored from a
          backup that lacks the latest rows.
        """
        bounds, version = self._bounds
        guards = {"bounds": version if row >= bounds.trimmed_rows else -1}  # -1 matches no version
        if row > 0:
            previous_key, empty_version = self._locate(row - 1)
            guards[previous_key] = empty_version + 1  # The previous row must be filled.
        return {self._scope.prefix + key: version for key, version in guards.items()}

    def _plan_pause(self, commit_s: float, *, has_lost: bool) -> None:
        """Schedules a pause after a conflict, so that other writers get a turn.

        Without the pause, the last successful writer would keep winning, because it is the first to
        know where the log ends.
        """
        self._pauses_left = CONTENDED_COMMITS if has_lost else max(self._pauses_left - 1, 0)
        if self._pauses_left:
            pause_s = min(PAUSE_COMMITS * commit_s, PAUSE_MAX_S) * random.uniform(0.5, 1.5)
            self.pause_until = clock.monotonic() + pause_s

    async def trim(self, through: int) -> None:
        """Makes the entries up to an index unreadable, and then deletes their stored batches.

        The last batch is always kept, because it marks the end of the log.
        """
        end = await self.find_end()
        if through > end.last_index:
            raise InvalidOption(
                f"through={through}: the log {self.name!r} ends at index {end.last_index}.",
                option="through",
            )
        bounds = await self.raise_bounds(LogBounds(trimmed_index=through, filled_rows=end.row))
        try:
            await self._free_rows(bounds, end)
        except NoMajority as error:
            raise OutcomeUnknown(
                f"The log {self.name!r} was trimmed through {through}, but its space may not be "
                f"free yet. Repeat the trim. {error}"
            ) from error

    async def _free_rows(self, bounds: LogBounds, end: LogEnd) -> None:
        kept = min(await self.find_row_after(bounds.trimmed_index, end), end.row - 1)
        await self.raise_bounds(LogBounds(trimmed_rows=kept))
        for first in range(bounds.freed_rows, kept, PAGE):
            freed = min(first + PAGE, kept)
            places = map(self._locate, range(first, freed))
            await gather_all(
                self._scope.write(key, None, empty + 1, forget=True) for key, empty in places
            )
            if freed == kept or freed % TRIM_PROGRESS_ROWS < PAGE:
                await self.raise_bounds(LogBounds(freed_rows=freed))


class LogCursor:
    """A position in a log. It holds no connection, so a reader may stop at any time."""

    def __init__(self, after: int, row: int, end_row: int) -> None:
        self._after = after
        self._row = row
        self._end_row = end_row
        self._last: LogRow | None = None

    @classmethod
    async def open(cls, rows: LogRows, after: int | None) -> LogCursor:
        """Returns a cursor after the given index, or before the oldest entry if `after` is None.

        Raises NotFound (log-trimmed).
        """
        end = await rows.find_end()
        while True:
            if after is not None and after >= end.last_index:
                return cls(after, end.row, end.row)
            trimmed = (await rows.read_bounds()).trimmed_index
            index = trimmed if after is None else after
            if index < trimmed:
                raise _trimmed(rows, index, trimmed)
            if index <= end.last_index:
                row = await rows.find_row_after(index, end)
                least_end_row = row + 1 if index < end.last_index else row
                return cls(index, row, max(end.row, least_end_row))
            # The log has grown and was trimmed past `end`, so find the new end.
            end = await rows.find_end()

    async def read(self, rows: LogRows) -> list[LogEntry] | None:
        """Returns the next page of entries, or None if the cursor is at the log's known end."""
        page = range(self._row, min(self._row + PAGE, self._end_row))
        return await self._advance(rows, await gather_all(map(rows.read, page))) if page else None

    async def follow(self, rows: LogRows, deadline: float) -> list[LogEntry] | None:
        """Waits briefly for new entries, tolerating outages. Returns None after `deadline`."""
        with suppress(NoMajority, TimeoutError):
            if self._row >= self._end_row and (left_s := deadline - clock.monotonic()) > 0:
                async with asyncio.timeout(min(left_s, WAIT_MAX_S)):
                    self._end_row = (await rows.find_end()).row
                if self._end_row < self._row:
                    raise store_replaced(f"the log {rows.name!r} has become shorter")
            if (entries := await self.read(rows)) is not None:
                return entries
        content = await rows.wait_until_filled(self._row, deadline - clock.monotonic())
        if content is None:
            return [] if clock.monotonic() < deadline else None
        return await self._advance(rows, [content])

    async def _advance(self, rows: LogRows, page: list[LogRow]) -> list[LogEntry]:
        entries: list[LogEntry] = []
        after = self._after
        if self._last is not None:
            await rows.check_unchanged(self._row - 1, self._last)
        for content in page:
            if content.state in {"empty", "blocked"}:
                raise store_replaced(f"the log {rows.name!r} has become shorter")
            if content.state != "filled" or content.first_index > after + 1:
                trimmed = (await rows.read_bounds()).trimmed_index
                if content.state == "trimmed" and trimmed <= after:
                    continue  # Skip this trimmed row, because the reader only wants later entries.
                raise _trimmed(rows, after, trimmed)
            entries += content.entries(after=after, key=rows.key)
            after = max(after, content.last_index)
        self._after = after
        self._row += len(page)
        self._last = page[-1]
        return entries


def _trimmed(rows: LogRows, after: int, trimmed: int) -> NotFound:
    return NotFound(
        f"The log {rows.name!r} cannot be read after index {after}: it was trimmed through "
        f"{trimmed}. Start from a newer snapshot of your state.",
        code="log-trimmed",
        trimmed_index=trimmed,
    )
