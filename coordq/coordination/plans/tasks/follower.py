"""Copies the status, progress and assignee from each started task to its plan item.

The follower compares current states instead of replaying events, so missed updates do not matter.
Any replica may do the copying. If a slow replica writes an outdated state, the next round corrects
it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from coordq.coordination.plans.tasks.item_tasks import READ_MAX, ItemTasks
from coordq.coordination.plans.tasks.item_updates import (
    copy_task,
    fields_to_change,
    has_item,
    is_followed,
    is_superseded,
    late_edits,
)
from coordq.coordination.plans.tasks.model import FOLLOWED_FIELDS, ItemTask
from coordq.engine.call import chunks
from coordq.errors import RedisFull

if TYPE_CHECKING:
    from coordq.coordination.plans.replication.replicator import Replicator

ROUND_MS: Final = 1000


class TaskFollower:
    """Copies the state of tasks into the items of one open plan.

    It runs on the client's background thread for plans.
    """

    def __init__(self, replicator: Replicator, tasks: ItemTasks) -> None:
        self.tasks = tasks
        self._replicator = replicator
        self._replica = replicator.replica
        self._lock = asyncio.Lock()
        self._cursor = 0.0
        self._losses_seen = 0
        self._started: set[str] = set()
        self._due: set[str] = set()
        """The started items that the next round must update from their tasks.

        An item is listed if its task can still change, or if it was edited since the last round.
        """

    async def follow_periodically(self) -> None:
        """Copies task states into items, as one round of the background refresh.

        A lock ensures that only one replica per second reads the tasks.
        """
        await asyncio.sleep(ROUND_MS / 1000)
        await self._find_due()
        if not self._due:
            return
        self._replicator.check_online()
        if await self.tasks.reserve_refresh(ROUND_MS):
            await self.follow()

    async def follow(self, items: Collection[str] | None = None) -> dict[str, ItemTask]:
        """Copies the state of tasks into their items, and returns the tasks by item ID.

        By default, this covers every started item that may be out of date.
        """
        tasks: dict[str, ItemTask] = {}
        await self._find_due()
        for page in chunks(sorted(self._due if items is None else items), READ_MAX):
            async with self._lock:
                tasks |= await self._follow_page(list(page))
        return tasks

    def unconfirmed_tasks(self) -> dict[str, str]:
        """Returns the `task_id` of each item that looks started, but has no task in Redis.

        This happens when a failover loses recent writes. Replicas resend the lost edits, which
        restores the item's `task_id`, but they do not recreate the task.
        """
        with self._replica.lock:
            index = self._replica.index
            unstarted = index.with_task_id - self._started
            return {item: str(index.facts[item].task_id) for item in unstarted}

    async def _find_due(self) -> None:
        async with self._lock:
            self._replicator.check_online()
            if self._losses_seen != self._replicator.exchange.losses:
                # Redis has lost edits of the plan, so it may have lost tasks or their outcomes too.
                # Read all tasks again.
                self._losses_seen = self._replicator.exchange.losses
                self._cursor = 0.0
                self._started = set()
            items, self._cursor = await self.tasks.started_after(self._cursor)
            self._started.update(items)
            self._due.update(items)
            if not self._started:
                return
            changes = self._replicator.recent_changes()
            edited = {change.item for change in changes or () if change.field in FOLLOWED_FIELDS}
            self._due |= self._started if changes is None else self._started & edited

    async def _follow_page(self, items: list[str]) -> dict[str, ItemTask]:
        self._replicator.check_online()
        plan = self._replica.plan
        tasks = await self.tasks.get(items)
        with self._replica.lock:
            differs = any(
                item not in plan or fields_to_change(self._replica, item, tasks.get(item))
                for item in items
            )
        # Check whether any item was edited too late to affect its task. A hit may be a false alarm,
        # because this replica may be out of date. So catch up and check again before reporting it.
        has_late_edits = any(late_edits(self._replica, task) for task in tasks.values())
        has_unwanted_claim = any(map(self._is_unwanted_claim, tasks.values()))
        has_removed_item = not all(map(self._has_item, tasks.values()))
        if differs or has_late_edits or has_unwanted_claim or has_removed_item:
            # Catch up first, because another replica may already have updated these items.
            await self._replicator.catch_up()
            for task in tasks.values():
                if self._is_unwanted_claim(task):
                    # Workers never run placeholders, so the task would stay queued forever.
                    await self.tasks.cancel_claim(task)
                # Forget the task if its item was removed. If this replica lacks the item, it must
                # have been removed: an item reaches Redis before its task starts, and we have just
                # read all edits.
                if not (self._has_item(task) or self._replica.is_removal_unsent(task.item)):
                    with suppress(RedisFull):
                        await self.tasks.forget(task)
            # Look for edits that were made too late to affect an item's task. Check only the tasks
            # that were read before `catch_up`. A newer task may have been started from edits that
            # this replica has not received yet, which would look like a conflict.
            known_tasks = tasks
            tasks = await self.tasks.get(items)
            for task in known_tasks.values():
                self._replica.add_late_edits(late_edits(self._replica, task))
            for item in items:
                # Copy each task's state into its item. Leave a done item unchanged if Redis has
                # lost its task, because the plan's driver decides whether to rerun such an item.
                if item in tasks or not await self._lost_task_that_finished(item):
                    copy_task(self._replica, item, tasks.get(item))
        own = {item: task for item, task in tasks.items() if self._has_item(task)}
        self._due -= {
            item for item in items if item not in tasks or (item in own and own[item].is_final)
        }
        self._started -= {item for item in items if item not in tasks and item not in plan}
        return {item: task for item, task in own.items() if is_followed(self._replica, task)}

    async def reopen_lost(self, items: Collection[str]) -> None:
        """Resets done items to todo if Redis has lost their tasks, and hence their results."""
        plan = self._replica.plan
        for name in items:
            if task_id := await self._lost_task_that_finished(name):
                with self._replica.acting_as(f"task:{task_id}"):
                    if name in plan and plan[name].task_id == task_id:
                        plan[name].update(status="todo")

    async def _lost_task_that_finished(self, name: str) -> str | None:
        """Returns the task ID of a done item if Redis has lost that task, or else None."""
        item = self._replica.plan.get(name)
        if item is None or item.status != "done" or not (task_id := item.task_id):
            return None
        if item.task is None:
            # Do not report the task as lost. An agent did this item's work itself, through
            # `plan.claim`, so there is no handler that could be run again.
            return None
        return task_id if await self.tasks.is_lost(name) else None

    def _has_item(self, task: ItemTask) -> bool:
        return has_item(self._replica, task)

    def _is_unwanted_claim(self, task: ItemTask) -> bool:
        """Whether a task is an unclaimed placeholder whose status an agent has overridden."""
        return task.is_claim and task.status == "queued" and is_superseded(self._replica, task)
