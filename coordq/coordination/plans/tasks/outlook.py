"""Classifies a plan's items by what the driver can do with them. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from coordq.base.wording import join_names
from coordq.coordination.plans.crdt.item_index import Stage
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.tasks.model import ENDED_STATUSES
from coordq.coordination.plans.tasks.readiness import locked_index
from coordq.work.tasks.progress import Progress, make_progress

NAMED_MAX: Final = 5
"""How many items of each kind the driver's progress report lists."""


@dataclass(slots=True)
class PlanOutlook:
    """The IDs of a plan's items, grouped by their state at one moment.

    `done`, `waiting` and `statuses` are needed only at a plan's end, and can be long. They are
    empty while the plan can make progress.
    """

    total: int
    done_count: int
    done: dict[str, str | None] = field(default_factory=dict)
    """Maps each done item to its task ID, if it has one."""
    ready: list[str] = field(default_factory=list)
    """The items that have their `task` field set and can start now."""
    active: dict[str, str] = field(default_factory=dict)
    """Maps each started, unfinished item to its task ID."""
    left_to_agents: list[str] = field(default_factory=list)
    """The items that wait for no other item, but that the driver does not start.

    They have no `task` field, or their status was set by hand.
    """
    failed: dict[str, str | None] = field(default_factory=dict)
    """Maps each failed or cancelled item to its task ID, if it has one."""
    waiting: dict[str, list[str]] = field(default_factory=dict)
    """Maps each waiting item to the items that it waits for."""
    statuses: dict[str, str] = field(default_factory=dict)

    @property
    def can_progress(self) -> bool:
        """Whether the plan can make progress without being edited or having a task retried."""
        return bool(self.ready or self.active or self.left_to_agents)

    def progress(self) -> Progress:
        """Returns the progress report that the driver publishes while it waits."""
        report = make_progress(self.done_count, self.total, self._describe_wait())
        return replace(report, awaited_tasks=tuple(self.active.values())[:NAMED_MAX])

    def _describe_wait(self) -> str:
        """Returns sentences about the items that the plan is waiting for."""
        groups = {
            "Queued or under way": [
                f"{item} (task {task_id})" for item, task_id in self.active.items()
            ],
            "Waiting for room in a queue": self.ready,
            "Waiting for an agent to claim them or to change their status": self.left_to_agents,
            "Failed": list(self.failed),
        }
        return " ".join(
            f"{what}: {join_names(ids, NAMED_MAX)}." for what, ids in groups.items() if ids
        )

    def describe_obstacle(self, item: str) -> str:
        """Explains why a waiting item of a stuck plan can never start."""
        seen = set()
        while item in self.waiting and item not in seen:
            seen.add(item)
            item = self.waiting[item][0]
        if item in seen:
            return f"it needs {item}, which waits for itself through `after`"
        if item not in self.statuses:
            return f"it needs {item}, which is not in the plan"
        return f"it needs {item}, which {self.describe_end(item)}"

    def describe_end(self, item: str) -> str:
        """Returns "was cancelled" or "has failed" for an unsuccessful item."""
        return "was cancelled" if self.statuses[item] == "cancelled" else "has failed"


def classify_items(plan: PlanView, refused: Mapping[str, str]) -> PlanOutlook:
    """Groups the items by state. Items in `refused` could not start, and count as failed."""
    with locked_index(plan) as index:
        stages = index.by_stage

        def names(stage: Stage) -> list[str]:
            return [name for name in stages.names(stage) if name not in refused]

        def task_ids(items: Iterable[str]) -> dict[str, Any]:
            return {name: index.facts[name].task_id for name in items}

        refused_items = index.in_order(refused)
        unended = (name for name in refused_items if index.facts[name].status not in ENDED_STATUSES)
        outlook = PlanOutlook(
            total=len(index.facts),
            done_count=stages.count("done"),
            ready=names("ready"),
            active=task_ids(names("active")),
            left_to_agents=names("left_to_agents"),
            failed=task_ids(index.in_order([*stages.names("failed"), *unended])),
        )
        if not outlook.can_progress:
            outlook.done = task_ids(stages.names("done"))
            outlook.waiting = {name: index.blockers(name) for name in names("waiting")}
            outlook.statuses = {name: facts.status for name, facts in index.facts.items()}
        return outlook
