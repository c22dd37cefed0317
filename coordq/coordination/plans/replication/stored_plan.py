"""A plan as Redis stores it, and the replica that is made from it."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import TYPE_CHECKING

from coordq.base import clock
from coordq.base.names import check_name
from coordq.coordination.plans import calls
from coordq.coordination.plans.calls import PlanCursor

if TYPE_CHECKING:
    from coordq.coordination.plans.crdt.replica import Replica


@dataclass(frozen=True, slots=True)
class StoredPlan:
    """One generation of a plan, as far as the cursor."""

    cursor: PlanCursor
    snapshot: bytes | None
    deltas: list[bytes]


def first_cursor(name: str, shards: int) -> PlanCursor:
    """Returns the cursor of a replica that knows nothing. Raises InvalidInput (invalid-name)."""
    return PlanCursor(name, calls.shard_of_plan(check_name("plan", name), shards))


def new_replica(me: str, snapshot: bytes | None = None, window_ms: int = 0) -> Replica:
    """Returns a replica with an identity of its own. Needs the extra `plans`."""
    from coordq.coordination.plans.crdt.replica import Replica

    return Replica(
        me=me,
        peer=secrets.randbits(63),
        now_ms=clock.redis_now_ms,
        snapshot=snapshot,
        window_ms=window_ms or None,
    )
