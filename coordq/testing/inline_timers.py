"""Skips time for an InlineRunner, by moving the timers in its private Redis.

A timer is a member of the `due` sorted set, scored by its due time. The member is a one-character
prefix from `DUE`, followed by the task ID or limiter that it applies to.
"""

from __future__ import annotations

from typing import Any, Final

from coordq.base import clock
from coordq.engine import keys
from coordq.engine.call import PAGE
from coordq.engine.codes import DUE
from coordq.engine.schema import read_time
from coordq.engine.sync_engine import Engine
from coordq.work.tasks.options.values import to_unix_ms

DELAY: Final = ""
"""The prefix of a delayed task's timer. Unlike the prefixes of other timers, it is empty."""
MOVABLE: Final = (DELAY, DUE.LIMIT_ROOM, DUE.WAIT_TIMEOUT, DUE.QUEUE_TIMEOUT, DUE.TOTAL_TIMEOUT)
"""The prefixes of the timers that move when time is skipped. Housekeeping timers do not move."""
FROZEN_FROM_MS: Final = 500
"""Python's clock counts as frozen or moved if it differs from Redis's by more than this."""
ROUNDING_MS: Final = 50
"""A margin that is added when Redis's timers are advanced to match the test's clock.

If a test moves its clock by exactly a task's delay, the margin ensures that the task is due.
"""


class Timers:
    """The timers of one namespace, which has a single shard."""

    def __init__(self) -> None:
        self.sleeping: set[str] = set()
        """The ids of the tasks whose last run has ended in `ctx.sleep`."""
        self._ahead_ms: int | None = None
        """How far Python's clock was ahead of Redis's at the last check."""

    def skip_to_next(self, engine: Engine, *, with_timeouts: bool) -> bool:
        """Lets time pass until the next delay, sleep or wait for a rate limit is over.

        Returns False if no task is waiting for any of these.

        Args:
            with_timeouts: Whether to also skip to the timeouts of signal, approval and task waits.
        """
        timers = _read_timers(engine)
        for member, due_ms in timers.items():
            prefix, task_id = _split(member)
            is_sleep = prefix == DUE.WAIT_TIMEOUT and task_id in self.sleeping
            is_delay = is_sleep or prefix in {DELAY, DUE.LIMIT_ROOM}
            if is_delay or (with_timeouts and prefix == DUE.WAIT_TIMEOUT):
                now_ms = read_time(engine.execute(0, "TIME"))
                _move(engine, timers, by_ms=max(0, due_ms - now_ms))
                return True
        return False

    def follow_frozen_time(self, engine: Engine) -> None:
        """Advances the timers by as much as the test has moved Python's clock forward."""
        before_ms = self._ahead_ms
        self._ahead_ms = _ahead_of_redis_ms()
        if before_ms is not None and self._ahead_ms - before_ms > FROZEN_FROM_MS:
            jump_ms = self._ahead_ms - before_ms
            _move(engine, _read_timers(engine), by_ms=jump_ms + ROUNDING_MS)

    @staticmethod
    def translate_start_time(options: dict[str, Any]) -> None:
        """Converts a task's `at` option into a `delay` if the test has frozen Python's clock.

        Redis's clock is not frozen, so it would misread the absolute time.
        """
        if options.get("at") is not None and abs(_ahead_of_redis_ms()) > FROZEN_FROM_MS:
            delay_ms = to_unix_ms(options.pop("at")) - clock.now_ms()
            options["delay"] = max(0, delay_ms) / 1000


def _ahead_of_redis_ms() -> int:
    return clock.now_ms() - clock.redis_now_ms()


def _split(member: str) -> tuple[str, str]:
    """Splits a timer into its prefix and the task ID or limiter that it applies to.

    A delayed task's timer has no prefix. It is recognized because task IDs begin with a digit.
    """
    return (DELAY, member) if member[0].isdigit() else (member[0], member[1:])


def _read_timers(engine: Engine) -> dict[str, int]:
    """Returns the due time of each timer that can be fast-forwarded, earliest first."""
    key = keys.due(keys.root(engine.namespace, 0))
    reply = engine.execute(0, "ZRANGE", key, 0, -1, "WITHSCORES")
    timers = zip(map(bytes.decode, reply[::2]), reply[1::2], strict=True)
    return {member: int(float(due)) for member, due in timers if _split(member)[0] in MOVABLE}


def _move(engine: Engine, timers: dict[str, int], *, by_ms: int) -> None:
    _age_unique_keys(engine, by_ms)
    key = keys.due(keys.root(engine.namespace, 0))
    scores_and_members: list[str | int] = []
    for member, due_ms in timers.items():
        scores_and_members += [due_ms - by_ms, member]
        prefix, limiter = _split(member)
        if prefix == DUE.LIMIT_ROOM and due_ms - by_ms <= read_time(engine.execute(0, "TIME")):
            _refill_limit(engine, limiter)
    if timers:
        engine.execute(0, "ZADD", key, "XX", *scores_and_members)


def _age_unique_keys(engine: Engine, by_ms: int) -> None:
    """Shortens the `unique_for` windows by `by_ms`.

    A window ends when its Redis key expires, so moving the timers does not affect it.
    """
    pattern = keys.unique(keys.root(engine.namespace, 0), "*")
    found: set[bytes] = set()
    cursor = None
    while cursor != b"0":
        cursor, page = engine.execute(0, "SCAN", cursor or "0", "MATCH", pattern, "COUNT", PAGE)
        found.update(page)
    for key in found:
        left_ms = engine.execute(0, "PTTL", key)
        if left_ms > 0:
            # A TTL of 0 or less deletes the key.
            engine.execute(0, "PEXPIRE", key, left_ms - by_ms)


def _refill_limit(engine: Engine, limiter: str) -> None:
    """Resets a limiter's counters and ends its pause, as if enough time had passed.

    Counters and pauses follow Redis's real clock, so moving the timers does not affect them.
    """
    root = keys.root(engine.namespace, 0)
    engine.execute(0, "DEL", *keys.limit_counters(root, limiter))
    engine.execute(0, "ZREM", keys.limit_pauses(root), limiter, limiter.partition(":")[0])
