# Generated from ../plan_copy.py by scripts/generate: do not edit.
"""A read-only copy of a plan. Nothing in this module writes to Redis."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from coordq.base import clock
from coordq.coordination.plans.calls import PlanCursor
from coordq.coordination.plans.model import PlanConflict
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.progress import MILESTONES_MAP, PlanProgress, compute_plan_progress
from coordq.coordination.plans.replication._sync import storage
from coordq.coordination.plans.replication.stored_plan import first_cursor, new_replica
from coordq.coordination.plans.tasks._sync.item_tasks import ItemTasks
from coordq.coordination.plans.tasks.forecast import forecast_item, with_task
from coordq.coordination.plans.tasks.item_updates import copy_task, is_followed, late_edits
from coordq.coordination.plans.tasks.model import ENDED_STATUSES, ItemTask
from coordq.engine.codes import PLANS
from coordq.engine.sync_concurrency import run_in_thread
from coordq.engine.sync_engine import Engine
from coordq.work.flows._sync.lookup import read_durations

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.replica import Replica


class PlanCopy(PlanView):
    """A plan as it was when `client.plans.get` read it. It rejects edits, and needs no closing."""

    def __init__(
        self,
        engine: Engine,
        replica: Replica,
        cursor: PlanCursor,
        tasks: Mapping[str, ItemTask],
    ) -> None:
        super().__init__(replica)
        self._engine = engine
        self._cursor = cursor
        self._tasks = tasks

    def progress(self) -> PlanProgress:
        """Returns the plan's progress, expected end time and milestones.

        Raises:
            RedisUnreachable: Redis cannot be reached.
        """
        return read_progress(self._engine, self._cursor.shard, self, self._tasks)

    def all_conflicts(self) -> list[PlanConflict]:
        """Returns the newest 1,000 conflicts that any replica or this copy has found, oldest first.

        Unlike `conflicts`, this includes conflicts that have been resolved since.

        Raises:
            RedisUnreachable: Redis cannot be reached.
        """
        reported = storage.read_conflicts(self._engine, self._cursor)
        known = {conflict.id for conflict in reported}
        found = run_in_thread(self.conflicts)
        unreported = [conflict for conflict in found if conflict.id not in known]
        return (reported + unreported)[-PLANS.CONFLICTS_KEPT :]


def read_copy(engine: Engine, name: str) -> PlanCopy:
    """Reads a plan, and gives its items the states of their tasks.

    The stored items may be far behind, since only open replicas bring them up to date.
    """
    cursor = first_cursor(name, engine.shards)
    options = storage.read_options(engine, cursor)
    stored = storage.load(engine, cursor)
    item_tasks = ItemTasks(engine, name, cursor.shard)
    started, _ = item_tasks.started_after(0)
    tasks = item_tasks.get(started)

    def merge() -> PlanCopy:
        replica = new_replica("reader", stored.snapshot, options.window_ms)
        replica.merge(stored.deltas)
        for item, task in tasks.items():
            # Look for edits that came too late to affect the task, but only if the item has this
            # task's ID. Any other task may have started after this copy of the plan was read. The
            # copy's outdated fields would then be mistaken for late edits.
            if replica.generation.item(item).value("task_id") == task.id:
                replica.add_late_edits(late_edits(replica, task))
            copy_task(replica, item, task)
        own = {item: task for item, task in tasks.items() if is_followed(replica, task)}
        replica.read_only = "it is a copy; use `client.plans.open` to edit the plan"
        return PlanCopy(engine, replica, stored.cursor, own)

    return run_in_thread(merge)


def read_progress(
    engine: Engine, shard: int, plan: PlanView, tasks: Mapping[str, ItemTask]
) -> PlanProgress:
    """Returns a plan's progress, forecast from its tasks, past durations and item estimates."""
    items = plan.to_dict()
    now_ms = clock.redis_now_ms()
    durations_ms = read_durations(engine, shard)
    forecasts = {}
    for key, item in items.items():
        task = tasks.get(key)
        forecasts[key] = expected = forecast_item(item, durations_ms)
        if task is not None and task.status not in ENDED_STATUSES:
            forecasts[key] = with_task(expected, task, durations_ms, now_ms)
    return compute_plan_progress(forecasts, plan.map(MILESTONES_MAP).to_dict(), now_ms=now_ms)
