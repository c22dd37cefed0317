"""Warns when a task uses a limit that has not been configured.

Such a limit restricts nothing. The task's author expects a rate limit, an ordering or a lock, and
would otherwise discover the mistake only from a bill or from corrupted data.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError
from coordq.work.limits.calls import get_limits
from coordq.work.limits.model import LIMITS_SHARD, UNIQUE_KEY_LIMIT
from coordq.work.tasks.options.spec import TaskSpec

NAMES_MAX: Final = 1000

_log: Final = logging.getLogger("coordq.worker")


class UnsetLimitCheck:
    """Checks in the background that a limit is configured, when a task first uses it."""

    def __init__(self, engine: AsyncEngine, tasks: BackgroundTasks) -> None:
        self._engine = engine
        self._tasks = tasks
        self._checked_names = {UNIQUE_KEY_LIMIT}

    def check(self, spec: TaskSpec) -> None:
        """Starts a check for each of the task's limits that this process has not seen before."""
        for limiter in spec.limits:
            name, _, _ = limiter.partition(":")
            if name not in self._checked_names and len(self._checked_names) < NAMES_MAX:
                self._checked_names.add(name)
                self._tasks.start(self._warn_if_unset(spec.name, limiter))

    async def _warn_if_unset(self, task_name: str, limiter: str) -> None:
        with suppress(CoordqError):  # an outage is reported elsewhere
            for view in await self._engine.run(get_limits(LIMITS_SHARD, limiter)):
                if view.limit is None:
                    _log.warning(
                        "task %s runs with the limit %r, which is not set, so it is neither "
                        "limited nor ordered. Set it with `coordq queue limit set %s`",
                        task_name,
                        view.limiter,
                        limiter.partition(":")[0],
                    )
