"""Tenants: on whose behalf tasks run, and how large each tenant's share is."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from coordq.base.json_fields import JSONFields
from coordq.base.names import check_name
from coordq.base.number_validation import is_number
from coordq.base.untrusted_data import count_or_zero
from coordq.engine.call import Call
from coordq.errors import InvalidInput

WEIGHT_MIN: Final = 0.001
WEIGHT_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class TenantView(JSONFields):
    """A tenant at the moment when it was read; summed over shards."""

    name: str
    weight: float
    """Its share, relative to the other tenants in the same ready list; 1 unless set."""
    started: int
    """How many of its tasks were started since it was first seen, or deleted."""
    backlog: int
    """Its ready tasks, and cancelled ones that no claim has removed from the ready lists yet."""
    queues: Mapping[str, float] = field(default_factory=dict)
    """Weights that differ in single queues."""


@dataclass(frozen=True, slots=True)
class TenantPage:
    """A page of a shard's tenants."""

    tenants: tuple[TenantView, ...]
    cursor: str
    """Where the next page begins; "0": there is none."""

    @property
    def is_partial(self) -> bool:
        """Whether the next page has further queues of the same tenants, which must be added."""
        return " " in self.cursor


def check_weight(weight: object) -> float:
    """Return `weight` if it is allowed. Raises InvalidInput (invalid-limit) if not."""
    if not is_number(weight, WEIGHT_MIN, WEIGHT_MAX):
        raise InvalidInput(
            f"weight={weight!r}: give a number from {WEIGHT_MIN} to {WEIGHT_MAX}; 1 is usual.",
            code="invalid-limit",
            field="weight",
        )
    return float(weight)


def _read(reply: Any) -> TenantPage:
    cursor, *values = reply
    rows = zip(*(values[at::5] for at in range(5)), strict=True)
    found = (
        TenantView(
            name.decode(errors="replace"),
            float(weight),
            count_or_zero(served),
            int(backlog),
            {
                queue.decode(): float(weight_there)
                for queue, weight_there in zip(queue_weights[::2], queue_weights[1::2], strict=True)
            },
        )
        for name, weight, served, backlog, queue_weights in rows
    )
    return TenantPage(tuple(found), cursor.decode())


def list_tenants(shard: int, cursor: str = "0", *, name: str = "") -> Call[TenantPage]:
    """List some tenants of a shard, or only `name`, with their backlogs in some queues."""
    return Call("tasks/list_tenants", shard, (cursor, name), _read)


def set_tenant_weight(shard: int, name: str, weight: float, *, queue: str = "") -> Call[bool]:
    """Set a tenant's weight on a shard, in one queue or in all. It takes effect at once.

    The reply is whether it had a weight there. Raises InvalidInput (invalid-name, invalid-limit).
    """
    args = (check_name("tenant", name), repr(check_weight(weight)), _check_queue(queue))
    return Call("tasks/set_tenant_weight", shard, args, bool)


def delete_tenant(shard: int, name: str, *, queue: str = "") -> Call[bool]:
    """Delete a tenant's weight and count on a shard. Its tasks stay.

    queue: delete only the weight in this queue. The reply is whether there was anything to delete.
    """
    return Call(
        "tasks/set_tenant_weight",
        shard,
        (check_name("tenant", name), "", _check_queue(queue)),
        bool,
    )


def _check_queue(queue: str) -> str:
    return check_name("queue", queue) if queue else ""


def merge_tenants(parts: Iterable[TenantView]) -> list[TenantView]:
    """Combine what the shards know of each tenant, sorted by name."""
    merged: dict[str, TenantView] = {}
    for part in parts:
        known = merged.get(part.name)
        merged[part.name] = part if known is None else add_parts(known, part)
    return [merged[name] for name in sorted(merged)]


def add_parts(known: TenantView, part: TenantView) -> TenantView:
    """Add what another shard, or a further page, knows of a tenant."""
    started, backlog = known.started + part.started, known.backlog + part.backlog
    return replace(known, started=started, backlog=backlog, queues={**part.queues, **known.queues})
