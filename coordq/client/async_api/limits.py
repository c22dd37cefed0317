"""`client.limits`: how often tasks start, how many run at once, and how much they use."""

from __future__ import annotations

import builtins
from datetime import timedelta
from typing import Any

from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.operations import limits
from coordq.work.limits.limit import make_limit
from coordq.work.limits.store import LimitView


class AsyncLimitsAPI(AsyncAPIBase):
    """The limits of a namespace, by name.

    A task counts against the limits that it names, such as `limits=["openai:gpt-4"]`, and always
    against `queue:<queue>`, `task:<name>` and `tenant:<tenant>`. A limit without a key, such as
    `openai` or `queue`, holds for each key separately.
    """

    async def set(self, name: str, /, **options: Any) -> LimitView:
        """Creates or changes a limit. Tasks that it lets go now start.

        rate: how many tasks may start, such as "100/min" or (100, 60).
        burst: how many of them may start at once after a pause.
        window: "bucket" spreads starts evenly, "sliding" never allows more in any such period.
        concurrency: how many tasks may run at once. Those that run already do not count.
        on_conflict: what happens at `concurrency`: "queue" (wait), "cancel-oldest",
            "cancel-newest" or "skip" (cancel the new task).
        budget: units in a period, such as "50000/day"; see `cost=` and `ctx.spend`.

        Raises InvalidInput (invalid-limit, invalid-name), RedisUnreachable.
        """
        return await self._run(limits.set_limit(self._shards, make_limit(name, **options)))

    async def get(self, name: str, /) -> LimitView:
        """Returns a limit, or one key of it, as it is now. Raises NotFound (limit-not-found)."""
        return await self._run(limits.get(self._shards, name))

    async def list(self) -> builtins.list[LimitView]:
        """Returns up to 1,000 limits that are set, paused or waited for, by name."""
        return await self._run(limits.list_limits(self._shards))

    async def delete(self, name: str, /) -> None:
        """Deletes a limit. Tasks that waited for it start. Raises NotFound (limit-not-found)."""
        await self._run(limits.delete_limit(self._shards, name))

    async def pause(self, name: str, /, duration: float | timedelta | None = None) -> None:
        """Starts no task that counts against a limit, for seconds or until `resume`.

        The limit need not exist. Running tasks go on. A longer pause is not shortened.
        Raises InvalidInput (invalid-limit).
        """
        await self._run(limits.pause(self._shards, name, duration))

    async def resume(self, name: str, /) -> None:
        """Ends a pause."""
        await self._run(limits.resume(self._shards, name))
