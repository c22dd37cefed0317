"""Sends and reads the messages of a judge or a collector, through any outage of Redis."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from coordq.coordination.verdicts.streams import JudgeStreams
from coordq.errors import CoordqError

RETRY_S: Final = 1.0
_log: Final = logging.getLogger("coordq.verdicts")


class BatchSender:
    """Appends messages to one stream in batches. It drops a batch that fails: senders repeat."""

    def __init__(self, streams: JudgeStreams, sender: str) -> None:
        self._streams = streams
        self._sender = sender
        self._waiting: dict[tuple[bytes, bytes], None] = {}
        self._has_messages = asyncio.Event()

    def send(self, kind: bytes, message: bytes) -> None:
        """Adds a message to the end of the next batch, which holds it once."""
        self._waiting.pop((kind, message), None)
        self._waiting[kind, message] = None
        self._has_messages.set()

    async def run(self, before_sending: Callable[[], Awaitable[None]] | None = None) -> None:
        """Sends for ever. `before_sending` runs after a batch is closed, and before it leaves."""
        while True:
            await self._has_messages.wait()
            self._has_messages.clear()
            batch, self._waiting = list(self._waiting), {}
            if before_sending is not None:
                await before_sending()
            try:
                await self._streams.append(self._sender, batch)
            except CoordqError as error:
                _log.warning("messages for verdicts were not sent; trying again: %s", error)
                await asyncio.sleep(RETRY_S)


async def read_or_pause(streams: JudgeStreams) -> list[tuple[str, bytes, bytes]]:
    """Returns new messages; after an error of Redis it logs that, pauses, and returns none."""
    try:
        return await streams.read()
    except CoordqError as error:
        _log.warning("the messages of judges cannot be read: %s", error)
        await asyncio.sleep(RETRY_S)
        return []
