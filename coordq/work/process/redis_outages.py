"""What processes do while Redis does not answer, or refuses calls: log it once, and try again."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable
from typing import Final, TypeVar

from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call
from coordq.errors import CoordqError, RedisAccessDenied, RedisUnreachable

LAST_CALL_S: Final = 1.0
REFUSAL_PAUSE_S: Final = 1.0
"""The longest pause after a refusal."""

T = TypeVar("T")


class OutageLog:
    """Logs once when Redis stops answering, and once when it answers again.

    where: which part of Redis. meanwhile: what goes on without it.
    """

    def __init__(self, log: logging.Logger, *, where: str = "", meanwhile: str = "") -> None:
        self._log = log
        self._where = where
        self._meanwhile = f", {meanwhile}" if meanwhile else ""
        self._logged = ""

    def failed(self, error: BaseException) -> None:
        """Note that a call had no answer. A denial is logged even if an outage was before it."""
        what = "denies access" if isinstance(error, RedisAccessDenied) else "does not answer"
        if self._logged not in (what, "denies access"):
            self._logged = what
            why = str(error) or "no answer in time"
            self._log.warning("Redis %s%s%s: %s", what, self._where, self._meanwhile, why)

    def answered(self) -> None:
        """Note that a call was answered."""
        if self._logged:
            self._logged = ""
            self._log.info("Redis answers again%s", self._where)


class RefusalBackoff:
    """Logs the first refusal of several in a row, and pauses after each."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self.logged = False
        """Set it to False after a success, so that the next refusal is logged."""

    async def pause(self, action: str, error: CoordqError) -> None:
        """Log that an action was refused, unless that is known, and wait a little."""
        if not self.logged:
            if isinstance(error, RedisUnreachable):
                self._log.warning("%s waits for Redis: %s", action, error)
            else:
                self._log.error("%s is refused: %s", action, error)
        self.logged = True
        await asyncio.sleep(REFUSAL_PAUSE_S * random.uniform(0.5, 1.0))


async def call_until_answered(
    engine: AsyncEngine, call: Call[T], *, log: logging.Logger
) -> T | None:
    """Repeat a call until Redis has answered. A refusal is logged, and None returned."""
    while True:
        try:
            return await engine.run(call)
        except RedisUnreachable:
            await asyncio.sleep(random.uniform(0.1, 0.5))
        except CoordqError as error:
            log.error("%s is refused: %s", call.script, error)  # noqa: TRY400 - no bug of ours
            return None


async def last_call(work: Awaitable[T], failure: str, *, log: logging.Logger) -> T | None:
    """Make a call before the process ends: wait a second at most, and log a failure."""
    try:
        async with asyncio.timeout(LAST_CALL_S):
            return await work
    except (CoordqError, TimeoutError) as error:
        log.warning("%s: %s", failure, str(error) or "Redis did not answer")
        return None
