"""Builds the calls of the scripts in lua/schedules, and parses their replies.

An occurrence is a time at which a schedule is due, and firing it enqueues the task. Python computes
the occurrences. The scripts that set or fire a schedule compare its version and next occurrence
first, and do nothing if either has changed since the schedule was read.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import starmap
from typing import Any, ClassVar, Final, NamedTuple

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import READ_ERRORS, count_or_zero, read_ms
from coordq.engine import scripts
from coordq.engine.call import Argument, Call, NamedArguments, as_dict, named_call, read_into
from coordq.errors import CoordqError
from coordq.work.schedules.model import Schedule, read_schedule
from coordq.work.schedules.occurrences import KeptOccurrences, due_occurrences
from coordq.work.tasks.calls.enqueue import TaskRequest, queue_full_error
from coordq.work.tasks.model import BY_LETTER, TaskState

PAGE: Final = 100


@dataclass(frozen=True, slots=True)
class ScheduleRun(JSONFields):
    """A task that a schedule has enqueued."""

    id: str
    occurrence_ms: int
    """The time for which the run was scheduled. 0 means that it was triggered manually."""
    state: TaskState | None
    """The state of the run's task.

    Reading a single schedule gives the current state. Listing schedules gives only the final state,
    or None if the task has not ended.
    """
    enqueued_ms: int
    """When the task was enqueued."""


@dataclass(frozen=True, slots=True)
class ScheduleView(JSONFields):
    """A schedule and its past runs."""

    JSON_HIDDEN: ClassVar = (
        "schedule",
        "version",
        "anchor_ms",
        "kept",
        "paused",
        "change",
        "blocked_by",
    )
    JSON_PROPERTIES: ClassVar = ("state",)

    schedule: Schedule
    version: int = 0
    """A number that changes whenever the schedule is modified."""
    next_ms: int | None = None
    """The next occurrence, or None if the schedule is paused or has ended."""
    anchor_ms: int = 0
    """The time from which intervals are counted."""
    kept: KeptOccurrences | None = None
    paused: bool = False
    added_ms: int = 0
    fired: int = 0
    """How many tasks the schedule has enqueued."""
    skipped: int = 0
    """How many occurrences were skipped because of an unfinished run or a full queue."""
    missed_occurrences: int = 0
    """How many occurrences were dropped because they could not be fired in time."""
    last_ms: int | None = None
    """The scheduled time of the last run that was enqueued."""
    note: str = ""
    """Which occurrence was skipped last, and why."""
    blocked_by: str = ""
    """If the last skip was due to overlap, the ID of the earlier task that had not ended.

    It is "" if the schedule skipped its run for another reason.
    """
    runs: tuple[ScheduleRun, ...] = ()
    """The last twenty runs, newest first."""
    problem: str = ""
    """Why the stored schedule cannot be read, or "" if it is readable."""
    warning: str = ""
    """Why an active schedule is not firing, such as a hung run, or "" if nothing is wrong."""
    change: str = ""
    """What `add` did: added, replaced or unchanged. It is "" for other calls."""
    overdue: bool = False
    """Whether the next run is late by ten seconds or two intervals, whichever is shorter."""

    @property
    def name(self) -> str:
        return self.schedule.name

    @property
    def state(self) -> str:
        """One of `active`, `paused`, `over` and `unreadable`."""
        if self.problem:
            return "unreadable"
        if self.paused:
            return "paused"
        return "over" if self.next_ms is None else "active"

    def to_json(self) -> dict[str, Any]:
        """Returns the fields of the schedule and of its past runs."""
        return {**self.schedule.to_json(), **JSONFields.to_json(self)}


def due_occurrences_ms(view: ScheduleView, now_ms: int) -> list[int]:
    """Returns the due occurrences that have not fired.

    For a paused schedule, these are the occurrences that were due when it was paused.
    """
    if view.paused:
        return list(view.kept.occurrences) if view.kept else []
    if view.next_ms is None or view.next_ms > now_ms:
        return []
    return due_occurrences(
        view.schedule,
        anchor_ms=view.anchor_ms,
        due_ms=view.next_ms,
        now_ms=now_ms,
        kept=view.kept,
    )


class SchedulePage(NamedTuple):
    """One page of a shard's schedules."""

    now_ms: int
    """The time, by Redis's clock."""
    next_ms: int | None
    """The earliest future run time among the shard's schedules."""
    schedules: tuple[ScheduleView, ...]


def get_due_schedules(shard: int, *, offset: int = 0) -> Call[SchedulePage]:
    """Reads a page of the schedules that are due."""
    return Call("schedules/get", shard, ("due", "", offset, PAGE), _read_page)


def list_schedules(shard: int, *, offset: int = 0) -> Call[SchedulePage]:
    """Reads a page of all schedules, soonest first."""
    return Call("schedules/get", shard, ("all", "", offset, PAGE), _read_page)


def get_schedule(shard: int, name: str) -> Call[SchedulePage]:
    """Reads one schedule and the current states of its runs.

    The reply is a page with only that schedule. The page is empty if there is no such schedule.
    """
    return Call("schedules/get", shard, ("one", name, 0, 1), _read_page)


def set_schedule(
    shard: int,
    schedule: Schedule,
    *,
    expected_version: int,
    anchor_ms: int,
    next_ms: int | None,
    paused: bool,
    expected_next_ms: int | None = None,
    kept: KeptOccurrences | None = None,
) -> Call[int | None]:
    """Stores a schedule if its version and next occurrence have the expected values.

    An `expected_version` of 0 means that the schedule must not exist. The call returns the new
    version, or None if another client has changed the schedule first.
    """
    args: NamedArguments = {
        "name": schedule.name,
        "seen": expected_version,
        "what": schedule.to_text(),
        "anchor": anchor_ms,
        "next": _ms_or_inf(next_ms),
        "paused": int(paused),
        "seen_next": _ms_or_inf(expected_next_ms),
        "kept": " ".join(map(str, (kept.changed_ms, *kept.occurrences))) if kept else "",
    }
    return named_call(
        "schedules/set", shard, args, lambda reply: int(reply[1]) if reply[0] == "ok" else None
    )


def delete_schedule(shard: int, name: str) -> Call[bool]:
    """Deletes a schedule, but not its tasks. The call returns whether the schedule existed."""
    return Call("schedules/delete", shard, (name, "", ""), lambda reply: reply == 1)


def delete_undeclared(shard: int, view: ScheduleView, *, revision: str) -> Call[bool]:
    """Deletes a schedule that workers no longer declare.

    Does nothing if the schedule or the workers' declarations have changed since they were read.
    """
    args = (view.name, view.version, revision)
    return Call("schedules/delete", shard, args, lambda reply: reply == 1)


class FireResult(NamedTuple):
    """The result of trying to fire an occurrence."""

    outcome: str
    """One of "fired", "skipped", "full", "waiting" and "changed".

    After "full" (the queue is full) or "waiting" (an earlier run has not ended), the run stays due
    and is tried again. "changed" means that the schedule was modified after it was read, so nothing
    was done.
    """
    detail: str = ""
    """The ID of the enqueued task, or the reason why no task was enqueued."""


def fire_schedule(
    view: ScheduleView,
    *,
    shard: int,
    epoch: int | None,
    occurrence_ms: int | None,
    next_ms: int | None,
    skipped: int,
) -> Call[FireResult]:
    """Enqueues the task of an occurrence that is due.

    Args:
        epoch: The epoch of the calling leader, or None to skip the leadership check.
        occurrence_ms: The occurrence, or None to skip all that are due.
        next_ms: The following occurrence, if there is one.
        skipped: How many missed occurrences to record as dropped.

    Raises:
        StaleEpoch: If there is a newer leader.
        ReadOnly: If the fleet is read-only.
    """
    if occurrence_ms is None:
        shown_ms = view.next_ms or 0
        request = None
    else:
        shown_ms = occurrence_ms
        request = view.schedule.task_request(occurrence_ms, shard=shard)
    description = view.schedule.format_occurrence(shown_ms)
    occurrence: NamedArguments = {
        "epoch": "" if epoch is None else epoch,
        "due_ms": view.next_ms or 0,
        "occurrence_ms": shown_ms,
        "next_ms": _ms_or_inf(next_ms),
        "words": description,
        "missed": skipped,
    }
    return _fire_call(shard, occurrence, view, request)


def run_schedule(view: ScheduleView, *, shard: int) -> Call[FireResult]:
    """Enqueues the task of a schedule now. The call raises QueueFull, ReadOnly."""
    request = view.schedule.task_request(0, shard=shard)
    occurrence: NamedArguments = {
        "epoch": "",
        "due_ms": "",
        "occurrence_ms": 0,
        "next_ms": "",
        "words": "by hand",
        "missed": 0,
    }
    call = _fire_call(shard, occurrence, view, request)

    def read(reply: Any) -> FireResult:
        if reply[0] == "full":
            raise queue_full_error(reply)
        return call.read(reply)

    return call.with_reader(read)


def with_full_queue(call: Call[FireResult]) -> Call[FireResult]:
    """Changes a `fire_schedule` call to say that the queue is known to be full on all shards."""
    index = scripts.load(call.script).args.index("on_full")
    args = list(call.args)
    args[index] = f"{args[index]!s}-now"
    return replace(call, args=tuple(args))


def _fire_call(
    shard: int, occurrence: NamedArguments, view: ScheduleView, request: TaskRequest | None
) -> Call[FireResult]:
    group: tuple[Argument, ...] = ()
    if request is not None:
        task_count = 1
        group = (
            *request.template.group_args,
            request.reply_to,
            task_count,
            request.id,
            request.args,
        )
    args = {
        **occurrence,
        "name": view.name,
        "version": view.version,
        "overlap": view.schedule.overlap,
        "policy": view.schedule.missed,
        "on_full": view.schedule.options.get("on_full", "wait"),
        "groups": group,
    }
    return named_call("schedules/fire", shard, args, read_into(FireResult))


def _ms_or_inf(ms: int | None) -> int | str:
    return "inf" if ms is None else ms


# -- Parsing the replies of schedule scripts -------------------------------------------------------


def _read_page(reply: Any) -> SchedulePage:
    now, next_ms, *schedules = reply
    return SchedulePage(int(now), _ms(next_ms), tuple(starmap(_read_view, schedules)))


def _ms(score: str) -> int | None:
    value = float(score)
    return int(value) if math.isfinite(value) else None


def _read_view(name: str, score: str, flat_fields: list[str], states: str) -> ScheduleView:
    try:
        fields = as_dict(flat_fields)
        last = read_ms(fields.get("last", 0))
        return ScheduleView(
            schedule=read_schedule(name, fields["what"]),
            version=int(fields["version"]),
            next_ms=_ms(score),
            anchor_ms=read_ms(fields["anchor"]),
            kept=_read_kept(fields.get("kept", "")),
            paused=fields["paused"] == "1",
            added_ms=read_ms(fields["added"]),
            fired=count_or_zero(fields.get("fired")),
            skipped=count_or_zero(fields.get("skipped")),
            missed_occurrences=count_or_zero(fields.get("missed")),
            last_ms=last or None,
            note=fields.get("note", "").partition(" ")[2],
            blocked_by=fields.get("blocked_by", ""),
            runs=tuple(_read_runs(fields.get("runs", ""), states)),
        )
    except (*READ_ERRORS, CoordqError) as error:
        return _unreadable(name, error)


def _read_kept(text: str) -> KeptOccurrences | None:
    times = [read_ms(word) for word in text.split()]
    if not times:
        return None
    changed_ms, *occurrences = times
    return KeptOccurrences(changed_ms, tuple(occurrences))


def _read_runs(text: str, current_states: str) -> Iterator[ScheduleRun]:
    """Parses a schedule's stored runs, one per line.

    Args:
        current_states: One letter per run, for the current state of its task. "-" means that the
            state in the run's line is used. The string is empty when schedules are listed.
    """
    for index, line in enumerate(text.splitlines()):
        occurrence_ms, task_id, letter, enqueued_ms = line.split(" ")
        if current_states and current_states[index] != "-":
            letter = current_states[index]
        state = BY_LETTER.get(letter)
        yield ScheduleRun(task_id, read_ms(occurrence_ms), state, read_ms(enqueued_ms))


def _unreadable(name: str, error: Exception) -> ScheduleView:
    problem = f"{type(error).__name__}: {error}"
    if isinstance(error, KeyError):
        problem = f"the field {error} is missing"
    return ScheduleView(Schedule(name=name, task="?", args={}, options={}), problem=problem)
