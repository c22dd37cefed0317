"""The driver: the handler of `coordq.plan`, which starts a plan's items as they become ready.

The driver keeps no state, since the plan records which items were started. It therefore needs no
replay after a crash or a deploy. While the plan changes quickly, the driver keeps running and lends
its slot to other tasks. Otherwise it snoozes until the next change; see
lua/plan_tasks/lib/plan_changed.lua. Its replica stays cached, which only saves loading it.
"""

# ruff: noqa: SLF001 - the driver is a part of the plan, in a module that has no sync twin

from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack, suppress
from itertools import groupby, islice, starmap
from operator import itemgetter
from textwrap import shorten
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock, inline
from coordq.base.handler_state import waiting
from coordq.base.ids import created_ms, is_id, shard_of
from coordq.coordination.plans.cached_plan import cached_plan
from coordq.coordination.plans.tasks import calls
from coordq.coordination.plans.tasks.driver_handover import become_driver
from coordq.coordination.plans.tasks.item_updates import is_ended_by_hand, next_start
from coordq.coordination.plans.tasks.model import ItemStart, ItemTask, PlanReorderedError
from coordq.coordination.plans.tasks.outlook import PlanOutlook, classify_items
from coordq.errors import (
    Conflict,
    InvalidInput,
    MissingExtra,
    NotFound,
    QueueFull,
    ReadOnly,
    RedisFull,
    RedisUnreachable,
    TaskFailed,
    suppress_errors,
)
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.control_exceptions import Snooze
from coordq.work.tasks.options.table import PRIORITIES
from coordq.work.worker.plan_cleanup import forget_finished_drivers

if TYPE_CHECKING:
    from coordq.coordination.plans.plan import AsyncPlan
    from coordq.work.handlers.context import Context

POLL_S: Final = 0.02
QUIET_S: Final = 0.5
"""The driver snoozes after the plan has not changed for this many seconds."""
RUN_MAX_S: Final = 10.0
"""How long the driver runs before it snoozes.

A worker that shuts down waits for its running handlers. Without this limit, the driver of a busy
plan could delay the shutdown indefinitely.
"""
SNOOZE_S: Final = 60.0
"""How long a waiting driver sleeps before it checks the plan without being woken.

The check is a fallback, because a Redis failover can lose the wake-up.
"""
TRY_AGAIN_S: Final = 2.0
STARTS_PER_ROUND: Final = 100
NAMES_MAX: Final = 10
"""How many items the driver's error message lists.

The limit applies separately to failed items and to items that can never start.
"""
_WITHOUT_WAITING: Final[dict[str, Any]] = {"on_full_timeout": 0}
"""The enqueue options that make an item's start fail at once if its queue is full.

Waiting for room would hold up all other items.
"""
_START_KEY: Final = itemgetter("priority", "task", "options")

_log: Final = logging.getLogger("coordq.worker")


async def drive_plan(ctx: Context, name: str, *, again: bool) -> dict[str, str]:
    """Returns the task IDs by item once the plan is done. Raises Snooze while work remains."""
    try:
        async with (
            cached_plan(ctx.client, name, me="coordq", caller=ctx.task_id) as plan,
            AsyncExitStack() as at_end,
        ):
            at_end.push_async_callback(plan.close)
            try:
                with waiting():
                    return await _PlanDriver(ctx, plan, again=again).run()
            except Snooze:
                at_end.pop_all()  # Keep the replica, in case the task wakes up in this process.
                raise
    except (ReadOnly, RedisFull, RedisUnreachable) as error:
        raise Snooze(TRY_AGAIN_S) from error  # Snooze, so that outages do not use up attempts.
    except MissingExtra as error:
        problem = f"waits for a worker that can run it. {error.message}"
        _log.error("plan %s %s", name, problem)
        ctx.progress(0, message=problem)
        raise Snooze(TRY_AGAIN_S) from error


class _PlanDriver:
    """One run of the `coordq.plan` task."""

    def __init__(self, ctx: Context, plan: AsyncPlan, *, again: bool) -> None:
        self._ctx = ctx
        self._plan = plan
        self._engine = plan._engine
        self._tasks = plan._tasks
        self._shard = self._tasks.shard
        self._again = again
        self._refused: dict[str, str] = {}
        """The error message for each item whose start was rejected as invalid."""
        self._queue_full: set[str] = set()
        self._started: set[str] = set()
        """The IDs of the tasks that this run has started, or found already started."""
        self._stay_failed: set[str] = set()
        """The IDs of failed or cancelled tasks that this run has decided not to repeat."""
        self._ends_at = clock.monotonic() + RUN_MAX_S

    async def run(self) -> dict[str, str]:
        claim = self._ctx._claim
        await become_driver(self._engine, self._plan.name, self._shard, claim.id, claim.spec)
        changes = 0
        while clock.monotonic() < self._ends_at:
            # Read the plan's change counter, to detect later edits. After an item has failed to
            # start, keep the old count. An agent may already have edited the item to fix it, and
            # the driver must still notice that edit.
            if not (self._refused or self._queue_full):
                changes = await self._count_changes()
            order_version = await self._tasks.order_version()
            await self._plan.refresh()
            await self._plan.sync()  # Receive any items that a task added just before it ended.
            await self._free_lost_items()
            outlook = await self._start_ready(order_version)
            if outlook is None or await self._repeat_unsuccessful(outlook):
                continue
            self._ctx._report_progress(outlook.progress())
            if outlook.can_progress or self._queue_full:
                await self._wait_for_change(changes)
            elif await self._count_changes() == changes:
                tasks = await self._conclude(outlook)
                if await self._start_retention(list(tasks.values()), changes):
                    return tasks
            self._refused.clear()
            self._queue_full.clear()
        raise Snooze(0)

    async def _count_changes(self, *, wake_after: int | None = None) -> int:
        driver_id = self._ctx.task_id
        call = calls.count_changes(self._shard, self._plan.name, driver_id, wake_after=wake_after)
        return await self._engine.run(call)

    async def _free_lost_items(self) -> None:
        """Reopens the items whose tasks were lost in a failover."""
        plan = self._plan
        began_ms = created_ms(self._ctx.task_id)
        # A plan that was restored into an empty Redis lacks all its old tasks, but must not start
        # over. So reopen a done item only if its lost task was created after this driver.
        with plan._replica.lock:
            items = [
                item
                for item, task_id in plan._replicator.follower.unconfirmed_tasks().items()
                if plan[item].status != "done"
                or (is_id(task_id) and created_ms(task_id) >= began_ms)
            ]
        if items:
            await plan._call(lambda: plan._replicator.follower.reopen_lost(items))
            await plan._follow(items)

    async def _repeat_unsuccessful(self, outlook: PlanOutlook) -> bool:
        """Reruns failed or cancelled items where allowed. Returns whether any item was rerun.

        - Cancelling a driver also cancels its child tasks. If the driver is then retried, this
          method retries those children.
        - An item that another caller started is restarted only if `again` is set.

        The driver calls this in every loop iteration, not just at startup. Cancelling takes time,
        so a child may reach the cancelled state only after the driver has been retried.
        """
        items = [
            item
            for item, task_id in outlook.failed.items()
            if task_id and task_id not in self._stay_failed and item not in self._queue_full
        ]
        if not items:
            return False
        children = await self._ctx.client.tasks.children(self._ctx.task_id)
        own_tasks = set(children.values())
        has_repeated = False
        for item, task in (await self._tasks.get(items)).items():
            is_own = task.id in own_tasks
            try:
                with suppress(Conflict, NotFound, InvalidInput):
                    if await (self._retry_child(task) if is_own else self._start_again(task)):
                        has_repeated = True
                        continue
                self._stay_failed.add(task.id)
            except QueueFull:
                self._queue_full.add(item)
        return has_repeated

    async def _retry_child(self, task: ItemTask) -> bool:
        client = self._ctx.client
        if not (task.status == "cancelled" and task.was_cancelled_with_parent):
            return False
        driver = await client.tasks.get(self._ctx.task_id, load_blobs=False)
        if driver.cancel_requested or driver.state.ended:
            # The driver's own task is being cancelled, although this run has not been notified yet.
            # End the run instead of retrying the child task.
            raise Snooze(0)
        await client.tasks.retry(task.id)
        return True

    async def _start_again(self, task: ItemTask) -> bool:
        if not self._again or task.is_claim or task.status not in {"failed", "cancelled"}:
            return False
        await self._plan.start(task.item, again=True, **_WITHOUT_WAITING)
        return True

    async def _start_ready(self, order_version: bytes) -> PlanOutlook | None:
        """Starts a batch of ready items, and returns None.

        If no item is ready, this returns the plan's items grouped by state instead.
        """
        plan = self._plan
        with plan._replica.lock:
            by_priority = plan._replica.index.ready_by_priority.groups
            ready = (
                name
                for priority in PRIORITIES
                for _, name in by_priority.get(priority, ())
                if name not in self._refused and name not in self._queue_full
            )
            names = list(islice(ready, STARTS_PER_ROUND))
            if not names:
                return classify_items(plan, self._refused)
            starts = []
            for name in names:
                state = plan._replica.generation.item(name)
                start = next_start(state, min(state.added_by), order_version)
                starts.append((plan[name].to_dict(), start))
            predecessors = {start.item: set(plan[start.item].after) for _, start in starts}
        all_predecessors = set[str]().union(*predecessors.values())
        unfinished = await self._find_unfinished(all_predecessors)
        starts = [
            (fields, start) for fields, start in starts if not predecessors[start.item] & unfinished
        ]
        # Concurrent starts share their round trips. They reach their queue in the order of the plan
        # only if they take the same steps, so they must be alike, and there must be just one shard.
        key_of = _START_KEY if self._engine.shards == 1 else itemgetter("id")
        for _, alike in groupby(starts, key=lambda one: key_of(one[0])):
            errors = await asyncio.gather(*starmap(self._start, alike), return_exceptions=True)
            for error in filter(None, errors):
                if not isinstance(error, PlanReorderedError):
                    raise error
            if any(errors):
                break
        return None

    async def _find_unfinished(self, done_items: set[str]) -> set[str]:
        """Returns the items that the plan shows as done although their tasks are not done.

        This happens when a failover loses a task's completion. A replica resends the edit that
        marked the item as done, but the task in Redis is unfinished again.
        """
        if not done_items:
            return set()
        plan = self._plan
        tasks = await plan._call(lambda: plan._replicator.follower.follow(done_items))
        return {
            item
            for item, task in tasks.items()
            if task.status != "done" and not is_ended_by_hand(plan._replica, task)
        }

    async def _start(self, fields: dict[str, Any], start: ItemStart) -> None:
        """Starts an item, or records why it cannot start. Raises PlanReorderedError."""
        try:
            with suppress_errors("plan-item-not-found"):
                await self._start_task(fields, start)
        except QueueFull:
            self._queue_full.add(start.item)
        except InvalidInput as error:
            self._refused[start.item] = error.message

    async def _start_task(self, fields: dict[str, Any], start: ItemStart) -> None:
        task = await self._plan._start_item(fields, _WITHOUT_WAITING, start)
        if task.id in self._started and not task.created:
            # This run has already started the item, yet the item still looks ready. So its task
            # cannot be read. Give up on the item, or the driver would keep starting it forever.
            advice = f"Forget it with `plan.detach({start.item!r})`."
            self._refused[start.item] = f"Its started task cannot be read. {advice}"
        self._started.add(task.id)

    async def _wait_for_change(self, seen: int) -> None:
        """Waits briefly for the plan's change count to differ from `seen`.

        If the plan does not change, this raises Snooze, and the next change wakes the task.
        """
        # The driver may be holding something that the items' tasks need in order to run: a
        # concurrency permit, or the only thread of a test that runs tasks inline. If so, snooze at
        # once to release it.
        claim = self._ctx._claim
        holds_permits = isinstance(claim, Claim) and claim.holds_permits
        is_in_the_way = holds_permits or inline.runner is not None
        quiet_at = clock.monotonic() + (0 if is_in_the_way else QUIET_S)
        while clock.monotonic() < quiet_at:
            await asyncio.sleep(POLL_S)
            if await self._count_changes() != seen:
                break
        if await self._count_changes(wake_after=seen) == seen:
            raise Snooze(TRY_AGAIN_S if self._queue_full else SNOOZE_S)

    async def _conclude(self, outlook: PlanOutlook) -> dict[str, str]:
        if not outlook.failed and not outlook.waiting:
            return {item: task_id for item, task_id in outlook.done.items() if task_id is not None}
        problems = [
            await self._describe_failure(outlook, item)
            for item in islice(outlook.failed, NAMES_MAX)
        ]
        problems += [
            f"Item {item} can never start: {outlook.describe_obstacle(item)}."
            for item in islice(outlook.waiting, NAMES_MAX)
        ]
        failed_tasks = islice(outlook.failed.values(), NAMES_MAX)
        task_ids = [*failed_tasks, self._ctx.task_id, self._ctx._claim.spec.parent]
        to_retry = [task_id for task_id in task_ids if task_id]
        message = (
            f"Plan {self._plan.name!r} cannot continue: of its items, {len(outlook.done)} are "
            f"done, {len(outlook.failed)} have failed, and {len(outlook.waiting)} can never "
            f"start. {' '.join(problems)} If you change an item, run the plan with again=True, "
            "since a retry keeps the old arguments and steps. Otherwise fix the causes, and then "
            f"retry these tasks in this order: `coordq retry {' '.join(to_retry)}`."
        )
        # Increasing a budget retries the tasks that exceeded it, and also their parent if it failed
        # with TaskFailed. Raise TaskFailed here, so that a budget increase restarts the plan.
        raise mark_final(TaskFailed(message, id=self._ctx.task_id, retry_order=to_retry))

    async def _start_retention(self, task_ids: list[str], changes: int) -> bool:
        """Starts the plan's retention period. Returns False if the plan has changed meanwhile."""
        claim = self._ctx._claim
        assert isinstance(claim, Claim)
        backend = self._ctx._backend
        if claim.spec.parent and backend is not None:
            # The task that started this plan may read the items' results later, so stop the results
            # from expiring. Include the items that another task started.
            valid_ids = [
                task_id
                for task_id in task_ids
                if is_id(task_id) and shard_of(task_id) == self._shard
            ]
            await backend.keep_tasks(claim, valid_ids)
        # Redis lists the tasks that have run this plan. Prune the finished ones, because a plan
        # that runs every day never expires and its list would keep growing.
        await forget_finished_drivers(self._engine, self._shard, self._plan.name)
        return await self._engine.run(calls.finish(self._shard, self._plan.name, claim.id, changes))

    async def _describe_failure(self, outlook: PlanOutlook, item: str) -> str:
        if item in self._refused:
            return f"Item {item} cannot be started: {shorten(self._refused[item], 200)}"
        task_id = outlook.failed[item]
        if task_id is None:
            return f"Item {item} has the status failed."
        cause = shorten(await self._find_cause(task_id), 250).removesuffix(".")
        return f"Item {item} {outlook.describe_end(item)} (task {task_id}): {cause}."

    async def _find_cause(self, task_id: str) -> str:
        with suppress(NotFound):
            error = (await self._ctx.client.tasks.get(task_id, load_blobs=False)).error or {}
            return str(error.get("message"))
        return "its record is gone, so only again=True or the status todo repeats it"
