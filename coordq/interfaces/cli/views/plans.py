"""Shows plans: their items, progress, milestones, changes and conflicts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from coordq.base.durations import format_duration
from coordq.base.wording import format_decimal
from coordq.interfaces.cli.views.table import Column, Columns, Fields
from coordq.interfaces.text_format import format_size, format_time, json_text, one_line

if TYPE_CHECKING:
    from coordq.coordination.plans.calls import PlanInfo
    from coordq.coordination.plans.items import PlanItem
    from coordq.coordination.plans.milestones import PlanMilestone
    from coordq.coordination.plans.model import PlanChange, PlanConflict, PlanEvent, PlanSpending
    from coordq.coordination.plans.progress import PlanProgress

PLAN_COLUMNS: Final[Columns[PlanInfo]] = (
    Column("Plan", lambda plan: plan.name),
    Column("Updated", lambda plan: format_time(plan.updated_ms)),
    Column("Size", lambda plan: format_size(plan.stored_bytes), right=True),
)
ITEM_COLUMNS: Final[Columns[PlanItem]] = (
    Column("Item", lambda item: item.id),
    Column("Status", lambda item: f"{item.status} (stale)" if item.stale else item.status),
    Column("Progress", lambda item: f"{item.progress:g} %", right=True),
    Column("Assignee", lambda item: _text(item.assignee), truncate=True),
    Column("Priority", lambda item: _text(item.priority), drop=2),
    Column(
        "Estimate", lambda item: _field_text("estimate", item.estimate or None), right=True, drop=1
    ),
    Column("Labels", lambda item: ", ".join(sorted(item.labels)), truncate=True, drop=3),
    Column("Title", lambda item: _text(item.title), truncate=True),
)
CHANGE_COLUMNS: Final[Columns[PlanChange]] = (
    Column("Time", lambda change: format_time(change.at_ms), drop=1),
    Column("By", lambda change: _text(change.by), truncate=True),
    Column("Item", lambda change: _text(change.item)),
    Column("Field", lambda change: _text(change.field)),
    Column("Action", lambda change: _text(change.action)),
    Column("Value", lambda change: _field_text(change.field, change.value), truncate=True),
)
CONFLICT_COLUMNS: Final[Columns[PlanConflict]] = (
    Column("Time", lambda conflict: format_time(conflict.at_ms), drop=1),
    Column("Kind", lambda conflict: _text(conflict.kind)),
    Column("Item", lambda conflict: _text(conflict.item)),
    Column("Field", lambda conflict: _text(conflict.field)),
    Column("Kept", lambda row: _side(row.kind, row.kept, row.kept_by), truncate=True),
    Column("Lost", lambda row: _side(row.kind, row.lost, row.lost_by), truncate=True),
    Column("Other", lambda conflict: _text(conflict.other), truncate=True),
)


def _text(value: Any) -> str:
    if value is None:
        return ""
    return one_line(value if isinstance(value, str) else json_text(value))


def _field_text(field: str, value: Any) -> str:
    if field == "estimate" and isinstance(value, int | float):
        return format_duration(value * 1000)
    return _text(value)


def item_columns(blockers: Mapping[str, str]) -> Columns[PlanItem]:
    """Returns the table columns for plan items, including a blockers column if one is needed."""
    if not blockers:
        return ITEM_COLUMNS
    return (*ITEM_COLUMNS, Column("Waits for", lambda item: _text(blockers.get(item.id))))


def item_fields(item: Mapping[str, Any]) -> Fields:
    """Returns the fields of an item that are not empty."""
    return [(name, _field_text(name, value)) for name, value in item.items() if value]


def event_line(event: PlanEvent) -> str:
    """Returns the item, the kind and the agent of an event, followed by any blockers."""
    words = f"{event.item} {event.kind} {event.agent}".rstrip()
    return f"{words}: {one_line('; '.join(event.blockers))}" if event.blockers else words


def progress_lines(name: str, progress: PlanProgress) -> list[str]:
    """Returns a line for the plan, and lines for each of its milestones."""
    expected = f", expected {format_time(progress.expected_ms)}" if progress.expected_ms else ""
    share = f"{progress.done} of {progress.total} done, {100 * progress.fraction:.0f} %"
    stopped = [f"stopped: {one_line(progress.stopped)}"] if progress.stopped else []
    return [f"plan {name}: {share}{expected}", *stopped, *milestone_lines(progress.milestones)]


def spending_lines(spending: PlanSpending) -> Iterable[str]:
    """Yields a line for what a plan has spent, and one for its budget."""
    if spending.cost:
        yield f"spent: {format_decimal(spending.cost)} units"
    if budget := spending.budget:
        yield f"budget: {format_decimal(budget.spent)} of {format_decimal(budget.cap)} units"


def milestone_lines(milestones: Iterable[PlanMilestone]) -> Iterable[str]:
    """Yields a line for each milestone, and any reasons why it is at risk or has no estimate."""
    for milestone in milestones:
        parts = (
            f"{milestone.done} of {len(milestone.needs)} done",
            f"by {format_time(milestone.by_ms)}" if milestone.by_ms else "",
            f"expected {format_time(milestone.expected_ms)}" if milestone.expected_ms else "",
            milestone.status,
            "at risk" if milestone.at_risk else "",
        )
        yield f"milestone {milestone.name}: {', '.join(filter(None, parts))}"
        yield from (f"  {reason}" for reason in milestone.reasons)


def _side(kind: str, value: Any, by: str | None) -> str:
    """Formats one side of a conflict between plan edits: a value and its author."""
    is_removed = value is None and kind in ("concurrent-write", "not-repeated")
    text = "removed" if is_removed else _text(value)
    return f"{text} ({by})" if by else text
