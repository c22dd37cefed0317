"""Sends the writes of a run one at a time, so that Redis can tell if it has lost one.

Entries of the journal, spawns, checkpoints and chunks are such writes. See
lua/journal/lib/writes.lua for the other side.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar

from coordq.engine.call import chunks
from coordq.work.tasks.journal.model import Entry, WriteLabel

if TYPE_CHECKING:
    from coordq.work.handlers.context_protocols import ContextBackendProtocol

T = TypeVar("T")


class RunWriter:
    """The writes of one run."""

    def __init__(self, claim: Any, backend: ContextBackendProtocol, journal_length: int) -> None:
        self._claim = claim
        self._backend = backend
        self._lock = asyncio.Lock()
        self._unsent: list[Entry] = []
        self._stored_count = 0
        self._serial = 0
        self.confirmed = 0
        """The serial of the last write that Redis has confirmed."""
        self.last_number = journal_length
        """Grows with each new entry. The numbers have the journal's order, but may have gaps."""

    def continue_after(self, serial: int) -> None:
        """Goes on after the writes that another process has made for this run."""
        self.confirmed = max(self.confirmed, serial)
        self._serial = max(self._serial, serial + 1)  # it may have given up one more

    def continue_with(self, claim: Any) -> None:
        """Goes on under a new claim, whose writes count from 1 again."""
        self._claim = claim
        self._serial = 0
        self.confirmed = 0

    def next_number(self) -> int:
        """Returns a number after those of all entries so far."""
        self.last_number += 1
        return self.last_number

    def add(self, entry: Entry) -> int:
        """Adds an entry that is sent with or before the next write, and returns its number."""
        self._unsent.append(entry)
        return self.next_number()

    async def flush(self) -> None:
        """Returns when Redis has the entries so far. Those of parallel calls share a write."""
        if not self._unsent:
            return
        wanted_count = self._stored_count + len(self._unsent)
        async with self._lock:
            while self._stored_count < wanted_count:
                await self._send_entries()

    async def write(self, send: Callable[[WriteLabel], Awaitable[T]]) -> T:
        """Calls `send` with the label of the next write, when all earlier ones are stored."""
        async with self._lock:
            while self._unsent:
                await self._send_entries()
            return await self._send(send)

    async def _send_entries(self) -> None:
        page = next(chunks(self._unsent, size_of=lambda entry: len(entry.body)))
        await self._send(lambda label: self._backend.append(self._claim, label, page))
        # Only now, so that the next caller sends the page if this one was cancelled.
        del self._unsent[: len(page)]
        self._stored_count += len(page)

    async def _send(self, send: Callable[[WriteLabel], Awaitable[T]]) -> T:
        # A write that raises may still arrive, so its serial is neither confirmed nor used again.
        self._serial += 1
        result = await send(WriteLabel(self._serial, self.confirmed))
        self.confirmed = self._serial
        return result
