"""Fires schedules from a worker, so that they work without a supervisor.

One worker at a time holds the *turn*, a short lease to watch a shard's schedules. The other workers
poll for the turn, and poll less often in a larger fleet. A worker imports the schedules package
only when it gets a turn.
"""

from __future__ import annotations

import asyncio
import logging
import random
from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple

from coordq.base import features
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call, read_into
from coordq.engine.durability import skip_replica_wait
from coordq.engine.tick import until_tick
from coordq.errors import CoordqError, RedisUnreachable

if TYPE_CHECKING:
    from coordq.fleet.supervisor.services.scheduler import LeaderlessScheduler

TURN_MS: Final = 3000
ASKS_PER_S: Final = 4
"""How many times per second all workers together should try to take over firing schedules.

Each worker pauses for about `workers / ASKS_PER_S` seconds between tries, limited by `PAUSE_MIN_S`
and `PAUSE_MAX_S`.
"""
PAUSE_MIN_S: Final = 2.0
PAUSE_MAX_S: Final = 30.0
"""The longest pause between a worker's attempts to take the lease for firing schedules.

The pause grows with the fleet's size. It is capped so that, if a large fleet suddenly shrinks to
one worker, that worker takes over before a scheduled run counts as missed.
"""

_log = logging.getLogger("coordq.worker")


class WatchTurn(NamedTuple):
    """The reply to `take_turn`.

    `is_mine` says whether this worker holds the lease to fire schedules. `workers` is the number of
    workers.
    """

    is_mine: bool
    workers: int


def take_turn(shard: int, worker: str, *, turn_ms: int = TURN_MS) -> Call[WatchTurn]:
    """Acquires or renews the lease to fire a shard's schedules, unless another worker holds it."""
    return Call("schedules/take_turn", shard, (worker, turn_ms), read_into(WatchTurn))


class ScheduleWatcher:
    """Fires due schedules from a worker, whenever there is no elected supervisor to do so."""

    def __init__(self, engine: AsyncEngine, worker: str) -> None:
        self._engine = engine
        self._worker = worker

    @cached_property
    def _scheduler(self) -> LeaderlessScheduler:
        with features.loading:
            from coordq.fleet.supervisor.services.scheduler import LeaderlessScheduler
        return LeaderlessScheduler(self._engine, name=self._worker)

    async def run(self, shard: int) -> None:
        """Fires a shard's schedules whenever this worker holds the lease, until cancelled."""
        has_failed = False
        while True:
            pause_s = PAUSE_MIN_S
            try:
                pause_s = await self.check(shard)
                has_failed = False
            except CoordqError as error:
                # Warn only about the first failure in a row. Never warn about a Redis outage, which
                # the heartbeat already reports.
                should_warn = not has_failed and not isinstance(error, RedisUnreachable)
                level = logging.WARNING if should_warn else logging.DEBUG
                _log.log(level, "schedules cannot be fired for now: %s", error)
                has_failed = True
            await asyncio.sleep(until_tick(pause_s))

    async def check(self, shard: int) -> float:
        """Tries to take the lease on a shard's schedules and, if that succeeds, fires the due ones.

        Returns the seconds until the next check.
        """
        with skip_replica_wait():  # If a failover loses the lease, it is simply acquired again.
            turn = await self._engine.run(take_turn(shard, self._worker))
        if turn.is_mine:
            return await self._scheduler.fire_due(shard)
        pause_s = min(turn.workers / ASKS_PER_S, PAUSE_MAX_S) * random.uniform(0.75, 1.25)
        return max(pause_s, PAUSE_MIN_S)

    async def fire_once(self) -> None:
        """Fires due schedules once, for `--burst`.

        Does not take the lease on the schedules, because the previous burst worker's lease may not
        have expired yet.
        """
        for shard in range(self._engine.shards):
            key = keys.schedules(keys.root(self._engine.namespace, shard))
            try:
                if await self._engine.execute(shard, "EXISTS", key):
                    await self._scheduler.fire_due(shard)
            except CoordqError as error:
                _log.warning("schedules are not fired in this burst: %s", error)
