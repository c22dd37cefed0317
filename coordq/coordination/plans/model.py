"""What a plan reports: changes and conflicts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from coordq.base.json_fields import JSONFields
from coordq.errors import NotFound
from coordq.work.tasks.calls.budgets import Budget


@dataclass(frozen=True, slots=True)
class PlanChange(JSONFields):
    """One field that one edit has changed."""

    item: str
    """The item ID, or a shared value's kind and name, such as `map/settings`."""
    field: str
    """The field name, such as `status`, `labels`, `counters.minutes` or `fields.url`.

    Adding or removing an item changes the field `exists`.
    """
    action: str
    """The kind of change.

    One of `set`, `unset`, `add` and `discard` (labels), `increment` (counters), `splice`
    (`item.text`), and `conflict` (a write that could not be reapplied after the plan was
    compacted).
    """
    value: Any
    """The value that was written, which depends on `action`.

    It is the new value for `set`, the label for `add` and `discard`, and the amount for
    `increment`. For `splice`, it is a list of `[start, deleted, inserted]`.
    """
    by: str
    at_ms: int
    """When the write was made, in milliseconds since 1970 by the writer's clock.

    This time is not used to choose the winner among concurrent writes.
    """
    edit: str
    """The edit's ID, as `writer#number`. Each writer numbers its edits from 1.

    Both `edit` and `by` are empty if the edit was compacted into a snapshot and dropped before this
    replica saw it.
    """


@dataclass(frozen=True, slots=True)
class PlanConflict(JSONFields):
    """A write that was lost in a merge, or a possible problem in the plan that needs review."""

    id: str
    """The conflict's ID, which is the same on every replica."""
    kind: str
    """The kind of conflict. The last three kinds are warnings, and lose no data.

    - `concurrent-write`: another write to the field, or the removal of the item, was kept.
    - `not-repeated`: the plan was compacted without the write, and the field had changed.
    - `late-edit`: the edit came too late to affect the task `other`, which had just started.
    - `stale-read`: `other`, which the item was based on, has changed or is stale itself.
    - `dependency-cycle`: the items in `kept` wait for each other; the item comes after `other`.
    - `similar`: `other` has nearly the same title.
    """
    item: str
    field: str
    kept: Any = None
    lost: Any = None
    """The lost value. Like `kept`, it is truncated JSON if it exceeds 4,096 characters.

    A conflict that is read from Redis has at most 1,000 characters of each value.
    """
    kept_by: str = ""
    lost_by: str = ""
    at_ms: int = 0
    """When `lost_by` made the write, in milliseconds since 1970."""
    other: str = ""


@dataclass(frozen=True, slots=True)
class PlanEvent(JSONFields):
    """Something that has happened to an item, as `client.plans.wait` reports it."""

    item: str
    kind: str
    """What has happened.

    - `done`, `failed` or `cancelled`: The item's task has ended, or an agent has set that status.
    - `blocked`: The item's agent has reported a blocker, or its task waits for an approval.
    - `retrying`: An attempt has failed, and the item will be tried again.
    - `released`: The item's agent has given the item up.
    - `lost`: The item's agent has died, or its lease has expired.
    - `removed`: An agent has removed the item.
    """
    agent: str
    """The agent that had claimed or edited the item. It is "" for the task of a worker."""
    blockers: tuple[str, ...] = ()
    """What the agent has reported, if the kind is `blocked`."""


@dataclass(frozen=True, slots=True)
class PlanEvents(JSONFields):
    """The answer of `client.plans.wait`."""

    events: tuple[PlanEvent, ...]
    """The events, oldest first. There are none if the wait has timed out."""
    cursor: str
    """Pass this as `after` to the next call, so that no event is missed."""


def plan_not_found(name: str) -> NotFound:
    """Returns the error for a plan that does not exist."""
    return NotFound(
        f"There is no plan {name!r}. It may have expired or been deleted. "
        "`client.plans.open` creates a new one.",
        code="plan-not-found",
        name=name,
    )


@dataclass(frozen=True, slots=True)
class PlanSpending(JSONFields):
    """What a plan has spent in all its runs and rounds."""

    cost: float
    agents: dict[str, float]
    """The cost by agent. Empty if the stored costs of the items name no agents."""
    budget: Budget | None
    """The budget of the plan's last run."""
