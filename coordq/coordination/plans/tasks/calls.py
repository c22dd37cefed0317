"""The calls of the scripts in lua/plan_tasks. They turn stored tasks into `ItemTask` values."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from coordq.base.ids import is_id, shard_of
from coordq.base.untrusted_data import read_each, read_ms
from coordq.coordination.plans.shared_values import item_not_found
from coordq.coordination.plans.tasks.model import (
    ItemStart,
    ItemTask,
    ItemTaskStatus,
    LastDriver,
    PlanReorderedError,
)
from coordq.engine.call import Call
from coordq.engine.codes import FLAG, STATE
from coordq.errors import Conflict, NotFound
from coordq.work.limits.model import check_units
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest
from coordq.work.tasks.progress import parse_progress
from coordq.work.tasks.record import StatusField, state_letter, status_fields

_STATUS_BY_STATE: Final[dict[str, ItemTaskStatus]] = {
    STATE.WAITING: "queued",
    STATE.SCHEDULED: "queued",
    STATE.READY: "queued",
    STATE.RUNNING: "running",
    STATE.SUSPENDED: "blocked",
    STATE.SUCCEEDED: "done",
    STATE.FAILED: "failed",
    STATE.CANCELLED: "cancelled",
}
_NO_WORKER: Final = "-"


class _TaskEntry(NamedTuple):
    """The task data that Redis stores for a started item; see plan_tasks/lib/item_tasks.lua."""

    id: str
    name: str
    estimate_ms: int
    field_hashes: tuple[str, ...]
    incarnation: str

    def encode(self) -> str:
        return " ".join(
            (self.id, self.name, str(self.estimate_ms), *self.field_hashes, self.incarnation)
        )


class _TaskState(NamedTuple):
    """A task's state, from its record, or from its outcome once the record has expired."""

    status: ItemTaskStatus
    worker: str | None
    """The task's claimant; see `ItemTask.worker`."""
    since_ms: int = 0
    was_cancelled_with_parent: bool = False


def start_task(
    plan: str, start: ItemStart, request: TaskRequest, enqueue: Call[EnqueueResult]
) -> Call[EnqueueResult]:
    """Extends an enqueue call, so that it enqueues a plan item's task only if the item has none.

    Args:
        enqueue: The call to extend. Its first script argument is the parent task's spawn request,
            or "" if there is no parent task.
    """
    spec = request.template.spec
    entry = _TaskEntry(
        request.id, spec.name, spec.estimate_ms, start.field_hashes, start.incarnation
    )

    def read(reply: Any) -> EnqueueResult:
        match reply:
            case ["no-plan", *_]:
                raise _plan_deleted(plan)
            case ["no-item", *_]:
                raise item_not_found(start.item)
            case ["reordered", *_]:
                raise PlanReorderedError
            case ["started", task_id, *_]:
                return EnqueueResult(task_id, created=task_id == request.id)
        return enqueue.read(reply)

    own_ttl = "1" if start.has_own_ttl else ""
    args = (plan, start.item, start.replaces, entry.encode(), start.order_version, own_ttl)
    all_args = (*args, spec.tenant, *enqueue.args)
    return Call("plan_tasks/start_task", shard_of(request.id), all_args, read)


def detach(shard: int, plan: str, item: str, task_id: str | bytes, *, removed: bool) -> Call[int]:
    """Forgets the task of an item, unless another task has replaced it.

    Args:
        removed: Whether the item was removed from the plan.
    """
    return Call("plan_tasks/detach", shard, (plan, item, task_id, "1" if removed else ""), int)


def get_tasks(shard: int, plan: str, items: Sequence[str]) -> Call[list[ItemTask]]:
    """Reads the tasks of up to 100 items. Unreadable tasks are logged and skipped."""
    read = partial(read_each, "task of item", partial(_read_task, shard))
    return Call("plan_tasks/get", shard, (plan, *items), read, raw=True)


def _read_task(shard: int, item: bytes, *row: bytes) -> ItemTask:
    stored_entry, outcome, record, reported, due_ms, cost = row
    task_id, name, estimate_ms, *hashes, incarnation = stored_entry.decode().split(" ")
    entry = _TaskEntry(task_id, name, read_ms(estimate_ms), tuple(hashes), incarnation)
    if not is_id(entry.id) or shard_of(entry.id) != shard:
        raise ValueError("it names no task of the plan's shard")
    state = _read_record(record) if record else _read_outcome(outcome)
    progress = parse_progress(reported) if record else None
    if state.status == "running" and progress and progress.blockers:
        state = state._replace(status="blocked")
    return ItemTask(
        item=item.decode(),
        **entry._asdict(),
        **state._asdict(),
        has_record=bool(record),
        due_ms=read_ms(int(float(due_ms))) if record and due_ms else 0,
        progress=progress,
        cost=check_units("cost", float(cost)) if cost else 0,
    )


def _read_record(record: bytes) -> _TaskState:
    status = _STATUS_BY_STATE[state_letter(record)]
    words = status_fields(record)
    if len(words) == 1:  # A new task's status line has only one field, the state.
        return _TaskState(status, worker=None)
    since_ms = read_ms(words[StatusField.SINCE_MS])
    worker: str | None = words[StatusField.WORKER]
    if worker == _NO_WORKER:
        was_released = status == "queued" and since_ms > 0
        worker = "" if was_released else None
    return _TaskState(status, worker, since_ms, FLAG.CANCELLED_WITH_PARENT in words[-1])


def _read_outcome(outcome: bytes) -> _TaskState:
    """Reads what `on_end` in lua/plan_tasks/lib/plan_hooks.lua has written."""
    if not outcome:  # the task was deleted before it ended
        return _TaskState("cancelled", worker=None)
    state, worker = outcome.decode().split(" ")
    return _TaskState(_STATUS_BY_STATE[state], None if worker == _NO_WORKER else worker)


def set_driver(shard: int, plan: str, driver: LastDriver, *, replaces: str) -> Call[int]:
    """Makes a task the driver of a plan. Running the call may raise Conflict or NotFound.

    Args:
        replaces: The ID of the previous driver, which must have ended.
    """
    args = (plan, driver.id, "", replaces, driver.tenant, int(driver.has_budget))
    return Call("plan_tasks/drive", shard, args, partial(_read_changes, plan, driver.id))


def count_changes(
    shard: int, plan: str, driver_id: str, *, wake_after: int | None = None
) -> Call[int]:
    """Reads the plan's change counter, which grows when the plan is edited or an item's task ends.

    Running the call may raise Conflict or NotFound.

    Args:
        wake_after: If the counter still has this value, the next change wakes the driver.
    """
    seen = "" if wake_after is None else wake_after
    args = (plan, driver_id, seen, "", "", 0)
    return Call("plan_tasks/drive", shard, args, partial(_read_changes, plan, driver_id))


def finish(shard: int, plan: str, driver_id: str, changes: int) -> Call[bool]:
    """Marks a plan as finished, which starts the countdown to its expiry.

    The call does nothing and returns False if the plan's change counter is no longer `changes`, or
    if the plan has a different driver.
    """
    return Call("plan_tasks/finish", shard, (plan, driver_id, changes), bool)


def _read_changes(plan: str, expected_driver: str, reply: Any) -> int:
    if not reply:
        raise _plan_deleted(plan)
    driver_id = reply[0]
    if driver_id != expected_driver:
        raise driven_by(plan, driver_id)
    return int(reply[1])


def driven_by(plan: str, driver_id: str) -> Conflict:
    """Returns the error for a plan that another task is running."""
    return Conflict(
        f"Plan {plan!r} is being run by task {driver_id}. Wait for that task, or cancel it.",
        id=driver_id,
    )


def _plan_deleted(plan: str) -> NotFound:
    message = f"Plan {plan!r} was deleted. Call `client.plans.open` again."
    return NotFound(message, code="plan-not-found", name=plan)
