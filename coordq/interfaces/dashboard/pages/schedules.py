"""Schedules, with their next and last runs."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from coordq.interfaces.dashboard.page import Action, Context, Page, Question, Visit
from coordq.work.schedules.calls import ScheduleView


def _schedules(visit: Visit) -> Context:
    views = visit.shared(visit.client.schedules.list)
    matching = [view for view in views if visit.matches(view.name, view.schedule.task)]
    matching.sort(key=lambda view: not view.problem)  # Schedules with a problem come first.
    page = visit.slice(matching)
    return {"schedules": replace(page, rows=[_with_states(visit, view) for view in page.rows])}


def _with_states(visit: Visit, view: ScheduleView) -> ScheduleView:
    """Reads the states of a schedule's unfinished runs, which a listing leaves out."""
    if all(run.state for run in view.runs):
        return view
    current = visit.attempt(visit.shared, visit.client.schedules.get, view.name)
    return current if isinstance(current, ScheduleView) else view


def _pause(visit: Visit) -> str:
    return f"Paused the schedule {visit.client.schedules.pause(visit.params['name']).name}."


def _resume(visit: Visit) -> str:
    return f"Resumed the schedule {visit.client.schedules.resume(visit.params['name']).name}."


def _ask_run(visit: Visit) -> Question | None:
    """Asks if the run would overlap an earlier one, which the schedule itself never lets happen."""
    view = visit.client.schedules.get(visit.params["name"])
    unfinished = [run.id for run in view.runs if run.state and not run.state.ended]
    if not unfinished or view.schedule.overlap == "queue":
        return None
    text = (
        f"The run {unfinished[0]} has not ended. It continues, and a second run is enqueued, "
        f"even though the schedule has overlap={view.schedule.overlap}."
    )
    return Question(f"Run {view.name} again?", text, "Enqueue a second run")


def _run(visit: Visit) -> str:
    return f"Enqueued the task {visit.client.schedules.trigger(visit.params['name']).id}."


PAGES: Final = (Page("/schedules", "Schedules", "schedules.html", _schedules),)
ACTIONS: Final = {
    "pause-schedule": Action(_pause),
    "resume-schedule": Action(_resume),
    "run-schedule": Action(_run, _ask_run),
}
