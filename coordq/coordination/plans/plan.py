"""An open plan: a local replica that syncs with all others through Redis."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any, Self

from coordq.base.untrusted_data import read_each
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans.model import PlanChange, PlanConflict
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.replication.open_plans import OpenPlans
from coordq.coordination.plans.replication.replicator import ChangeBuffer, Replicator
from coordq.coordination.plans.replication.stored_plan import read_conflict
from coordq.coordination.plans.runs.api import AsyncPlanTasks
from coordq.engine import keys
from coordq.engine.api_base import AsyncAPIBase
from coordq.engine.async_concurrency import result_of
from coordq.errors import ClientClosed
from coordq.work.tasks import arguments


class AsyncPlan(AsyncPlanTasks):
    """A replica of a shared plan, which threads may share. Made by `client.plans.open`.

    Reads and edits are local and never wait for Redis. Edits are sent in the background; until
    `sync` or `close` has returned, they may end with the process.
    """

    def __init__(self, client: Any, plans: OpenPlans, replicator: Replicator) -> None:
        PlanView.__init__(self, replicator.replica)
        AsyncAPIBase.__init__(self, client.engine)
        self._client = client
        self._plans = plans
        self._replicator = replicator
        self.name = replicator.name
        self.me = replicator.steps.me

    @property
    def unsent(self) -> int:
        """How many edits of this replica Redis has not acknowledged."""
        return self._replicator.replica.unsent

    async def sync(self) -> None:
        """Waits until Redis has all edits made here so far, and this replica all that Redis had.

        Raises:
            RedisUnreachable: Redis cannot be reached. The edits are kept and sent later, as they
                are after RedisFull and ReadOnly.
            NotFound: The plan was deleted (`plan-not-found`).
        """
        await self._call(self._replicator.sync)

    async def go_offline(self) -> None:
        """Stops sending and receiving. A lost connection needs neither this nor `go_online`."""
        await self._call(self._replicator.stop)

    async def go_online(self) -> None:
        """Sends and receives again, and waits like `sync`."""
        await self._call(self._replicator.start)
        await self.sync()

    async def trim(self) -> None:
        """Replaces the history by a snapshot now, as writers do by themselves; errors as `sync`."""
        await self._call(self._replicator.trim)

    async def conflicts(self) -> list[PlanConflict]:  # type: ignore[override, unused-ignore]
        """Syncs, and returns the conflicts that any replica has found: each once, oldest first.

        Redis keeps the newest 1,000, in at most 400 KB, also across trims. A value is cut after
        1,000 characters.

        Raises:
            CoordqError: The errors of `sync`.
        """
        await self._call(self._replicator.report_all)
        cursor = self._replicator.steps.cursor
        key = plan_keys.plan_conflicts(keys.root(self._namespace, cursor.shard), cursor.name)
        texts = await self._engine.execute(cursor.shard, "LRANGE", key, -1000, -1)
        return read_each("conflict", read_conflict, zip(texts))

    def watch(self, timeout: float | timedelta | None = None) -> AsyncIterator[PlanChange]:
        """Yields the changes made from this call on, here or elsewhere, until the plan is closed.

        Of changes that were trimmed before they arrived, it yields the result. A watcher that is
        over 10,000 changes behind misses the oldest.

        Args:
            timeout: It ends after so many seconds without a change.

        Raises:
            InvalidOption: A time is not valid (`invalid-time`).
            NotFound: The plan does not exist (`plan-not-found`).
        """
        return self._changes(self._replicator.new_buffer(), arguments.timeout("timeout", timeout))

    async def _changes(
        self, buffer: ChangeBuffer, timeout_s: float | None
    ) -> AsyncIterator[PlanChange]:
        while True:
            try:
                await self._call(lambda: self._replicator.wait_for_changes(buffer, timeout_s))
            except ClientClosed:
                if self._replicator.is_inherited:
                    raise
            if not buffer.changes:
                return
            while buffer.changes:
                yield buffer.changes.popleft()

    async def close(self) -> None:
        """Sends the unsent edits, also when offline, and stops syncing. Reads still work.

        Raises:
            CoordqError: The errors of `sync`. The plan is closed anyway, and the unsent edits are
                lost.
        """
        one = self._replicator
        plans = self._plans
        if not (one.is_closed or one.is_inherited):
            await result_of(plans.thread.submit(lambda: plans.close_plan(one)))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<AsyncPlan {self.name!r} as {self.me!r}>"
