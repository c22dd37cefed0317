"""The leader's services for the agents' memory.

`MemoryJanitor` moves entries between the tiers, and embeds them.

`WorkRecorder` reads task events. From them it derives task summaries, the agents' track records,
and the entries that `memory.set_rule` asks for. If the fleet does not use the memory, the recorder
reads no events, and only checks every few seconds whether that has changed.
"""

from __future__ import annotations

import asyncio
import math
from functools import partial
from typing import TYPE_CHECKING, ClassVar, Final

from coordq.base import clock, settings
from coordq.base.background_tasks import BackgroundTasks
from coordq.coordination.memory import keys as memory_keys
from coordq.coordination.memory.work_history.claim_preference import preferences, set_preference
from coordq.coordination.memory.work_history.recorder_settings import get_settings
from coordq.engine import keys
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.selection import update_directory
from coordq.fleet.agents.track_record_cache import read_stored
from coordq.fleet.supervisor.leader_service import LeaderService, LeadershipTerm, ShardService, Work

if TYPE_CHECKING:
    from coordq.coordination.memory.search.embedder import MemoryEmbedder
    from coordq.coordination.memory.tiers.cold_tier import ColdTier
    from coordq.coordination.memory.tiers.mover import TierMover
    from coordq.coordination.memory.work_history.event_recorder import EventRecorder

UNUSED_S: Final = 30.0
CHECK_S: Final = 2.0
MAINTAIN_S: Final = 60.0
"""The seconds between checks that every memory entry is in the right tier.

A check runs sooner if the warm tier is too full; see `TierMover.is_due`.
"""
PAGE_PAUSE_S: Final = 0.05
EVENTS_EVERY_S: Final = 0.2
SETTINGS_EVERY_S: Final = 2.0


class MemoryJanitor(LeaderService):
    """Expires memory entries, moves them between tiers, and computes embeddings of cold entries.

    The service loads no modules and opens no store until the fleet has a memory entry, or a cold
    store is configured.
    """

    name: ClassVar[str] = "memory-janitor"

    def __init__(self) -> None:
        super().__init__()
        self._tiers: tuple[ColdTier, TierMover] | None = None
        self._embedder: MemoryEmbedder | None = None
        self._maintained_at = -math.inf

    def reset(self, term: LeadershipTerm) -> None:
        """Makes the first round of a term check the tier of every entry."""
        self._maintained_at = -math.inf

    async def stop(self) -> None:
        """Ends the loop. Closes the cold store in a background thread, in case the store hangs."""
        await super().stop()
        if self._tiers is not None:
            cold, _ = self._tiers
            BackgroundTasks.start_thread(cold.close)

    async def run_once(self, term: LeadershipTerm) -> float:
        """Does one round of memory maintenance, and returns the seconds until the next round.

        A round removes expired entries, moves old tombstones to the cold store, and moves entries
        between tiers. It also registers cold entries that Redis has lost, and embeds cold entries
        that lack a vector.
        """
        root = keys.root(term.engine.namespace, 0)
        used = (memory_keys.memory_known(root), memory_keys.memory_forgotten(root))
        is_used = await term.engine.execute(0, "EXISTS", *used)
        if not is_used and not settings.get("MEMORY_STORE"):
            return UNUSED_S
        from coordq.coordination.memory import calls
        from coordq.coordination.memory.tiers.cold_tier import ColdTier
        from coordq.coordination.memory.tiers.mover import TierMover

        if self._tiers is None:
            cold = ColdTier(term.engine)
            self._tiers = cold, TierMover(term.engine, cold, self.counts)
        cold, mover = self._tiers
        cold.epoch = str(term.epoch)
        # Redis has no data for the agents' memory. In case that data was lost, restore any entries
        # that the cold store still has.
        if not is_used:
            return PAGE_PAUSE_S if await mover.restore() else UNUSED_S
        expired = await term.run(calls.expire())
        purged = await cold.purge()
        if await mover.is_due() or clock.monotonic() >= self._maintained_at + MAINTAIN_S:
            await mover.maintain()
            self._maintained_at = clock.monotonic()
        more = await mover.restore()
        wanted = await term.engine.execute_text(
            0, "HGET", memory_keys.memory_totals(root), "embedder"
        )
        embedder = wanted and await asyncio.to_thread(self._load, wanted)
        embedded = len(await cold.embed_some(embedder)) if embedder else 0
        self.counts.update(expire=expired, purge=purged, embed=embedded)
        return PAGE_PAUSE_S if expired or purged or more or embedded else CHECK_S

    def _load(self, name: str) -> MemoryEmbedder | None:
        """Loads the embedder `name`, which clients use for their searches.

        Returns None if this process is configured with a different embedder, or if loading fails.
        """
        from coordq.coordination.memory.search.embedder import MemoryEmbedder
        from coordq.fleet.routing.similarity.sentence_encoder import MODEL

        ours = {settings.get("MEMORY_EMBEDDER"), settings.get("SEMANTIC_MODEL", MODEL)}
        if name.rpartition("#")[0] not in ours:
            return None
        embedder = self._embedder = self._embedder or MemoryEmbedder()
        return embedder if embedder.try_load() and embedder.name == name else None


class WorkRecorder(ShardService):
    """The leader's service that records each shard's task events in the agents' memory.

    It also tells the shards which agents may claim new tasks first; see
    `memory.prefer_better_agents`.
    """

    name: ClassVar[str] = "work-recorder"

    def reset(self, term: LeadershipTerm) -> None:
        """Forget the cursors of an earlier term."""
        self._active = False
        self._directory = Directory()
        self._recorders: dict[int, EventRecorder] = {}

    def loops(self, term: LeadershipTerm) -> list[Work]:
        """Returns the background loops: one that reloads the settings, and one for each shard."""
        return [partial(self.run_once, term), *super().loops(term)]

    async def run_once(self, term: LeadershipTerm) -> float:
        """Reads the settings, and updates the preferred agents if `prefer_better_agents` is on."""
        settings = await term.run(get_settings())
        self._active = settings.active
        if settings.head_start_ms:
            records = await read_stored(term.engine)
            await update_directory(term.engine, self._directory)
            fields = await asyncio.to_thread(preferences, records, self._directory, settings.now_ms)
            for shard in range(term.shards):
                await term.run(set_preference(term.epoch, shard, settings.head_start_ms, fields))
        return SETTINGS_EVERY_S

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Record the next events of a shard."""
        if not self._active:
            return SETTINGS_EVERY_S / 2
        if shard not in self._recorders:
            from coordq.coordination.memory.work_history.event_recorder import EventRecorder

            self._recorders[shard] = EventRecorder(
                term.engine, shard, term.epoch, self._directory, self.counts
            )
        has_more = await self._recorders[shard].record_page()
        return 0 if has_more else EVENTS_EVERY_S
