"""`client.limits`: how often tasks start, how many run at once, and how much they use.

A *slot* is the stored name of a limit or of one of its keys: `openai` or `openai:gpt-4`.
"""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

import builtins
from typing import Any

from coordq.base.durations import Duration, as_seconds
from coordq.base.number_validation import is_number
from coordq.engine.api_base import AsyncAPIBase
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import SMALL_PAGE, chunks
from coordq.errors import InvalidInput, NotFound
from coordq.work.limits import calls
from coordq.work.limits.calls import LimitView
from coordq.work.limits.model import PERIOD_MAX_S, encode_limit_name, make_limit


class AsyncLimitsAPI(AsyncAPIBase):
    """The limits of a namespace, by name.

    A task counts against the limits that it names, such as `limits=["openai:gpt-4"]`, and always
    against `queue:<queue>`, `task:<name>` and `tenant:<tenant>`. A limit without a key, such as
    `openai` or `queue`, holds for each key separately.
    """

    async def set(self, name: str, /, **options: Any) -> LimitView:
        """Creates a limit, or replaces all its settings. Tasks that it lets go now start.

        Keyword Args:
            rate (str | tuple): How many tasks may start, such as "100/min" or (100, 60).
            burst (int): How many of them may start at once after a pause.
            window (str): "bucket" spreads starts evenly, "sliding" never allows more in any such
                period.
            concurrency (int): How many tasks may run at once. Those that run already do not count.
            on_conflict (str): What happens at `concurrency`: "queue" (wait), "cancel-oldest",
                "cancel-newest" or "skip" (cancel the new task).
            quota (str | tuple): Units in a period, such as "50000/day"; see `cost=` and
                `ctx.spend`.

        Raises:
            InvalidInput: A value is not valid (`invalid-limit`, `invalid-name`).
            RedisUnreachable: Redis did not answer within the client's `redis_timeout`.
        """
        limit = make_limit(name, **options)
        for shard in range(self._shards):
            await self._engine.run(calls.set_limit(shard, limit, shards=self._shards))
        await self._wake(limit.name)
        return await self.get(name)

    async def _wake(self, name: str) -> None:
        """Lets the tasks that wait for a limit try again, on all shards."""
        for shard in range(self._shards):
            await self._engine.run(calls.release_waiting(shard, name))

    async def get(self, name: str, /) -> LimitView:
        """Returns a limit, or one key of it, as it is now. Raises NotFound (limit-not-found)."""
        (view,) = await list_limits(self._engine, encode_limit_name(name))
        if view.limit is None and view.paused_ms == 0 and not view.waiting:
            raise await self._unknown(name)
        return view

    async def _unknown(self, name: str) -> NotFound:
        """Returns the error for a limit that does not exist."""
        views = await list_limits(self._engine)
        names = ", ".join(view.slot for view in views if view.is_exact) or "none yet"
        return NotFound(
            f"There is no limit {name!r}; there are: {names[:500]}.",
            code="limit-not-found",
            name=name,
        )

    async def list(self) -> builtins.list[LimitView]:
        """Returns up to 1,000 limits that are set, paused or waited for, by name."""
        return await list_limits(self._engine)

    async def delete(self, name: str, /) -> None:
        """Deletes a limit. Tasks that waited for it start. Raises NotFound (limit-not-found)."""
        slot = encode_limit_name(name)
        known = False
        for shard in range(self._shards):
            known |= await self._engine.run(calls.delete_limit(shard, slot))
        await self._wake(slot)
        if not known:
            raise await self._unknown(name)

    async def pause(self, name: str, /, duration: Duration | None = None) -> None:
        """Starts no task that counts against a limit, for seconds or until `resume`.

        The limit need not exist. Running tasks go on. A longer pause is not shortened.

        Raises:
            InvalidInput: A value is not valid (`invalid-limit`).
        """
        slot = encode_limit_name(name)
        ms = _pause_ms(duration)
        for shard in range(self._shards):
            await self._engine.run(calls.pause_limit(shard, slot, ms))

    async def resume(self, name: str, /) -> None:
        """Ends a pause."""
        slot = encode_limit_name(name)
        for shard in range(self._shards):
            await self._engine.run(calls.pause_limit(shard, slot, 0))
        await self._wake(slot)


def _pause_ms(seconds: Any) -> int | None:
    """Returns the length of a pause in ms; None for one without an end. Raises InvalidInput."""
    if seconds is None:
        return None
    length = as_seconds(seconds)
    if not is_number(length, 0, PERIOD_MAX_S) or length == 0:
        raise InvalidInput(
            f"A limit cannot be paused for {seconds!r}: give a duration, up to a year; "
            "without any it is paused until it is resumed.",
            code="invalid-limit",
            field="seconds",
        )
    return max(1, round(length * 1000))


async def list_limits(engine: AsyncEngine, *slots: str) -> list[LimitView]:
    """Reads these limits, or all that are set, paused or waited for."""
    wanted = set(slots)
    parts = []
    if not slots:
        for shard in range(engine.shards):
            wanted.update(await engine.run(calls.list_slots(shard)))
    for shard in range(engine.shards):
        for page in chunks(sorted(wanted), SMALL_PAGE):
            parts += await engine.run(calls.get_limits(shard, *page))
    return calls.merge_limits(parts)
