"""Calls for tasks that wait for code which fits their journal. See lua/tasks/lib/hold.lua."""

from __future__ import annotations

from collections.abc import Sequence

from coordq.base.ids import shard_of
from coordq.engine.call import Call


def offer_held(
    shard: int, worker: str, release: str, started_ms: int, ids: Sequence[str]
) -> Call[int]:
    """Lets a worker claim up to 100 held tasks. The reply is how many offers it has.

    The tasks that it has held itself with `release`, since `started_ms`, are left out.
    """
    return Call("tasks/offer_held", shard, (worker, release, started_ms, *ids), int)


def end_hold(claim_key: str) -> Call[bool]:
    """Notes that the code fits a held task. The reply is False when the claim is lost."""
    return Call("tasks/end_hold", shard_of(claim_key), (claim_key,), bool)
