"""Script calls that list tenants and change their weights."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from coordq.base.json_fields import JSONFields
from coordq.base.names import check_name
from coordq.base.number_validation import is_number
from coordq.base.untrusted_data import count_or_zero
from coordq.engine.call import Call, chunks, paged
from coordq.engine.codes import TENANT_WEIGHT
from coordq.errors import InvalidInput

DUE_MAX: Final = 100_000


@dataclass(frozen=True, slots=True)
class TenantView(JSONFields):
    """A snapshot of a tenant's weights and counters, summed over all shards."""

    name: str
    weight: float
    """The tenant's share relative to other tenants in the same ready list. 1 unless set."""
    started: int
    """The number of tasks started since the tenant was first seen or last deleted."""
    backlog: int
    """The tenant's ready tasks, plus cancelled tasks not yet removed from the ready lists."""
    queues: Mapping[str, float] = field(default_factory=dict)
    """Per-queue weights that override `weight`, keyed by queue name."""
    scheduled: int = 0
    """The number of the tenant's scheduled tasks.

    On each shard, only the 100,000 tasks with the latest due times are examined.
    """


def check_weight(weight: object) -> float:
    """Returns `weight` if it is allowed. Raises InvalidInput (invalid-limit) if not."""
    if not is_number(weight, TENANT_WEIGHT.MIN, TENANT_WEIGHT.MAX):
        raise InvalidInput(
            f"weight={weight!r}: give a number from {TENANT_WEIGHT.MIN} to {TENANT_WEIGHT.MAX}; "
            "1 is usual.",
            code="invalid-limit",
            field="weight",
        )
    return float(weight)


def _read(reply: Any) -> list[TenantView]:
    tenants = []
    for name, weight, served, backlog, queue_weights, scheduled in chunks(reply[1], 6):
        queues = {queue: float(share) for queue, share in chunks(queue_weights, 2)}
        started = count_or_zero(served)
        tenant = TenantView(name, float(weight), started, int(backlog), queues, int(scheduled))
        tenants.append(tenant)
    return merge_tenants(tenants)


def list_tenants(
    shard: int, *, names: Iterable[str] = (), scheduled: bool = False
) -> Call[list[TenantView]]:
    """Lists a shard's tenants, or only some `names`. Counting `scheduled` tasks takes longer."""
    return paged("tasks/list_tenants", shard, (" ".join(names), DUE_MAX if scheduled else 0), _read)


def set_tenant_weight(
    shard: int, name: str, weight: float | None, *, queue: str = ""
) -> Call[bool]:
    """Sets a tenant's weight on a shard, for one queue or all. It applies to waiting tasks too.

    `weight=None` deletes the weight. Without a `queue`, it also deletes the tenant's count of
    started tasks. Tasks are not deleted. The reply is whether the tenant had such a weight. Raises
    InvalidInput (invalid-name, invalid-limit).
    """
    text = "" if weight is None else repr(check_weight(weight))
    args = (check_name("tenant", name), text, check_name("queue", queue) if queue else "")
    return paged("tasks/set_tenant_weight", shard, args, lambda reply: reply[1] == 1)


def remove_unused_tenants(
    shard: int, action: str, names: Iterable[str], *, unused_ms: int = 0, epoch: int
) -> Call[set[str]]:
    """Checks which of up to 100 tenants are unused. `action` is "find" or "remove"."""
    return Call("tasks/remove_unused_tenants", shard, (epoch, action, unused_ms, *names), set)


def merge_tenants(parts: Iterable[TenantView]) -> list[TenantView]:
    """Merges the partial views from all shards and pages into one per tenant, sorted by name."""
    merged: dict[str, TenantView] = {}
    for part in parts:
        known = merged.setdefault(part.name, replace(part, started=0, backlog=0, scheduled=0))
        merged[part.name] = replace(
            known,
            started=known.started + part.started,
            backlog=known.backlog + part.backlog,
            scheduled=known.scheduled + part.scheduled,
            queues={**part.queues, **known.queues},
        )
    return [merged[name] for name in sorted(merged)]
