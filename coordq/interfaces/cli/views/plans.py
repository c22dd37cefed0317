"""Shows plans: their items, progress, milestones, changes and conflicts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from coordq.base.durations import format_duration
from coordq.interfaces.cli.views.table import Column, Fields, Row
from coordq.interfaces.cli.views.text_format import format_size, format_time, json_text, one_line

if TYPE_CHECKING:
    from coordq.coordination.plans.calls import PlanInfo
    from coordq.coordination.plans.items import PlanItem
    from coordq.coordination.plans.model import PlanChange, PlanConflict
    from coordq.coordination.plans.progress import PlanMilestone, PlanProgress

PLAN_COLUMNS: Final = (Column("Plan"), Column("Updated"), Column("Size", right=True))
ITEM_COLUMNS: Final = (
    Column("Item"),
    Column("Status"),
    Column("Progress", right=True),
    Column("Assignee", truncate=True),
    Column("Priority", drop=2),
    Column("Estimate", right=True, drop=1),
    Column("Labels", truncate=True, drop=3),
    Column("Title", truncate=True),
)
CHANGE_COLUMNS: Final = (
    Column("Time", drop=1),
    Column("By", truncate=True),
    Column("Item"),
    Column("Field"),
    Column("Action"),
    Column("Value", truncate=True),
)
CONFLICT_COLUMNS: Final = (
    Column("Time", drop=1),
    Column("Kind"),
    Column("Item"),
    Column("Field"),
    Column("Kept", truncate=True),
    Column("Lost", truncate=True),
    Column("Other", truncate=True),
)


def _text(value: Any) -> str:
    return "" if value is None else one_line(value if isinstance(value, str) else json_text(value))


def _field_text(field: str, value: Any) -> str:
    if field == "estimate" and isinstance(value, int | float):
        return format_duration(value * 1000)
    return _text(value)


def plan_rows(plans: Iterable[PlanInfo]) -> Iterable[Row]:
    """One row for each plan."""
    return [(one.name, format_time(one.updated_ms), format_size(one.stored_bytes)) for one in plans]


def item_rows(items: Iterable[PlanItem]) -> Iterable[Row]:
    """One row for each item."""
    for item in items:
        yield (
            item.id,
            f"{item.status} (stale)" if item.stale else item.status,
            f"{item.progress:g} %",
            _text(item.assignee),
            _text(item.priority),
            format_duration(item.estimate * 1000) if item.estimate else "",
            ", ".join(sorted(item.labels)),
            _text(item.title),
        )


def item_fields(item: Mapping[str, Any]) -> Fields:
    """The fields of an item that are not empty."""
    return [(name, _field_text(name, value)) for name, value in item.items() if value]


def progress_lines(name: str, progress: PlanProgress) -> list[str]:
    """A line for the plan, and lines for each of its milestones."""
    expected = f", expected {format_time(progress.expected_ms)}" if progress.expected_ms else ""
    share = f"{progress.done} of {progress.total} done, {100 * progress.fraction:.0f} %"
    return [f"plan {name}: {share}{expected}", *milestone_lines(progress.milestones)]


def milestone_lines(milestones: Iterable[PlanMilestone]) -> Iterable[str]:
    """A line for each milestone, followed by its reasons."""
    for one in milestones:
        parts = (
            f"{one.done} of {len(one.needs)} done",
            f"by {format_time(one.by_ms)}" if one.by_ms else "",
            f"expected {format_time(one.expected_ms)}" if one.expected_ms else "",
            one.status,
            "at risk" if one.at_risk else "",
        )
        yield f"milestone {one.name}: {', '.join(filter(None, parts))}"
        yield from (f"  {reason}" for reason in one.reasons)


def change_row(change: PlanChange) -> tuple[str, ...]:
    """The row of one change."""
    values = (change.by, change.item, change.field, change.action)
    return (format_time(change.at_ms), *map(_text, values), _field_text(change.field, change.value))


def conflict_rows(conflicts: Iterable[PlanConflict]) -> Iterable[Row]:
    """One row for each conflict."""
    for one in conflicts:
        nothing = "removed" if one.kind in ("concurrent-write", "not-repeated") else ""
        sides = ((one.kept, one.kept_by), (one.lost, one.lost_by))
        texts = ((nothing if value is None else _text(value), by) for value, by in sides)
        kept, lost = (f"{text} ({by})" if by else text for text, by in texts)
        values = (one.kind, one.item, one.field, kept, lost, one.other)
        yield (format_time(one.at_ms), *map(_text, values))
