"""Fires schedules from a worker, so that a fleet needs no supervisor for them.

One worker at a time has the turn to watch a shard's schedules. The others only ask whether the turn
is free, and the more they are, the less often each one asks. The code of schedules is imported only
by a worker that gets a turn.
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
from coordq.engine.call import Call
from coordq.engine.durability import skip_replica_wait
from coordq.engine.tick import until_tick
from coordq.errors import CoordqError, RedisUnreachable

if TYPE_CHECKING:
    from coordq.fleet.supervisor.services.scheduler import LeaderlessScheduler

TURN_MS: Final = 3000
ASKS_PER_S: Final = 4
"""How often all workers together ask for the turn, within the two bounds below."""
PAUSE_MIN_S: Final = 2.0
PAUSE_MAX_S: Final = 30.0
"""The last worker of a large fleet must take over before an occurrence counts as missed."""

_log = logging.getLogger("coordq.worker")


class WatchTurn(NamedTuple):
    """The reply to `take_turn`."""

    is_mine: bool
    workers: int


def take_turn(shard: int, worker: str, *, turn_ms: int = TURN_MS) -> Call[WatchTurn]:
    """Takes or renews the turn to watch the schedules of a shard, unless another worker has it."""
    args = (worker, turn_ms)
    return Call(
        "schedules/take_turn", shard, args, lambda reply: WatchTurn(reply[0] == 1, reply[1])
    )


class ScheduleWatcher:
    """Fires the schedules that are due while no supervisor leads."""

    def __init__(self, engine: AsyncEngine, worker: str) -> None:
        self._engine = engine
        self._worker = worker

    @cached_property
    def _scheduler(self) -> LeaderlessScheduler:
        with features.loading:
            from coordq.fleet.supervisor.services.scheduler import LeaderlessScheduler
        return LeaderlessScheduler(self._engine, name=self._worker)

    async def run(self, shard: int) -> None:
        """Watches the schedules of a shard whenever it has the turn, for ever."""
        has_failed = False
        while True:
            pause_s = PAUSE_MIN_S
            try:
                pause_s = await self.check(shard)
                has_failed = False
            except CoordqError as error:
                # The heartbeat reports an outage of Redis.
                is_news = not has_failed and not isinstance(error, RedisUnreachable)
                level = logging.WARNING if is_news else logging.DEBUG
                _log.log(level, "schedules cannot be fired for now: %s", error)
                has_failed = True
            await asyncio.sleep(until_tick(pause_s))

    async def check(self, shard: int) -> float:
        """Fires what is due if it has the turn. Returns the seconds until the next check."""
        with skip_replica_wait():  # a turn that a failover loses is simply taken again
            turn = await self._engine.run(take_turn(shard, self._worker))
        if turn.is_mine:
            return await self._scheduler.fire_due(shard)
        pause_s = min(turn.workers / ASKS_PER_S, PAUSE_MAX_S) * random.uniform(0.75, 1.25)
        return max(pause_s, PAUSE_MIN_S)

    async def fire_once(self) -> None:
        """Fires what is due now. It needs no turn, which the previous burst may still have."""
        for shard in range(self._engine.shards):
            key = keys.schedules(keys.root(self._engine.namespace, shard))
            try:
                if await self._engine.execute(shard, "EXISTS", key):
                    await self._scheduler.fire_due(shard)
            except CoordqError as error:
                _log.warning("schedules are not fired in this burst: %s", error)
