"""Data types for the tasks that are started for plan items.

An item *names* a task if its `task` field is set, and a worker then runs it. Agents claim the other
items, through a placeholder *claim task*. In both cases a *started* item has a `task_id`, and
*follows* that task by copying its status, progress and assignee.

A task belongs to one *incarnation* of an item, so an item that is removed and added again does not
inherit the task. Setting a new status by hand *supersedes* the task; see `crdt/rework.py`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, Literal

from coordq.engine.codes import PLAN_TASK
from coordq.work.tasks.progress import Progress

ItemTaskStatus = Literal["queued", "running", "blocked", "done", "failed", "cancelled"]

START_FIELDS: Final = (
    "task",
    "args",
    "options",
    "after",
    "assignee",
    "role",
    "capabilities",
    "priority",
    "status",
)
"""The fields of a plan item that affect how its task is started.

`ItemTask.field_hashes` holds their hashes in this order.
"""
FOLLOWED_FIELDS: Final = frozenset({"exists", "task_id", "progress", *START_FIELDS})
ENDED_STATUSES: Final = ("done", "failed", "cancelled")
HELD_STATUSES: Final = ("running", "blocked")
FREE_STATUSES: Final = ("todo", "queued")
"""The statuses of an item that has not been claimed, or whose claim was released."""
CLAIM_TASK: Final = PLAN_TASK.ITEM
"""The name of the placeholder task that represents a claimed item. No worker runs it."""
RESTRICTED_EDITOR: Final = "restricted-editor"
"""The name of the plan's register that names the last restricted token that has edited the plan."""
PROGRESS_STEP: Final = 5
"""Task progress is copied to the item in steps of this many percent, to limit the edits."""


@dataclass(frozen=True, slots=True)
class ItemStart:
    """The item for which a task is to be started."""

    item: str
    incarnation: str
    replaces: str = ""
    """The space-separated IDs of the item's earlier tasks that the new task may replace.

    An earlier task is replaced only if it has ended.
    """
    # The fields below are left out of the repr. A child task's ID is derived from the repr, and
    # must stay the same when a start is retried.
    field_hashes: tuple[str, ...] = field(default=(), repr=False)
    """The hashes of the item's START_FIELDS."""
    order_version: bytes = field(default=b"", repr=False)
    """The plan's `ItemTasks.order_version`, read before checking that the item is ready to start.

    Another agent may reopen an item or change its dependencies after that check. Either edit
    changes the version, and Redis then rejects the start.
    """
    has_own_ttl: bool = field(default=False, repr=False)
    """Whether the user chose the task's `result_ttl`, so that its result may outlive the plan."""


class PlanReorderedError(Exception):
    """Redis rejected the start of an item, because a new edit may have blocked the item.

    The caller syncs the plan, and checks again whether the item is ready.
    """


@dataclass(frozen=True, slots=True)
class LastDriver:
    """The last task that has run a plan, or that runs it now."""

    id: str
    """The task ID, or "" if no task has run the plan."""
    tenant: str
    has_budget: bool


@dataclass(frozen=True, slots=True)
class ItemTask:
    """The current state in Redis of the task that was started for an item."""

    item: str
    id: str
    name: str
    estimate_ms: int
    status: ItemTaskStatus
    incarnation: str
    """The ID of an edit that added the item.

    It distinguishes the item from a removed item that had the same ID.
    """
    has_record: bool = True
    """False if the task's record has expired, so that only its outcome is known."""
    worker: str | None = None
    """The name of the agent that is running the task or that ended it.

    It is "" if the claim was released, and None if the task was never claimed or the agent is
    unknown.
    """
    since_ms: int = 0
    """When the task entered its current state, in milliseconds since 1970."""
    due_ms: int = 0
    """When a delayed task becomes ready, in milliseconds since 1970. 0 means no delay."""
    progress: Progress | None = None
    """The task's latest progress report."""
    cost: float = 0
    """The cost units that the task had reported when it last stopped."""
    was_cancelled_with_parent: bool = False
    field_hashes: tuple[str, ...] = ()
    """The hashes of the item's START_FIELDS when this task was started."""

    @property
    def is_claim(self) -> bool:
        """Whether this is a placeholder task created by `plan.claim`."""
        return self.name == CLAIM_TASK

    @property
    def is_free(self) -> bool:
        """Whether this is a placeholder task of `plan.claim` that an agent can claim now."""
        return self.is_claim and self.status == "queued" and not self.due_ms

    @property
    def is_final(self) -> bool:
        """Whether the task's status can no longer change.

        A failed task is not final until its record expires, because it can still be retried.
        """
        return self.status == "done" or not self.has_record

    def item_fields(self, *, is_assigned: bool) -> dict[str, Any]:
        """Returns the field values to copy to the item, omitting values that are unknown."""
        fields: dict[str, Any] = {"task_id": self.id, "status": self.status}
        # Normally, do not overwrite an explicit assignee, because a restart of the item must go to
        # that agent. The exception is while the task is running: then show the agent that really
        # runs it. The two can differ if the item was assigned just as its task started.
        is_taken = self.worker and self.status == "running"
        # An item that agents take with `plan.claim` always keeps its explicit assignee, because
        # only that agent may claim the item next.
        keeps_assignee = is_assigned and (self.is_claim or not is_taken)
        if self.worker is not None and not keeps_assignee:
            fields["assignee"] = self.worker or None
        if self.status == "done":
            fields["progress"] = 100
        elif self.status not in ENDED_STATUSES:
            percent = min(99, round(100 * ((self.progress and self.progress.fraction) or 0)))
            fields["progress"] = percent - percent % PROGRESS_STEP
        return fields
