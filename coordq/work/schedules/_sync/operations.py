# Generated from ../operations.py by scripts/generate: do not edit.
"""Reads, adds and deletes schedules. Used by clients, and by workers for declared schedules."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from coordq.base.names import check_name
from coordq.engine.sync_engine import Engine
from coordq.errors import Conflict, InvalidArguments, InvalidInput, NotFound, UnrecognizedData
from coordq.work.limits._sync.api import list_limits
from coordq.work.schedules import calls, occurrences
from coordq.work.schedules.calls import SchedulePage, ScheduleView
from coordq.work.schedules.changes import anchor_of, change_call, still_due
from coordq.work.schedules.model import Schedule, inherited_options
from coordq.work.tasks.catalog._sync.cache import CatalogCache
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.shards.placement import shard_of_schedule

OVERDUE_MS: Final = 10_000


def _read_schedule(engine: Engine, name: str) -> tuple[SchedulePage, ScheduleView | None]:
    shard = shard_of_schedule(check_name("schedule", name), engine.shards)
    page = engine.run(calls.get_schedule(shard, name))
    view = page.schedules[0] if page.schedules else None
    return page, view


def get(engine: Engine, name: str) -> ScheduleView:
    """Reads one schedule. Raises NotFound (schedule-not-found), UnrecognizedData."""
    page, _ = read_existing(engine, name)
    (view,) = with_warnings(page)
    return view


def with_declared_options(engine: Engine, view: ScheduleView) -> ScheduleView:
    """Applies the task's currently declared options to a schedule, before a run is enqueued."""
    schedule = view.schedule
    # A schedule declared in code was already stored with the task's declared options.
    if schedule.declared_by:
        return view
    options = CatalogCache(engine).resolve(schedule.task, schedule.options)
    inherited: Mapping[str, Any] = inherited_options(options)
    # Ignore invalid arguments here. The task is still enqueued, and becomes a dead letter.
    with suppress(InvalidArguments):
        inherited = fill_keys(schedule.task, schedule.args, inherited)
    return replace(view, schedule=replace(schedule, options=inherited))


def with_warnings(page: SchedulePage) -> list[ScheduleView]:
    """Returns a page's schedules with `overdue` and `warning` filled in."""
    return [_with_warning(view, page.now_ms) for view in page.schedules]


def _with_warning(view: ScheduleView, now_ms: int) -> ScheduleView:
    if view.state != "active":
        return view
    late_ms = now_ms - (view.next_ms or 0)
    # A schedule is overdue after OVERDUE_MS or after two intervals, whichever is shorter.
    allowed_ms = min(OVERDUE_MS, 2 * view.schedule.every_ms or OVERDUE_MS)
    view = replace(view, overdue=late_ms >= allowed_ms)
    return replace(view, warning=_why_not_firing(view, now_ms))


def _why_not_firing(view: ScheduleView, now_ms: int) -> str:
    """Explains why an active schedule is not firing, or returns "" if nothing is wrong."""
    unfinished = [run for run in view.runs if run.state is None or not run.state.ended]
    blocking = [
        run
        for run in unfinished
        if run.id == view.blocked_by and now_ms - run.enqueued_ms >= OVERDUE_MS
    ]
    if blocking and view.schedule.overlap == "skip":
        return (
            f"Schedule {view.name!r} skips its runs until an earlier one has ended. See "
            f"`coordq why {blocking[0].id}`, and cancel that task if it hangs."
        )
    if not view.overdue:
        return ""
    if unfinished and view.schedule.missed == "all" and view.schedule.overlap != "queue":
        return (
            f"Schedule {view.name!r} makes up for missed runs one at a time, and waits for "
            f"the last one. See `coordq why {unfinished[0].id}`."
        )
    return (
        f"Schedule {view.name!r} is overdue: no worker is running, its queue is full, or the "
        "fleet is read-only. See `coordq top` and `coordq fleet status`."
    )


def read_existing(engine: Engine, name: str) -> tuple[SchedulePage, ScheduleView]:
    """Reads a schedule. Raises NotFound (schedule-not-found), UnrecognizedData."""
    page, view = _read_schedule(engine, name)
    if view is None:
        listed = list_schedules(engine)
        names = ", ".join(other.name for other in listed[:20]) or "none yet"
        raise NotFound(
            f"There is no schedule {name!r}; there are: {names}.",
            code="schedule-not-found",
            name=name,
        )
    if view.problem:
        raise UnrecognizedData(
            f"Schedule {name!r} holds something coordq did not write ({view.problem}). "
            f"Remove it with `coordq schedule delete {name}`.",
            name=name,
        )
    return page, view


def list_schedules(engine: Engine) -> list[ScheduleView]:
    """Reads all schedules, sorted by name."""
    views: list[ScheduleView] = []
    for shard in range(engine.shards):
        views += list_on_shard(engine, shard)
    for index, view in enumerate(views):
        # The schedule seems to be blocked by a run that has already ended. That run's task may have
        # been requeued since, which the listing does not show. Read the schedule on its own to get
        # the task's current state.
        if any(run.state is not None and run.id == view.blocked_by for run in view.runs):
            with suppress(NotFound, UnrecognizedData):
                views[index] = get(engine, view.name)
    return sorted(views, key=lambda view: view.name)


def list_on_shard(engine: Engine, shard: int) -> list[ScheduleView]:
    """Reads the schedules of one shard, soonest first."""
    views: list[ScheduleView] = []
    while True:
        page = engine.run(calls.list_schedules(shard, offset=len(views)))
        views += with_warnings(page)
        if len(page.schedules) < calls.PAGE:
            return views


def add(
    engine: Engine, schedule: Schedule, *, paused: bool, may_replace: bool | None
) -> ScheduleView:
    """Adds a schedule. Adding an identical schedule again has no effect.

    Args:
        may_replace: Whether to replace a different schedule with the same name. None means only if
            both have the same task and tenant.

    Raises:
        Conflict: If another schedule has the name, and may not be replaced.
        InvalidInput: If the schedule would never run (`invalid-schedule`, `cannot-order`).
    """
    shard = shard_of_schedule(schedule.name, engine.shards)
    if engine.shards > 1:
        _refuse_ordered_key(engine, schedule)
    while True:
        page, old = _read_schedule(engine, schedule.name)
        readable = None if old is None or old.problem else old
        if readable is not None and readable.schedule.to_text() == schedule.to_text():
            (view,) = with_warnings(page)
            return replace(view, change="unchanged")
        is_update = readable is not None and _is_update(schedule, readable.schedule)
        is_replaceable = is_update if may_replace is None else may_replace
        if old is not None and not is_replaceable:
            raise _name_conflict(schedule, old)
        if old is not None and readable is None:
            engine.run(calls.delete_schedule(shard, schedule.name))
        anchor = anchor_of(schedule, readable, page.now_ms)
        next_ms = occurrences.next_occurrence(schedule, anchor_ms=anchor, after_ms=page.now_ms)
        if next_ms is None and not still_due(schedule, readable, page.now_ms):
            raise InvalidInput(
                f"Schedule {schedule.name!r} would never run: "
                "no run falls between now and its end.",
                code="invalid-schedule",
                field="end",
            )
        is_paused = paused or (readable is not None and readable.paused)
        call = change_call(shard, schedule, readable, now_ms=page.now_ms, paused=is_paused)
        new_version = engine.run(call)
        if new_version is not None:  # None means a concurrent change, so try again.
            view = get(engine, schedule.name)
            return replace(view, change="added" if old is None else "replaced")


def _is_update(new: Schedule, old: Schedule) -> bool:
    # All tenants share one set of schedule names. Compare the tenants too, so that one tenant does
    # not replace another's schedule by accident.
    return new.task == old.task and new.options.get("tenant") == old.options.get("tenant")


def _refuse_ordered_key(engine: Engine, schedule: Schedule) -> None:
    """Raises InvalidInput (cannot-order) if the schedule's task uses an `ordered=True` limit.

    The script schedules/fire cannot enqueue such a task, and would skip every run.
    """
    limiters = schedule.task_request(0, shard=0).template.spec.limits
    views = list_limits(engine, *limiters) if limiters else []
    for view in views:
        if view.limit is not None and view.limit.ordered:
            raise InvalidInput(
                f"Schedule {schedule.name!r} cannot have the ordered key {view.limiter}, because a "
                "schedule chooses the shard of its tasks. Let it start a task which enqueues this "
                "one.",
                code="cannot-order",
            )


def _name_conflict(schedule: Schedule, old: ScheduleView) -> Conflict:
    new = schedule.to_json()
    before = old.schedule.to_json()
    changed = ", ".join(key.removesuffix("_ms") for key in new if new[key] != before[key])
    differs = f"it cannot be read ({old.problem})" if old.problem else f"it differs in {changed}"
    if not old.problem and schedule.options.get("tenant") != old.schedule.options.get("tenant"):
        differs = "it belongs to another tenant"
    return Conflict(
        f"There is a schedule {schedule.name!r} already, and {differs}. Replace it (replace=True, "
        "--replace), or choose another name. Nothing was changed.",
        name=schedule.name,
        state=old.state,
        version=old.version,
    )


def delete_schedule(engine: Engine, name: str) -> None:
    """Deletes a schedule, even if it is unreadable. Raises NotFound (schedule-not-found)."""
    _, view = _read_schedule(engine, name)
    if view is None:
        read_existing(engine, name)  # raises NotFound, with the names that exist
    engine.run(calls.delete_schedule(shard_of_schedule(name, engine.shards), name))
