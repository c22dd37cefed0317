"""Moves, merges and embeds the entries of the agents' memory."""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, ClassVar, Final

from coordq import clock, settings
from coordq.background_tasks import BackgroundTasks
from coordq.engine import keys
from coordq.engine.memory import memory_keys
from coordq.runtime.supervisor.leader_service import LeaderService
from coordq.runtime.supervisor.term import LeadershipTerm

if TYPE_CHECKING:
    from coordq.client.memory.cold_tier import ColdTier
    from coordq.client.memory.memory_embedder import MemoryEmbedder
    from coordq.client.memory.tier_mover import TierMover

UNUSED_S: Final = 30.0
CHECK_S: Final = 2.0
MAINTAIN_S: Final = 60.0
"""Seconds between checks of the tier of each entry in Redis; less if `TierMover.is_due`."""
PAGE_PAUSE_S: Final = 0.05


class MemoryJanitor(LeaderService):
    """Imports and opens nothing until the fleet has a memory entry, or names a cold store."""

    name: ClassVar[str] = "memory-janitor"

    def __init__(self) -> None:
        super().__init__()
        self._tiers: tuple[ColdTier, TierMover] | None = None
        self._embedder: MemoryEmbedder | None = None
        self._maintained_at = -math.inf

    def reset(self, term: LeadershipTerm) -> None:
        """Judge all entries in the first round."""
        self._maintained_at = -math.inf

    async def stop(self) -> None:
        """End the loop. The store is closed in a thread, since a call to it may still hang."""
        await super().stop()
        if self._tiers is not None:
            BackgroundTasks.start_thread(self._tiers[0].close)

    async def run_once(self, term: LeadershipTerm) -> float:
        """Do a page of each duty."""
        root = keys.root(term.engine.namespace, 0)
        used = (memory_keys.memory_known(root), memory_keys.memory_forgotten(root))
        is_used = await term.engine.execute(0, "EXISTS", *used)
        if not is_used and not settings.get("MEMORY_STORE"):
            return UNUSED_S
        from coordq.client.memory.cold_tier import ColdTier
        from coordq.client.memory.tier_mover import TierMover
        from coordq.state.memory import calls

        if self._tiers is None:
            cold = ColdTier(term.engine)
            self._tiers = cold, TierMover(term.engine, cold, self.counts)
        cold, mover = self._tiers
        cold.epoch = str(term.epoch)
        if not is_used:  # Redis may have lost all, and the store not
            return PAGE_PAUSE_S if await mover.restore() else UNUSED_S
        expired = await term.run(calls.expire())
        purged = await cold.purge()
        if await mover.is_due() or clock.monotonic() >= self._maintained_at + MAINTAIN_S:
            await mover.maintain()
            self._maintained_at = clock.monotonic()
        more = await mover.restore()
        wanted = await term.engine.execute(0, "HGET", memory_keys.memory_totals(root), "embedder")
        embedder = wanted and await asyncio.to_thread(self._load, wanted.decode(errors="replace"))
        embedded = len(await cold.embed_some(embedder)) if embedder else 0
        self.counts.update(expire=expired, purge=purged, embed=embedded)
        return PAGE_PAUSE_S if expired or purged or more or embedded else CHECK_S

    def _load(self, name: str) -> MemoryEmbedder | None:
        """Returns our embedder if clients search with the same; no other model is loaded."""
        from coordq.client.memory.memory_embedder import MemoryEmbedder
        from coordq.similarity.sentence_encoder import MODEL

        if name not in {settings.get("MEMORY_EMBEDDER"), settings.get("SEMANTIC_MODEL", MODEL)}:
            return None
        embedder = self._embedder = self._embedder or MemoryEmbedder()
        return embedder if embedder.load() and embedder.name == name else None
