"""What a job or a tenant has spent, in total and in groups."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import fsum
from typing import Any, Final, Literal, get_args

from coordq.base.json_fields import JSONFields, read_json
from coordq.errors import InvalidOption

CostField = Literal["tenant", "agent", "task", "model"]
HOUR_MS: Final = 3_600_000
_DIGITS: Final = 12
"""The decimal places of sums. Further ones hold only the rounding errors of floats."""


@dataclass(frozen=True, slots=True)
class CostGroup(JSONFields):
    """A part of a `Bill`. The fields that `by` does not name are None."""

    cost: float
    tokens: float
    tenant: str | None = None
    """The tenant, or "" for work without one."""
    agent: str | None = None
    task: str | None = None
    """The name of a task, or `@<agent>.<function>` for a listener."""
    model: str | None = None
    """The model, or "" if `ctx.spend` has named none."""


@dataclass(frozen=True, slots=True)
class Bill(JSONFields):
    """What a job or a tenant has spent, including failed and rejected work."""

    cost: float
    """The sum in the unit of budgets: tokens, unless you have reported a price."""
    tokens: float
    groups: tuple[CostGroup, ...]
    """The parts, the most expensive first. Empty without `by`.

    Beyond 200 combinations of agent, task and model in a job, or in an hour of a tenant, the rest
    is named "(other)".
    """
    since_ms: int | None = None
    """For a period, the time from which it counts. This is late if older sums were deleted."""


def check_fields(by: Sequence[CostField]) -> tuple[CostField, ...]:
    """Returns the fields by which a bill is grouped. Raises InvalidOption."""
    known = get_args(CostField)
    if not isinstance(by, list | tuple) or not all(name in known for name in by):
        raise InvalidOption(f"by={by!r:.80}: give a list with any of {known}.", option="by")
    return tuple(by)


def read_groups(stored: Mapping[str, str]) -> Iterator[CostGroup]:
    """Parses a HASH bill:<name>."""
    for field, value in stored.items():
        if field != "tenant":
            cost, tokens = map(float, value.split())
            yield CostGroup(cost, tokens, stored["tenant"], *read_json(field))


def add_up(
    parts: Sequence[CostGroup], by: Sequence[CostField], since_ms: int | None = None
) -> Bill:
    """Returns the bill that consists of these parts."""
    members: dict[tuple[str, ...], list[CostGroup]] = defaultdict(list)
    for part in parts if by else ():
        members[tuple(getattr(part, name) for name in by)].append(part)
    groups = [
        replace(CostGroup(*_sums(members[values])), **dict[str, Any](zip(by, values, strict=True)))
        for values in sorted(members)
    ]
    groups.sort(key=lambda group: -group.cost)
    return Bill(*_sums(parts), tuple(groups), since_ms)


def _sums(parts: Sequence[CostGroup]) -> tuple[float, float]:
    cost, tokens = fsum(part.cost for part in parts), fsum(part.tokens for part in parts)
    return round(cost, _DIGITS), round(tokens, _DIGITS)
