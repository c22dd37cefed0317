"""Sends the writes of a run one at a time, so that Redis can tell if it has lost one.

Journal entries, spawns, checkpoints and output chunks are all writes. Each write has a *label* with
its own serial number and the last confirmed serial number. lua/journal/lib/writes.lua uses the
label to detect duplicates, and writes that were lost in a failover.

Chunks are buffered, and sent in the background. Every other write sends them first, so a stored
step or checkpoint never lacks its output.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.call import chunks
from coordq.errors import CoordqError
from coordq.work.journal.model import Entry, WriteLabel
from coordq.work.tasks.calls.claim import Claim

if TYPE_CHECKING:
    from coordq.work.journal.output.model import Chunk
    from coordq.work.replay.context_protocols import ContextBackendProtocol

BUFFER_CHUNKS: Final = 100
BUFFER_BYTES: Final = 64 * 1024
"""When a run has buffered this many bytes, `ctx.emit` waits until the chunks are stored."""
BLOCKING_S: Final = 0.05
"""`ctx.emit` flushes if the handler has blocked the event loop this long since its last chunk.

Such a handler gives the background sender no chance to run.
"""

_log: Final = logging.getLogger("coordq.worker")


class RunWriter:
    """Buffers one run's journal entries and output chunks, and sends them in order."""

    def __init__(
        self, claim: Claim, backend: ContextBackendProtocol, journal_length: int, agent: str = ""
    ) -> None:
        self._agent = agent
        self._claim = claim
        self._backend = backend
        self._lock = asyncio.Lock()
        self._unsent: list[Entry] = []
        self._chunks: list[Chunk] = []
        """The chunks that Redis has not confirmed yet."""
        self._chunk_bytes = 0
        self._stored_chunk_count = 0
        self._open_chunk_write: tuple[WriteLabel, list[Chunk]] | None = None
        """The output chunks that were sent but not yet confirmed, with their `WriteLabel`."""
        self._chunk_error: CoordqError | None = None
        """The error from the last background write of chunks, if that write failed."""
        self._blocking_since = math.inf
        """When `drain` last returned, or infinity if the event loop has run since then.

        This shows how long the handler has blocked the loop between two `ctx.emit` calls.
        """
        self._background = BackgroundTasks()
        self._chunk_sender: asyncio.Task[None] | None = None
        self._stored_count = 0
        self._serial = 0
        self.confirmed = 0
        """The serial number of the last write that Redis has confirmed."""
        self.last_number = journal_length
        """The number of the latest entry. Numbers follow the journal's order, but may have gaps."""

    def release_data(self, claim: Claim) -> None:
        """Replaces the claim with a copy that has no payload, once the run is over."""
        self._claim = claim

    def continue_after(self, serial: int) -> None:
        """Continues the serial numbers after the writes that another process made for this run."""
        self.confirmed = max(self.confirmed, serial)
        # The other process may have sent one more write that was never confirmed. Skip that write's
        # serial number, so that no number is used twice.
        self._serial = max(self._serial, serial + 1)

    def continue_with(self, claim: Claim) -> None:
        """Switches to a new claim, whose serial numbers start at 1 again."""
        self._claim = claim
        self._serial = 0
        self.confirmed = 0

    def next_number(self) -> int:
        """Allocates the number of the next journal entry."""
        self.last_number += 1
        return self.last_number

    def add(self, entry: Entry) -> int:
        """Adds an entry that is sent with or before the next write, and returns its number."""
        self._unsent.append(entry)
        return self.next_number()

    async def flush(self) -> None:
        """Waits until all entries and chunks so far are stored. Concurrent calls share a write."""
        wanted_count = self._stored_count + len(self._unsent)
        await self.flush_chunks()
        if self._stored_count >= wanted_count:
            return
        async with self._lock:
            while self._stored_count < wanted_count:
                await self._send_entries()

    async def write[T](self, send: Callable[[WriteLabel], Awaitable[T]]) -> T:
        """Waits until all earlier writes are stored, and calls `send` with a new serial number."""
        async with self._lock:
            await self._send_buffered()
            return await self._send(send)

    async def write_many(
        self, count: int, send: Callable[[list[WriteLabel]], Awaitable[int]]
    ) -> None:
        """Like `write`, for a batch of writes.

        `send` may stop partway through the batch, and returns how many writes it has stored.
        """
        async with self._lock:
            await self._send_buffered()
            labels = [self._next_label() for _ in range(count)]
            if stored_count := await send(labels):
                self.confirmed = labels[stored_count - 1].serial

    async def _send_buffered(self) -> None:
        await self._send_chunks()
        while self._unsent:
            await self._send_entries()

    async def _send_entries(self) -> None:
        page = next(chunks(self._unsent, size_of=lambda entry: entry.size))
        # Send the buffered output first, so that no step's result is stored without its output.
        # More steps may end during this await, and their output may still be unsent. That is why
        # `page` was chosen before the await.
        await self._send_chunks()
        await self._send(lambda label: self._backend.append(self._claim, label, page))
        # Remove the entries only after the write, so that they are resent if this caller is
        # cancelled.
        del self._unsent[: len(page)]
        self._stored_count += len(page)

    async def _send[T](self, send: Callable[[WriteLabel], Awaitable[T]]) -> T:
        result = await send(self._next_label())
        self.confirmed = self._serial
        return result

    def _next_label(self) -> WriteLabel:
        # Never reuse a serial number, because a write that raised may still reach Redis.
        self._serial += 1
        return WriteLabel(self._serial, self.confirmed)

    # -- Writing output chunks ---------------------------------------------------------------------

    def add_chunk(self, chunk: Chunk) -> None:
        """Adds a chunk to the buffer. Call `drain` or `flush_chunks` next."""
        self._chunks.append(chunk)
        self._chunk_bytes += len(chunk.body)
        if self._claim.flush_output is None:
            self._claim.flush_output = partial(self._flush_from_thread, asyncio.get_running_loop())
        is_sending = self._chunk_sender is not None and not self._chunk_sender.done()
        if not is_sending and self._backend.buffers_chunks:
            # Use an empty `contextvars` context, or the sender would count as an asyncio task that
            # the handler has started.
            self._chunk_sender = Context().run(self._background.start, self._send_in_batches())

    def _flush_from_thread(self, loop: asyncio.AbstractEventLoop) -> Future[None]:
        return Context().run(
            asyncio.run_coroutine_threadsafe, self._try_to(self.flush_chunks), loop
        )

    async def drain(self) -> None:
        """Waits for Redis if the buffer is full. Raises if the chunks cannot be stored."""
        if not self._backend.buffers_chunks:
            await self.flush_chunks()
            return
        is_full = len(self._chunks) >= BUFFER_CHUNKS or self._chunk_bytes >= BUFFER_BYTES
        has_blocked = clock.monotonic() - self._blocking_since > BLOCKING_S
        if is_full or has_blocked or self._chunk_error:
            await self.flush_chunks()
        else:
            # Let the background sender run, since the handler may not await again for a long time.
            was_writing = self._open_chunk_write is not None
            await asyncio.sleep(0)
            if self._open_chunk_write is not None and not was_writing:
                # The sender has just begun a write, which another asyncio task transmits in the
                # next event loop iteration. Yield once more, so that the write goes out to Redis
                # now.
                await asyncio.sleep(0)
        self._blocking_since = clock.monotonic()
        asyncio.get_running_loop().call_soon(self._note_running_loop)

    def _note_running_loop(self) -> None:
        self._blocking_since = math.inf

    async def flush_chunks(self) -> None:
        """Waits until Redis has stored all chunks added so far."""
        if not self._chunks:
            return
        wanted_count = self._stored_chunk_count + len(self._chunks)
        async with self._lock:
            if self._stored_chunk_count < wanted_count:
                await self._send_chunks()

    async def close(self, *, may_write: bool, sends_entries: bool = False) -> None:
        """Sends the remaining chunks of a finished run, unless `may_write` is false.

        With `sends_entries`, the remaining entries are sent too.
        """
        self._background.cancel()
        self._claim.flush_output = None
        if not (self._chunks or sends_entries) or not may_write:
            return
        # Write from a separate asyncio task. A write that finds the claim lost cancels the asyncio
        # task that made it, and our caller must not be cancelled.
        self._background.start(self._try_to(self.flush if sends_entries else self.flush_chunks))
        await self._background.wait()
        if self._chunk_error:
            _log.error("task %s: its last chunks are lost: %s", self._claim.id, self._chunk_error)

    async def _send_in_batches(self) -> None:
        while self._chunks:
            await self._backend.wait_for_chunk_batch()
            await self._try_to(self.flush_chunks)
            if self._chunk_error:
                return  # the next write tries again, and raises the error in the handler

    async def _try_to(self, flush: Callable[[], Awaitable[None]]) -> None:
        try:
            await flush()
        except CoordqError as error:
            self._chunk_error = error

    async def _send_chunks(self) -> None:
        """Sends the currently buffered chunks, without waiting for chunks added meanwhile."""
        wanted_count = self._stored_chunk_count + len(self._chunks)
        while self._stored_chunk_count < wanted_count:
            # Repeat an interrupted write unchanged. With a new serial number, Redis might not
            # recognize the duplicate, and readers would get the chunks twice.
            if self._open_chunk_write is None:
                pages = chunks(self._chunks, BUFFER_CHUNKS, _size_of, BUFFER_BYTES)
                self._open_chunk_write = self._next_label(), next(pages)
            label, page = self._open_chunk_write
            await self._backend.emit(self._claim, label, page, self._agent)
            self.confirmed = label.serial
            self._open_chunk_write = None
            self._chunk_error = None
            del self._chunks[: len(page)]
            self._chunk_bytes -= sum(map(_size_of, page))
            self._stored_chunk_count += len(page)
        if not self._chunks:
            self._claim.flush_output = None


def _size_of(chunk: Chunk) -> int:
    return len(chunk.body)
