"""The tasks that workers have declared, with their signatures and options."""

from __future__ import annotations

from typing import Final

from coordq.interfaces.dashboard.page import Action, Context, Page, Visit
from coordq.interfaces.dashboard.task_form import TaskForm


def _catalog(visit: Visit) -> Context:
    tasks = visit.shared(visit.client.catalog.list)
    matching = [task for task in tasks if visit.matches(task.name, task.agent, task.description)]
    return {"definitions": visit.slice(matching)}


PAGES: Final = (Page("/catalog", "Catalog", "catalog.html", _catalog),)
ACTIONS: Final = {
    "start-task": Action(
        run=lambda visit: TaskForm(visit).submit(),
        ask=lambda visit: TaskForm(visit).dialog(),
    )
}
