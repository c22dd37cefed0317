"""Faults between one client and a real store, placed exactly between two of its steps."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

from coordq.coordination.consensus.model import ConsensusStoreProtocol
from coordq.coordination.consensus.prefixed_store import RegisterScope
from coordq.errors import NoMajority, OutcomeUnknown
from tests.coordination.consensus.stores import opened


class UnreliableLink:
    """Passes calls on to a store. It counts them, and can hold them up or lose their result."""

    def __init__(self, store: ConsensusStoreProtocol, namespace: str) -> None:
        self.scope = RegisterScope(cast("ConsensusStoreProtocol", self), f"{namespace}/user/", 60)
        self.calls: list[str] = []
        self.waits_s: list[float] = []
        self.writes_done = 0
        self.unconfirmed_writes = 0
        """So many of the next writes take effect, and raise OutcomeUnknown."""
        self.writes_max = float("inf")
        """Later writes raise NoMajority."""
        self.values: list[bytes] = []
        self.reply_delay_s = 0.0
        self.sees_changes = True
        self.passes_writes, self.passes_replies = asyncio.Event(), asyncio.Event()
        self.passes_writes.set()
        self.passes_replies.set()
        self._store = store

    async def read(self, key: str, **options: Any) -> Any:
        self.calls.append("read")
        return await self._store.read(key, **options)

    async def wait_for_change(self, key: str, version: int, *, timeout_s: float) -> Any:
        self.calls.append("wait")
        self.waits_s.append(timeout_s)
        if not self.sees_changes:
            return await asyncio.sleep(timeout_s)
        return await self._store.wait_for_change(key, version, timeout_s=timeout_s)

    async def compare_and_set(self, key: str, write: Any, **_: Any) -> Any:
        self.calls.append("write")
        if self.writes_done >= self.writes_max:
            raise NoMajority("The link is cut.")
        await self.passes_writes.wait()
        result = await self._store.compare_and_set(key, write, timeout_s=60)
        self.writes_done += 1
        self.values.append(write.value or b"")
        await asyncio.sleep(self.reply_delay_s)
        await self.passes_replies.wait()
        if self.unconfirmed_writes:
            self.unconfirmed_writes -= 1
            raise OutcomeUnknown("The reply was lost.")
        return result


@asynccontextmanager
async def two_links(url: str | None, namespace: str) -> AsyncIterator[list[UnreliableLink]]:
    """Gives the links of two clients."""
    async with opened(url, namespace) as first, opened(url, namespace) as second:
        yield [UnreliableLink(store, namespace) for store in (first, second)]
