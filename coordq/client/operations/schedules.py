"""Operations on schedules, shared by both clients."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from itertools import islice
from typing import Final

from coordq.client.operations.operation import Operation
from coordq.client.operations.shared_backlog import find_room, full_error
from coordq.engine.call import Call
from coordq.errors import Conflict, InvalidInput, NotFound, QueueFull, UnrecognizedData
from coordq.fleet.election import get_leader
from coordq.fleet.spawner_registry import list_spawners
from coordq.names import check_name
from coordq.number_validation import whole
from coordq.work.enqueue import EnqueueResult
from coordq.work.schedules import occurrences, store
from coordq.work.schedules.schedule import Schedule
from coordq.work.schedules.store import FireResult, SchedulePage, ScheduleView
from coordq.work.shards.placement import shard_of_schedule

TIMING: Final = ("every_ms", "start_ms")
SHOWN_MAX: Final = 10_000
OVERDUE_MS: Final = 10_000
NO_SUPERVISOR: Final = (
    "No supervisor is running, so no schedule fires. Start one with `coordq supervisor`."
)


def _read_schedule(shards: int, name: str) -> Operation[tuple[SchedulePage, ScheduleView | None]]:
    shard = shard_of_schedule(check_name("schedule", name), shards)
    seen: SchedulePage = yield store.get_schedule(shard, name)
    return seen, seen.schedules[0] if seen.schedules else None


def get(shards: int, name: str) -> Operation[ScheduleView]:
    """Reads one schedule. Raises NotFound (schedule-not-found), UnrecognizedData."""
    seen, _ = yield from _known(shards, name)
    return (yield from _with_warnings(seen))[0]


def has_scheduler() -> Operation[bool]:
    """Returns whether somebody fires schedules: the leader, or else a spawner."""
    return (yield get_leader()).leader is not None or bool((yield list_spawners()))


def _with_warnings(page: SchedulePage) -> Operation[list[ScheduleView]]:
    """Returns the schedules of a page; active ones that do not fire say so."""
    if all(view.state != "active" for view in page.schedules):
        return list(page.schedules)
    is_served = yield from has_scheduler()

    def warning(view: ScheduleView) -> str:
        if view.state != "active":
            return ""
        if not is_served:
            return NO_SUPERVISOR
        if page.now_ms - (view.next_ms or 0) < OVERDUE_MS:
            return ""
        is_serial = view.schedule.missed == "all" and view.schedule.overlap != "queue"
        last = view.runs[0] if view.runs else None
        if is_serial and last and last.state not in {"succeeded", "failed", "cancelled"}:
            return (
                f"Schedule {view.name!r} makes up for missed runs one at a time, and waits for "
                f"the last one. See `coordq why {last.id}`."
            )
        return (
            f"Schedule {view.name!r} is overdue: its queue is full, the fleet is read-only, or "
            "the supervisor is behind. See `coordq stats` and `coordq fleet status`."
        )

    return [replace(view, warning=warning(view)) for view in page.schedules]


def _known(shards: int, name: str) -> Operation[tuple[SchedulePage, ScheduleView]]:
    seen, view = yield from _read_schedule(shards, name)
    if view is None:
        listed = yield from list_schedules(shards)
        names = ", ".join(one.name for one in listed[:20]) or "none yet"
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
    return seen, view


def list_schedules(shards: int) -> Operation[list[ScheduleView]]:
    """Reads all schedules, by name."""
    found: list[ScheduleView] = []
    for shard in range(shards):
        offset = 0
        while True:
            page: SchedulePage = yield store.list_schedules(shard, offset=offset)
            found += yield from _with_warnings(page)
            offset += len(page.schedules)
            if len(page.schedules) < store.PAGE:
                break
    return sorted(found, key=lambda view: view.name)


def add(
    shards: int, made: Schedule, *, paused: bool, may_replace: bool | None
) -> Operation[ScheduleView]:
    """Adds a schedule. The same one again changes nothing; another one needs `may_replace`.

    may_replace: None allows it if both are schedules of the same task.
    Raises Conflict, InvalidInput (invalid-schedule).
    """
    shard = shard_of_schedule(made.name, shards)
    while True:
        seen, old = yield from _read_schedule(shards, made.name)
        readable = None if old is None or old.problem else old
        if readable is not None and readable.schedule.to_text() == made.to_text():
            return replace((yield from _with_warnings(seen))[0], change="unchanged")
        same_task = readable is not None and readable.schedule.task == made.task
        if old is not None and not (same_task if may_replace is None else may_replace):
            raise _taken(made, old)
        if old is not None and readable is None:
            yield store.delete_schedule(shard, made.name)
        anchor = _anchor(made, readable, seen.now_ms)
        next_ms = occurrences.next_occurrence(made, anchor_ms=anchor, after_ms=seen.now_ms)
        if next_ms is None and not _still_due(made, readable, seen.now_ms):
            raise InvalidInput(
                f"Schedule {made.name!r} would never run: no slot lies between now and its end.",
                code="invalid-schedule",
                field="end",
            )
        is_paused = paused or (readable is not None and readable.paused)
        done: int | None = yield _set(shard, made, readable, now_ms=seen.now_ms, paused=is_paused)
        if done is not None:
            view = yield from get(shards, made.name)
            return replace(view, change="added" if old is None else "replaced")


def _set(
    shard: int, made: Schedule, old: ScheduleView | None, *, now_ms: int, paused: bool
) -> Call[int | None]:
    """Returns the call that stores a schedule in place of `old`, whose due occurrences it keeps."""
    anchor, due = _anchor(made, old, now_ms), _still_due(made, old, now_ms)
    next_ms = (
        due[0] if due else occurrences.next_occurrence(made, anchor_ms=anchor, after_ms=now_ms)
    )
    return store.set_schedule(
        shard,
        made,
        expected_version=old.version if old else 0,
        expected_next_ms=old.next_ms if old else None,
        anchor_ms=anchor,
        next_ms=None if paused else next_ms,
        paused=paused,
        kept=occurrences.KeptOccurrences(now_ms, due) if due else None,
    )


def _still_due(made: Schedule, old: ScheduleView | None, now_ms: int) -> tuple[int, ...]:
    due = old.due_ms(now_ms) if old else []
    return tuple(one for one in due if made.end_ms is None or one < made.end_ms)


def _anchor(made: Schedule, old: ScheduleView | None, now_ms: int) -> int:
    """Returns the time from which intervals count.

    It stays the same while interval and start do.
    """
    if made.start_ms is not None:
        return made.start_ms
    if old is not None and all(getattr(made, at) == getattr(old.schedule, at) for at in TIMING):
        return old.anchor_ms
    return now_ms - now_ms % 1000  # whole seconds, for those who read slots


def _taken(made: Schedule, old: ScheduleView) -> Conflict:
    new, before = made.to_json(), old.schedule.to_json()
    differs = old.problem or "it differs in " + ", ".join(
        key.removesuffix("_ms") for key in new if new[key] != before[key]
    )
    return Conflict(
        f"There is a schedule {made.name!r} already, and {differs}. Replace it (replace=True, "
        "--replace), or choose another name. Nothing was changed.",
        name=made.name,
        state=old.state,
        version=old.version,
    )


def pause(shards: int, name: str, *, paused: bool) -> Operation[ScheduleView]:
    """Pauses or resumes a schedule. Runs during a pause do not count as missed.

    Raises NotFound (schedule-not-found).
    """
    shard = shard_of_schedule(check_name("schedule", name), shards)
    while True:
        seen, view = yield from _known(shards, name)
        if view.paused == paused:
            return (yield from _with_warnings(seen))[0]
        done: int | None = yield _set(shard, view.schedule, view, now_ms=seen.now_ms, paused=paused)
        if done is not None:
            return (yield from get(shards, name))


def trigger(namespace: str, shards: int, name: str) -> Operation[EnqueueResult]:
    """Enqueues the task of a schedule now, also of a paused one.

    Raises NotFound (schedule-not-found), QueueFull, ReadOnly.
    """
    shard = shard_of_schedule(check_name("schedule", name), shards)
    while True:
        _, view = yield from _known(shards, name)
        try:
            done: FireResult = yield store.run_schedule(view, shard=shard)
        except QueueFull as error:
            if shards == 1:
                raise
            request = view.schedule.task_request(0, shard=shard)
            if full := (yield from find_room(namespace, shards, [request])):
                raise full_error(full, request.template.spec.queue) from error
            continue
        if done.outcome == "fired":
            return EnqueueResult(done.detail)


def delete_schedule(shards: int, name: str) -> Operation[None]:
    """Deletes a schedule, also one that cannot be read. Raises NotFound (schedule-not-found)."""
    _, view = yield from _read_schedule(shards, name)
    if view is None:
        yield from _known(shards, name)
    yield store.delete_schedule(shard_of_schedule(name, shards), name)


def next_runs(shards: int, name: str, amount: int) -> Operation[list[datetime]]:
    """Returns the next runs; of a paused schedule, those after a resume."""
    whole("n", amount)
    seen, view = yield from _known(shards, name)
    return upcoming(view, now_ms=seen.now_ms, amount=amount)


def upcoming(view: ScheduleView, *, now_ms: int, amount: int) -> list[datetime]:
    """Returns the next runs of a schedule, in its time zone."""
    due = view.due_ms(now_ms)[:1]
    rest = occurrences.occurrences_after(view.schedule, anchor_ms=view.anchor_ms, after_ms=now_ms)
    wanted = min(amount, SHOWN_MAX)
    found = [*due, *islice(rest, wanted)][:wanted]
    return [view.schedule.occurrence_time(slot) for slot in found]
