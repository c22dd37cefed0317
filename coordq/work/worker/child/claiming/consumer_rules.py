"""The decisions of a `TaskConsumer`, as pure functions without a clock or a connection.

An *exchange* is one call to Redis that commits a *batch* of outcomes and claims new tasks.
To *refill* is to claim one task for each slot that the batch frees.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordq.engine.call import PAGE_BYTES, chunks
from coordq.work.tasks.calls.finish import OUTCOMES_MAX, TaskOutcome
from coordq.work.worker.child.claiming.slots import ActiveClaim

SPLIT_MIN: Final = 8
"""Batches with more outcomes than this may be split between a child's two commit loops."""
DUE_MARGIN_S: Final = 0.001
"""Extra delay that keeps a task's timer from firing early, as Redis rounds to milliseconds."""

# The relative cost for Redis of committing one outcome. The costs in one call add up to at most
# `OUTCOMES_MAX`.
PLAIN_COST: Final = 1
MEDIUM_COST: Final = 3
HIGH_COST: Final = 6
WAIT_BYTES_PER_COST: Final = 512
"""Each 512 bytes of a suspended task's wait conditions add 1 to its `redis_cost`."""

EndedRun = tuple[ActiveClaim, TaskOutcome]
"""A claim whose handler has ended, paired with its uncommitted outcome."""


def redis_cost(ended: EndedRun) -> int:
    """Estimates how much work it takes Redis to commit an outcome, relative to `PLAIN_COST`."""
    active, outcome = ended
    spec = active.claim.spec
    if outcome.kind == "suspend":
        return min(OUTCOMES_MAX, HIGH_COST + len(outcome.body) // WAIT_BYTES_PER_COST)
    if spec.limits or active.claim.holds_permits or outcome.kind == "continue":
        return HIGH_COST
    if outcome.kind != "succeeded" or spec.flow or spec.parent or spec.unique:
        return MEDIUM_COST
    return PLAIN_COST


def next_batch(waiting: Sequence[EndedRun], *, claims_held: int) -> list[EndedRun]:
    """Returns the oldest waiting outcomes that fit into one commit.

    A commit is limited by the number of outcomes, their size and their `redis_cost`. Under load it
    is also limited to half of the child's claims. The two commit loops then take turns: while Redis
    processes one half, the child runs tasks in the other half of its slots.
    """
    half = (claims_held + 1) // 2
    max_count = min(OUTCOMES_MAX, max(SPLIT_MIN, half))
    highest_cost = max(map(redis_cost, waiting[:max_count]), default=PLAIN_COST)
    max_count = min(max_count, OUTCOMES_MAX // highest_cost)
    return next(chunks(waiting, max_count, _size_in_bytes), [])


def _size_in_bytes(ended: EndedRun) -> int:
    active, outcome = ended
    return active.claim.size + len(outcome.body)


def fills_call(batch: Sequence[EndedRun]) -> bool:
    """Returns whether the last result in a batch is large enough to fill a Redis call.

    If so, the call that commits the batch should not also claim new tasks.
    """
    if not batch:
        return False
    _, last_outcome = batch[-1]
    return len(last_outcome.body) >= PAGE_BYTES


def expects_no_tasks(batch: Sequence[EndedRun], *, is_blocked: bool, free_slots: int) -> bool:
    """Returns whether a commit should skip claiming, because probably no task is ready.

    All of these must hold:

    - The claim loop has found nothing, and is waiting for a wake-up (`is_blocked`).
    - A slot is free. While no slot is free, a delayed task can become due without waking that loop.
    - `batch` is a single plain success. Other outcomes may make a task ready.
    """
    if not is_blocked or free_slots <= 0:
        return False
    return len(batch) == 1 and redis_cost(batch[0]) == PLAIN_COST


def claim_amount(*, refill: int, reserved: int, free_slots: int) -> int:
    """Returns how many tasks one commit-and-claim call may request.

    Args:
        refill: The slots that the committed outcomes free, and that this shard may use again.
        reserved: The slots that were already free, and are reserved for this call.
        free_slots: Negative if more slots are in use than the child may use now.
    """
    overbooked = max(0, -free_slots)
    return max(0, refill + reserved - overbooked)


def amount_with_prefetch(batch: Sequence[EndedRun], *, room: int) -> int:
    """Returns how many tasks a commit may claim if it prefetches. See `Prefetch.room`."""
    growth = min(room, len(batch))  # A commit claims at most twice as many tasks as it finishes.
    amount = min(len(batch) + growth, OUTCOMES_MAX)
    return amount if amount > 0 and max(map(redis_cost, batch)) == PLAIN_COST else 0


def is_lease_fresh(*, unconfirmed_s: float, lease_ms: int) -> bool:
    """Returns whether Redis has answered a heartbeat within half a lease."""
    lease_s = lease_ms / 1000
    return unconfirmed_s <= lease_s / 2


def new_timer_time(*, now: float, due_in_ms: int, timer_at: float | None) -> float | None:
    """Returns when to claim a delayed task, or None if the running timer fires early enough.

    Args:
        now: The event loop's time, in seconds. The result uses the same clock.
        due_in_ms: The time until the shard's next delayed task is due.
        timer_at: When the running timer fires, or None without one.
    """
    due_at = now + due_in_ms / 1000 + DUE_MARGIN_S
    if timer_at is not None and timer_at <= due_at:
        return None
    return due_at
