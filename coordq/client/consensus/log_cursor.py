"""Reads a log page by page."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from coordq import clock
from coordq.client.consensus.log_slots import LogSlots
from coordq.client.consensus.register_scope import PAGE, WAIT_MAX_S, gather_all
from coordq.consensus.log import LogEntry, LogSlot
from coordq.errors import NoMajority, NotFound


class LogCursor:
    """A position in a log. It holds no connection, so a reader may stop at any time."""

    def __init__(self, after: int, slot: int, end_slot: int) -> None:
        self._after, self._slot, self._end_slot = after, slot, end_slot

    @classmethod
    async def open(cls, slots: LogSlots, after: int | None) -> LogCursor:
        """Returns a cursor after an index; None: before the oldest entry.

        Raises NotFound (log-trimmed).
        """
        end = await slots.find_end()
        while True:
            if after is not None and after >= end.last_index:
                return cls(after, end.slot, end.slot)
            trimmed = (await slots.read_bounds()).trimmed_index
            index = trimmed if after is None else after
            if index < trimmed:
                raise _trimmed(slots, index, trimmed)
            if index <= end.last_index:
                slot = await slots.find_slot_after(index, end)
                return cls(index, slot, max(end.slot, slot + (index < end.last_index)))
            end = await slots.find_end()  # it has grown and was trimmed meanwhile

    async def read(self, slots: LogSlots) -> list[LogEntry] | None:
        """Returns the next entries; None at the end that the log had when the cursor was opened."""
        page = range(self._slot, min(self._slot + PAGE, self._end_slot))
        return await self._advance(slots, await gather_all(map(slots.read, page))) if page else None

    async def follow(self, slots: LogSlots, deadline: float) -> list[LogEntry] | None:
        """Waits for the next entries, also through an outage; None once `deadline` has passed."""
        with suppress(NoMajority, TimeoutError):
            if self._slot >= self._end_slot and (left_s := deadline - clock.monotonic()) > 0:
                async with asyncio.timeout(min(left_s, WAIT_MAX_S)):
                    self._end_slot = (await slots.find_end()).slot
            if (entries := await self.read(slots)) is not None:
                return entries
        content = await slots.wait_until_filled(self._slot, deadline - clock.monotonic())
        return None if content is None else await self._advance(slots, [content])

    async def _advance(self, slots: LogSlots, page: list[LogSlot]) -> list[LogEntry]:
        entries: list[LogEntry] = []
        after = self._after
        for content in page:
            if content.state != "filled" or content.first_index > after + 1:
                trimmed = (await slots.read_bounds()).trimmed_index
                if content.state == "trimmed" and trimmed <= after:
                    continue  # the reader began beyond the end of the log
                raise _trimmed(slots, after, trimmed)
            entries += content.entries(after=after, key=slots.key)
            after = max(after, content.last_index)
        self._after, self._slot = after, self._slot + len(page)
        return entries


def _trimmed(slots: LogSlots, after: int, trimmed: int) -> NotFound:
    return NotFound(
        f"The log {slots.name!r} cannot be read after index {after}: it was trimmed through "
        f"{trimmed}. Start from a newer snapshot of your state.",
        code="log-trimmed",
        trimmed_index=trimmed,
    )
