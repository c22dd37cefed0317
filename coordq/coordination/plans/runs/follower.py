"""Keeps the status, progress and assignee of started items equal to those of their runs.

It compares states and replays no events. So it does not matter who has missed what: any replica can
do it at any time, and the next round corrects an edit that came late.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from coordq.coordination.plans.runs.item_updates import (
    copy_run,
    fields_to_change,
    has_item,
    is_followed,
    is_superseded,
    late_edits,
)
from coordq.coordination.plans.runs.model import FOLLOWED_FIELDS, ItemRun
from coordq.coordination.plans.runs.runner import READ_MAX, ItemRuns
from coordq.engine.call import chunks
from coordq.errors import RedisFull

if TYPE_CHECKING:
    from coordq.coordination.plans.replication.replicator import Replicator

ROUND_MS: Final = 1000


class RunFollower:
    """Follows the runs of one open plan, on the client's plan thread."""

    def __init__(self, replicator: Replicator, runs: ItemRuns) -> None:
        self.runs = runs
        self._replicator = replicator
        self._replica = replicator.replica
        self._lock = asyncio.Lock()
        self._cursor = 0.0
        self._losses_seen = 0
        self._started: set[str] = set()
        self._due: set[str] = set()
        """Started items whose run can still change, or that were edited since the last round."""

    async def follow_in_turn(self) -> None:
        """One round in the background. Of all replicas, one a second reads the runs."""
        await asyncio.sleep(ROUND_MS / 1000)
        await self._find_due()
        if not self._due:
            return
        self._replicator.check_online()
        if await self.runs.claim_refresh(ROUND_MS):
            await self.follow()

    async def follow(self, items: Collection[str] | None = None) -> dict[str, ItemRun]:
        """Updates these items, or all that may need it, and returns the runs that are theirs."""
        runs: dict[str, ItemRun] = {}
        await self._find_due()
        for page in chunks(sorted(self._due if items is None else items), READ_MAX):
            async with self._lock:
                runs |= await self._follow_page(list(page))
        return runs

    def unconfirmed_runs(self) -> dict[str, str]:
        """By item, the runs that the plan names, but whose start was not found in Redis.

        A failover leaves these behind, since replicas restore the edits and not the runs.
        """
        with self._replica.lock:
            unstarted = (item for item in self._replica.plan if item.id not in self._started)
            return {item.id: item.run for item in unstarted if item.run}

    async def _find_due(self) -> None:
        async with self._lock:
            self._replicator.check_online()
            if self._losses_seen != self._replicator.exchange.losses:
                # Starts and outcomes may be lost too, so all runs are read again.
                self._losses_seen = self._replicator.exchange.losses
                self._cursor = 0.0
                self._started = set()
            items, self._cursor = await self.runs.started_after(self._cursor)
            self._started.update(items)
            self._due.update(items)
            if not self._started:
                return
            changes = self._replicator.recent_changes()
            edited = {change.item for change in changes or () if change.field in FOLLOWED_FIELDS}
            self._due |= self._started if changes is None else self._started & edited

    async def _follow_page(self, items: list[str]) -> dict[str, ItemRun]:
        self._replicator.check_online()
        plan = self._replica.plan
        runs = await self.runs.get(items)
        with self._replica.lock:
            differs = any(
                item not in plan or fields_to_change(self._replica, item, runs.get(item))
                for item in items
            )
        has_late_edits = any(late_edits(self._replica, run) for run in runs.values())
        if differs or has_late_edits or not all(map(self._has_item, runs.values())):
            await self._replicator.catch_up()  # another replica may have made the edit
            for run in runs.values():
                if run.status == "queued" and is_superseded(self._replica, run):
                    await self.runs.cancel_claim(run)  # no worker would ever end a free claim
                # An item is sent before its start, so one that is missing now was removed.
                if not (self._has_item(run) or self._replica.is_removal_unsent(run.item)):
                    with suppress(RedisFull):
                        await self.runs.forget(run)
            known_runs = runs  # the replica now has all edits from before their starts
            runs = await self.runs.get(items)
            for run in known_runs.values():
                self._replica.add_late_edits(late_edits(self._replica, run))
            for item in items:
                # Only the task that runs the plan can tell whether such an item is needed again.
                if item in runs or not await self._lost_run_that_finished(item):
                    copy_run(self._replica, item, runs.get(item))
        own = {item: run for item, run in runs.items() if self._has_item(run)}
        self._due -= {
            item for item in items if item not in runs or (item in own and own[item].is_final)
        }
        self._started -= {item for item in items if item not in runs and item not in plan}
        return {item: run for item, run in own.items() if is_followed(self._replica, run)}

    async def reopen_lost(self, items: Collection[str]) -> None:
        """Lets those items be done again whose runs are lost, with their results and messages."""
        plan = self._replica.plan
        for name in items:
            if run_id := await self._lost_run_that_finished(name):
                with self._replica.acting_as(f"task:{run_id}"):
                    if name in plan and plan[name].run == run_id:
                        plan[name].update(status="todo")

    async def _lost_run_that_finished(self, name: str) -> str | None:
        """Returns the run that has done an item, if Redis knows nothing of it."""
        item = self._replica.plan.get(name)
        if item is None or item.status != "done" or not (run_id := item.run):
            return None
        if item.task is None:
            return None  # an agent has done it by hand
        return run_id if await self.runs.is_lost(name) else None

    def _has_item(self, run: ItemRun) -> bool:
        return has_item(self._replica, run)
