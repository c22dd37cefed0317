# Generated from ../plan_copy.py by scripts/generate: do not edit.
"""A read-only copy of a plan. Nothing in this module writes to Redis."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from coordq.base import clock
from coordq.base.ids import is_id
from coordq.coordination.plans.calls import PlanCursor
from coordq.coordination.plans.model import PlanConflict
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.progress import MILESTONES_MAP, PlanProgress, compute_plan_progress
from coordq.coordination.plans.replication._sync import storage
from coordq.coordination.plans.replication.stored_plan import first_cursor, new_replica
from coordq.coordination.plans.tasks._sync.driver_handover import last_driver
from coordq.coordination.plans.tasks._sync.item_tasks import ItemTasks
from coordq.coordination.plans.tasks.forecast import forecast_fields, forecast_item, with_task
from coordq.coordination.plans.tasks.item_updates import is_followed, overlay_task
from coordq.coordination.plans.tasks.model import ENDED_STATUSES, ItemTask
from coordq.engine.codes import PLANS
from coordq.engine.sync_concurrency import run_in_thread
from coordq.engine.sync_engine import Engine
from coordq.errors import TaskNotFound, UnrecognizedData
from coordq.work.flows._sync.lookup import read_durations
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.model import TaskState

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.replica import Replica


class PlanCopy(PlanView):
    """A plan as it was when `client.plans.get` read it. It rejects edits, and needs no closing."""

    def __init__(self, engine: Engine, replica: Replica, cursor: PlanCursor) -> None:
        super().__init__(replica)
        self._engine = engine
        self._cursor = cursor
        self._item_tasks = ItemTasks(engine, cursor.name, cursor.shard)
        self._tasks: dict[str, ItemTask] = {}
        """The tasks that the items follow, in the order in which they were started."""
        self._started: set[str] = set()
        self._started_until = 0.0
        self._unsettled: list[str] = []
        """The items whose tasks can still change."""

    def progress(self) -> PlanProgress:
        """Returns the plan's progress, expected end time and milestones.

        Raises:
            RedisUnreachable: Redis cannot be reached.
        """
        cursor = self._cursor
        return read_progress(self._engine, cursor.shard, cursor.name, self, self._tasks)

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

    def _catch_up(self) -> bool:
        """Reads what has changed. Returns False if the whole plan has to be read again."""
        news = storage.read_after(self._engine, self._cursor)
        if news is None:
            return False
        log = self._replica.generation.log
        known = len(log)
        if news.deltas:
            run_in_thread(lambda: self._replica.merge(news.deltas))
        self._cursor = news.cursor
        self._read_tasks({applied.write.item for applied in log[known:]})
        return True

    def _read_tasks(self, edited: set[str]) -> None:
        """Reads the tasks that are new, that can still change, or whose items were `edited`."""
        started, self._started_until = self._item_tasks.started_after(self._started_until)
        self._started.update(started)
        due = list(dict.fromkeys([*self._unsettled, *(edited & self._started), *started]))
        if not due:
            return
        tasks = self._item_tasks.get(due)
        self._unsettled = [item for item, task in tasks.items() if not task.is_final]

        def overlay_tasks() -> None:
            for item in started:
                self._tasks.pop(item, None)
            for item in due:
                task = tasks.get(item)
                overlay_task(self._replica, item, task)
                if task and is_followed(self._replica, task):
                    self._tasks[item] = task
                else:
                    self._tasks.pop(item, None)

        run_in_thread(overlay_tasks)


def read_copy(engine: Engine, name: str) -> PlanCopy:
    """Reads a plan, and gives its items the states of their tasks.

    The stored items may be far behind, since only open replicas bring them up to date.
    """
    cursor = first_cursor(name, engine.shards)
    options = storage.read_options(engine, cursor)
    stored = storage.load(engine, cursor)

    def merge() -> Replica:
        replica = new_replica("reader", stored.snapshot, options.window_ms)
        replica.merge(stored.deltas)
        replica.read_only = "it is a copy; use `client.plans.open` to edit the plan"
        return replica

    copy = PlanCopy(engine, run_in_thread(merge), stored.cursor)
    copy._read_tasks(set())  # noqa: SLF001 - the class of this module
    return copy


def read_progress(
    engine: Engine, shard: int, name: str, plan: PlanView, tasks: Mapping[str, ItemTask]
) -> PlanProgress:
    """Returns a plan's progress, forecast from its tasks, past durations and item estimates."""
    items = forecast_fields(plan)
    now_ms = clock.redis_now_ms()
    durations_ms = read_durations(engine, shard)
    forecasts = {}
    for key, item in items.items():
        task = tasks.get(key)
        forecasts[key] = expected = forecast_item(item, durations_ms)
        if task is not None and task.status not in ENDED_STATUSES:
            forecasts[key] = with_task(expected, task, durations_ms, now_ms)
    # Agents may still work on a plan whose run has ended. A placeholder that is free is no work.
    is_active = any(one.status not in ENDED_STATUSES and not one.is_free for one in tasks.values())
    stopped = "" if is_active else _why_stopped(engine, shard, name)
    declared = plan.map(MILESTONES_MAP).to_dict()
    return compute_plan_progress(forecasts, declared, now_ms=now_ms, stopped=stopped)


def _why_stopped(engine: Engine, shard: int, name: str) -> str:
    """Says how the plan's last run has ended, or returns "" unless it failed or was cancelled."""
    driver = last_driver(engine, name, shard)
    if not is_id(driver.id):
        return ""
    try:
        task = (engine.run(get_task(driver.id))).task
    except TaskNotFound, UnrecognizedData:
        return ""
    if task.state not in {TaskState.FAILED, TaskState.CANCELLED}:
        return ""
    ending = "has failed" if task.state is TaskState.FAILED else "was cancelled"
    message = (task.error or {}).get("message") or task.reason
    return f"Its run {task.id} {ending}: {message}"
