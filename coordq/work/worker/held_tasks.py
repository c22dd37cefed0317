"""Makes a worker try each held task once, in case its code matches the task's journal.

A task is *held* after a replay mismatch. The worker's parent process scans the held tasks. For each
task that the worker serves, it stores an *offer* in Redis, which permits this worker's children to
claim the task.

Every worker tries, even if another worker with the same release has failed. A changed setting or
library can fix the mismatch without changing the release name. See lua/tasks/lib/hold.lua for the
Redis side.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.tick import until_tick
from coordq.errors import CoordqError
from coordq.work.tasks.calls.held import offer_held
from coordq.work.tasks.queues.worker_info import WorkerInfo

PAGE: Final = 100
BUSY_PAUSE_S: Final = 0.5
"""The polling interval while held tasks remain to be tried. The pause lets other tasks run."""

_log: Final = logging.getLogger("coordq.worker")


@dataclass(slots=True)
class _ShardPosition:
    """How far the worker has read the held tasks of one shard."""

    after: str = "0"
    """The sorted set score of the last held task that was read."""
    is_behind: bool = True
    """Whether the shard may have more held tasks to read."""
    offers: int = 0
    lost_writes_ms: int = 0
    """The time of the last data loss in Redis that made the scan start over."""


@dataclass(eq=False, repr=False)
class HeldTasks:
    """Scans the held tasks, and lets this worker try to replay each of them once.

    Args:
        info: The worker's name, queues, agents and release.
        started_ms: When the worker started or last reloaded its code, by Redis's clock.
        pause_s: How often to check for new held tasks.
        on_offers: Called when the children should claim, and after each page of a backlog.
    """

    engine: AsyncEngine
    info: WorkerInfo
    started_ms: int
    pause_s: float
    on_offers: Callable[[], None]

    def __post_init__(self) -> None:
        self._positions = [_ShardPosition() for _ in range(self.engine.shards)]

    @property
    def is_behind(self) -> bool:
        """Whether there may be held tasks that this worker has not scanned yet."""
        return any(position.is_behind for position in self._positions)

    async def run(self) -> None:
        """Polls for held tasks until cancelled."""
        while True:
            await asyncio.gather(*map(self._check_shard, range(self.engine.shards)))
            is_busy = self.is_behind or any(one.offers for one in self._positions)
            await asyncio.sleep(BUSY_PAUSE_S if is_busy else until_tick(self.pause_s))

    async def _check_shard(self, shard: int) -> None:
        position = self._positions[shard]
        was_behind = position.is_behind
        try:
            await self._offer_page(shard, position)
        except CoordqError as error:  # No warning: the heartbeat reports Redis outages.
            _log.debug("cannot check for held tasks, will retry: %s", error)
            # After an error, stop reporting that held tasks remain to be scanned. Otherwise a
            # persistent error would keep a --burst worker from exiting.
            position.is_behind = False
        if position.offers or was_behind:
            self.on_offers()

    async def _offer_page(self, shard: int, position: _ShardPosition) -> None:
        lost_writes_ms = self.engine.loss_detector.last_lost_writes_ms(shard)
        # Redis has lost writes, so it may have forgotten which held tasks this worker was to try.
        # Scan all held tasks again.
        if lost_writes_ms > position.lost_writes_ms:
            position.lost_writes_ms = lost_writes_ms
            position.after = "0"
        key = keys.held(keys.root(self.engine.namespace, shard))
        page = ("LIMIT", 0, PAGE, "WITHSCORES")
        after = f"({position.after}"
        reply = await self.engine.execute_text(shard, "ZRANGEBYSCORE", key, after, "+inf", *page)
        ids = reply[::2]
        if ids or position.offers:
            from coordq.work.explain.sentences import can_claim
            from coordq.work.tasks.listing.search import read_specs

            tasks = await read_specs(self.engine, ids)
            served = [task.id for task in tasks.values() if can_claim(self.info, task)]
            offer = offer_held(shard, self.info.worker, self.info.release, self.started_ms, served)
            position.offers = await self.engine.run(offer)
        if ids:
            position.after = str(int(float(reply[-1])))
        position.is_behind = len(ids) == PAGE
