"""Helpers that retry while Redis is unreachable or returns errors, and log each outage once."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Final

from coordq.engine.call import Call
from coordq.errors import CoordqError, RedisAccessDenied, RedisUnreachable

if TYPE_CHECKING:
    from coordq.engine.async_engine import AsyncEngine

LAST_CALL_S: Final = 1.0
OUTAGE_PAUSE_S: Final = 0.25
REFUSAL_PAUSE_S: Final = 1.0
"""The longest pause before a failed call is retried."""


class OutageLog:
    """Logs once when Redis stops answering, and once when it answers again.

    Args:
        where: Names the part of Redis in the message, such as " (shard 2)".
        meanwhile: Describes what the process does during the outage.
    """

    def __init__(self, log: logging.Logger, *, where: str = "", meanwhile: str = "") -> None:
        self._log = log
        self._where = where
        self._meanwhile = f", {meanwhile}" if meanwhile else ""
        self._logged = ""

    def failed(self, error: BaseException) -> None:
        """Logs the first failure of an outage. Denied access is logged even during an outage."""
        problem = "denies access" if isinstance(error, RedisAccessDenied) else "does not answer"
        # Recognize an out-of-memory error by its message instead of its class. The RQ library's
        # writes raise redis-py's error, and not coordq's RedisFull.
        if "used memory > 'maxmemory'" in str(error):
            problem = "is full"
        if self._logged not in (problem, "denies access"):
            self._logged = problem
            cause = str(error) or "no answer in time"
            self._log.warning("Redis %s%s%s: %s", problem, self._where, self._meanwhile, cause)

    def answered(self) -> None:
        """Logs that Redis is back, if an outage was logged."""
        if self._logged:
            self._logged = ""
            self._log.info("Redis answers again%s", self._where)


class RefusalBackoff:
    """Pauses a loop after each failed call, and logs a series of failures only once.

    If Redis was unreachable and then answers with an error, that error is logged too. Unlike an
    outage, it will not go away by itself.
    """

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._logged_level = logging.NOTSET

    def reset(self) -> None:
        """Records a success, so that the next failure is logged again."""
        self._logged_level = logging.NOTSET

    async def pause(self, action: str, error: CoordqError) -> None:
        """Logs a failure unless it is already logged, and then sleeps for up to a second."""
        if isinstance(error, RedisUnreachable):
            level = logging.WARNING
            message = "%s waits for Redis: %s"
        else:
            level = logging.ERROR
            message = "%s was rejected: %s"
        if level > self._logged_level:
            self._logged_level = level
            self._log.log(level, message, action, error)
        await asyncio.sleep(REFUSAL_PAUSE_S * random.uniform(0.5, 1.0))


async def call_until_answered[T](
    engine: AsyncEngine, call: Call[T], *, log: logging.Logger
) -> T | None:
    """Retries a call while Redis is unreachable. Logs any other error and returns None."""
    while True:
        try:
            return await engine.run(call)
        except RedisUnreachable:
            await asyncio.sleep(random.uniform(0.1, 0.5))
        except CoordqError as error:
            log.error("%s was rejected: %s", call.script, error)  # noqa: TRY400 - no bug of ours
            return None


async def last_call[T](work: Awaitable[T], failure: str, *, log: logging.Logger) -> T | None:
    """Waits up to a second for a Redis call during shutdown. Logs `failure` if the call fails."""
    try:
        async with asyncio.timeout(LAST_CALL_S):
            return await work
    except (CoordqError, TimeoutError) as error:
        log.warning("%s: %s", failure, str(error) or "Redis did not answer")
        return None
