"""A term of leadership: while it lasts, the leader writes under its epoch."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, TypeVar

from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call

if TYPE_CHECKING:
    from coordq.client.consensus.fleet_store import FleetStore

T = TypeVar("T")


class LeadershipTerm:
    """One term, from winning an election to losing it. Services write with its `epoch`."""

    def __init__(
        self, engine: AsyncEngine, *, name: str, epoch: int, store: FleetStore | None = None
    ) -> None:
        self.engine = engine
        self.store = store
        """The store that elected the leader; None in lease mode."""
        self.name = name
        """The supervisor that leads."""
        self.epoch = epoch
        """Part of every write; scripts refuse an older one and raise StaleEpoch.
        0: a spawner runs the promoter and the scheduler, without leading."""
        self.reason = ""
        """Why the term ended; empty until then."""
        self._over = asyncio.Event()

    @property
    def shards(self) -> int:
        """How many shards the namespace has."""
        return self.engine.shards

    async def run(self, call: Call[T]) -> T:
        """Run a call. Raises StaleEpoch if a newer epoch is known, and the errors of the engine."""
        return await self.engine.run(call)

    def end(self, reason: str) -> None:
        """End the term. The first reason counts."""
        if not self._over.is_set():
            self.reason = reason
            self._over.set()

    async def wait_until_over(self) -> None:
        """Wait until the term has ended."""
        await self._over.wait()
