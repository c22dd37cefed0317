"""A leader's term, and the base classes of the services that run during a term.

Services are isolated from each other. An error is counted and logged, and the service retries after
a backoff. Only StaleEpoch ends the term, which stops all services.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.engine.tick import until_tick
from coordq.errors import RedisUnreachable, StaleEpoch

if TYPE_CHECKING:
    from coordq.coordination.consensus.fleet_store import FleetStore


RETRY_S: Final = 0.5
RETRY_MAX_S: Final = 10.0
UNREACHABLE_MAX_S: Final = 1.0
"""The longest pause before a service retries while Redis is unreachable."""

Work = Callable[[], Awaitable[float]]
"""A function that runs one round of a service loop and returns the seconds until the next round."""

_log = logging.getLogger("coordq.supervisor")


class LeaderService:
    """One service of the leader. A subclass implements `run_once`."""

    name: ClassVar[str]

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        """The service's activity counters since the process started. See `stats`."""
        self._tasks = BackgroundTasks()
        self._busy_s = 0.0
        self._last_error = ""

    async def run_once(self, term: LeadershipTerm) -> float:
        """Runs one round of the service. Returns the seconds until the next round."""
        raise NotImplementedError

    def reset(self, term: LeadershipTerm) -> None:
        """Clears state from earlier terms. Called before the first round of each term."""

    def start(self, term: LeadershipTerm) -> None:
        """Starts the loops of a term."""
        self.reset(term)
        for work in self.loops(term):
            self._tasks.start(self._repeat(work, term))

    def loops(self, term: LeadershipTerm) -> list[Work]:
        """Returns the functions to run repeatedly, each in its own loop."""
        return [partial(self.run_once, term)]

    async def stop(self) -> None:
        """Cancels the service's loops, even in the middle of a call."""
        await self._tasks.close()

    def stats(self) -> dict[str, Any]:
        """Returns the service's counters, busy time and last error as JSON."""
        error = {"last_error": self._last_error} if self._last_error else {}
        return {"busy_s": round(self._busy_s, 3), **self.counts, **error}

    async def _repeat(self, work: Work, term: LeadershipTerm) -> None:
        """Runs rounds of `work` until the term ends, with exponential backoff after errors."""
        failures = 0
        while True:
            began = clock.monotonic()
            try:
                pause_s = until_tick(await work())
                failures = 0
                term.waiting_for_redis.discard(work)
            except StaleEpoch as error:
                term.end(str(error))
                return
            except Exception as error:  # noqa: BLE001 - a service fails alone
                failures += 1
                longest_s = (
                    UNREACHABLE_MAX_S if isinstance(error, RedisUnreachable) else RETRY_MAX_S
                )
                doublings = min(failures - 1, 10)
                pause_s = min(longest_s, RETRY_S * 2**doublings) * random.uniform(0.95, 1.05)
                is_news = failures == 1
                if isinstance(error, RedisUnreachable):
                    is_news = is_news and not term.waiting_for_redis
                    term.waiting_for_redis.add(work)
                else:
                    term.waiting_for_redis.discard(work)
                self._record_failure(error, is_news=is_news)
            self._busy_s += clock.monotonic() - began
            self.counts["rounds"] += 1
            await asyncio.sleep(pause_s)

    def _record_failure(self, error: Exception, *, is_news: bool) -> None:
        self.counts["errors"] += 1
        self._last_error = f"{type(error).__name__}: {error}"
        level = logging.WARNING if is_news else logging.DEBUG
        _log.log(level, "%s: %s", self.name, self._last_error)


class ShardService(LeaderService):
    """A service with one loop per shard, so that an unreachable shard does not delay others."""

    async def run_on_shard(self, term: LeadershipTerm, shard: int) -> float:
        """Runs one round on a shard. Returns the seconds until the shard's next round."""
        raise NotImplementedError

    def loops(self, term: LeadershipTerm) -> list[Work]:
        """Returns one loop for each shard."""
        return [partial(self.run_on_shard, term, shard) for shard in range(term.shards)]


class LeadershipTerm:
    """One term, from winning an election to losing it. Services write with its `epoch`."""

    def __init__(
        self, engine: AsyncEngine, *, name: str, epoch: int, store: FleetStore | None = None
    ) -> None:
        self.engine = engine
        self.store = store
        """The consensus store that elected the leader, or None if a Redis lease decided."""
        self.name = name
        """The supervisor that leads."""
        self.waiting_for_redis: set[Work] = set()
        """The service loops whose last round could not reach Redis.

        Only the first loop to fail logs a warning, so that an outage is reported once.
        """
        self.epoch = epoch
        """The fencing token for the leader's writes. Scripts reject an old epoch with StaleEpoch.

        The epoch is 0 when a spawner or worker runs a service without being the leader.
        """
        self.reason = ""
        """Why the term ended; empty until then."""
        self._over = asyncio.Event()

    @property
    def shards(self) -> int:
        """How many shards the namespace has."""
        return self.engine.shards

    async def run[T](self, call: Call[T]) -> T:
        """Runs a call.

        Raises StaleEpoch if a newer epoch is known, and the errors of the engine.
        """
        return await self.engine.run(call)

    def end(self, reason: str) -> None:
        """Ends the term. If called repeatedly, the first reason is kept."""
        if not self._over.is_set():
            self.reason = reason
            self._over.set()

    async def wait_until_over(self) -> None:
        """Waits until the term has ended."""
        await self._over.wait()
