"""Tracks a child process's slots and the claims that occupy them.

A claim occupies a slot from the moment it is received until Redis has acknowledged its outcome. A
task consumer's loops never count a slot twice: the claim loop reserves free slots before its call,
and the commit loops request only as many claims as they are about to free. The
exception is a *prefetched* claim, which waits for a slot; see `prefetch.py`.

A handler that is blocked, waiting for room in a full queue or for a reply, does not count against
the slots. Its claim stays in the shared claim table, which has spare rows for this purpose.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.child.reporting.time_accounting import TimeAccounting
from coordq.work.worker.shared_claim_table import ClaimPhase, SharedClaimTable

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim


@dataclass(slots=True, eq=False, repr=False)
class ActiveClaim:
    """A claim that the child holds, with the state of its run."""

    row: int
    """The claim's row in the shared claim table."""
    claim: Claim
    asked_at: float = 0.0
    """When the call that granted the claim was made, in monotonic seconds."""
    is_admitted: bool = False
    """Whether the run counts towards `Slots.admitted`."""
    waiting: bool = True
    """True until the handler starts, and again while a large result is being stored."""
    task: asyncio.Task[Any] | None = None
    started_at: float = 0.0
    """When the handler started, in monotonic seconds, or 0 if it is not running."""
    took_s: float = 0.0
    """How long the handler ran, once it has ended."""
    outcome: TaskOutcome | None = None
    reason: str = ""
    """Why the handler was told to stop, if it was."""
    commit: Callable[[ActiveClaim, TaskOutcome], None] = field(init=False)
    """Sends the outcome to the task's shard. `TaskRunner` sets it on receiving the claim."""
    watcher: asyncio.Task[None] | None = None
    """The asyncio task that enforces the task's total timeout."""
    is_cached: bool = False
    """Whether the task has suspended, and its handler is kept in the run cache."""

    @property
    def ended(self) -> bool:
        """Whether the outcome is known, and about to be committed."""
        return self.outcome is not None


class Slots:
    """Tracks the handler slots of one child process."""

    def __init__(
        self, claim_table: SharedClaimTable, size: int, *, times: TimeAccounting | None = None
    ) -> None:
        self._claim_table = claim_table
        self._times = times or TimeAccounting()
        self._free_rows = list(reversed(range(claim_table.rows)))
        self._reserved = 0
        self._waits: dict[str, list[str]] = {}
        """The blocking waits of each handler, by claim key.

        Each entry is the name of the full queue that the handler waits for, or "" for other waits.
        """
        self.size = size
        self.admitted = 0
        """How many runs were allowed to start, and have no outcome yet."""
        self.held_by_predecessors = 0
        """Slots that are still in use in older children which this one replaces."""
        self.active: dict[str, ActiveClaim] = {}
        """The claims that the child holds, by claim key ("id|fence")."""
        self._room = asyncio.Event()
        self._empty = asyncio.Event()
        self.update_waiters()

    @property
    def in_use(self) -> int:
        """The number of occupied slots. Handlers in a blocking wait are not counted."""
        return len(self.active) - len(self._waits)

    @property
    def free(self) -> int:
        """The number of slots available. Prefetching or resumed handlers can make it negative."""
        unused = self.size - self.in_use - self.held_by_predecessors
        return min(unused, len(self._free_rows)) - self._reserved

    @property
    def can_admit(self) -> bool:
        """Whether another handler may run now, although outcomes may still occupy the slots."""
        return self.admitted - len(self._waits) + self.held_by_predecessors < self.size

    def count_wait(self, claim: CurrentClaim, change: int, queue: str) -> None:
        """Records the start (1) or end (-1) of a blocking wait. See `handler_state.waiting`."""
        if claim.key not in self.active:
            return
        waits = self._waits.setdefault(claim.key, [])
        if change > 0:
            waits.append(queue)
        else:
            waits.remove(queue)
        if not waits:
            del self._waits[claim.key]
        self.update_waiters()

    def waits_of(self, key: str) -> Collection[str]:
        """Returns one string for each wait on which the handler of claim `key` is blocked.

        For a wait for room in a full queue, the string is the queue name. For other waits it is "".
        """
        return self._waits.get(key, ())

    def saturated_names(self) -> Collection[str]:
        """Returns the task names to stop claiming, because too many of their handlers are blocked.

        A blocked handler frees its slot, so blocked handlers could otherwise pile up. A name is
        returned once it has as many blocked handlers as the child has slots.

        There is one exception. If a handler is waiting to enqueue into a full queue, the child must
        keep claiming from that queue to make room. Blocked tasks from that queue are therefore not
        counted.
        """
        if len(self._waits) < self.size:
            return ()
        full_queues = {queue for waits in self._waits.values() for queue in waits}
        claims = (self.active[key].claim for key in self._waits)
        waiting_by_name = Counter(claim.name for claim in claims if claim.queue not in full_queues)
        return {name for name, amount in waiting_by_name.items() if amount >= self.size}

    @property
    def busy(self) -> bool:
        """Whether the child holds a claim, or has a claim call in flight."""
        return bool(self.active) or self._reserved > 0

    def reserve(self, wanted: int) -> int:
        """Reserves up to `wanted` free slots for a claim call; returns how many."""
        amount = max(0, min(wanted, self.free))
        self.overbook(amount)
        return amount

    def overbook(self, amount: int) -> None:
        """Reserves slots for a claim call even if they are not free."""
        self._reserved += amount
        self.update_waiters()

    def release(self, amount: int) -> None:
        """Releases the slots that were reserved for a claim call."""
        self._reserved -= amount
        self.update_waiters()

    def add(
        self, claim: Claim, asked_at: float = 0.0, phase: ClaimPhase = ClaimPhase.WAITING
    ) -> ActiveClaim:
        """Puts a claim into a free slot. Call `update_waiters` after a series of changes."""
        row = self._free_rows.pop()
        # Record the claim in the table shared with the parent. The parent then knows the claim,
        # even if this child is blocked or dies.
        self._claim_table.write(row, claim.key.encode(), phase=phase)
        active = ActiveClaim(row, claim, asked_at)
        self.active[claim.key] = active
        return active

    def set_phase(self, active: ActiveClaim, phase: ClaimPhase, *, deadline_ns: int = 0) -> None:
        """Writes the phase of a claim into the claim table."""
        claim_key = active.claim.key.encode()
        self._claim_table.write(active.row, claim_key, phase=phase, deadline_ns=deadline_ns)

    def remove(self, active: ActiveClaim) -> None:
        """Frees the slot of a claim. Call `update_waiters` after a series of changes."""
        self._claim_table.clear(active.row)
        del self.active[active.claim.key]
        self._waits.pop(active.claim.key, None)
        self._free_rows.append(active.row)

    def update_waiters(self) -> None:
        """Wakes callers of `wait_for_room` and `wait_until_empty` if their condition now holds."""
        self._times.set_held(min(self.size, len(self.active)))
        _update_event(self._room, is_set=self.free > 0)
        _update_event(self._empty, is_set=not self.busy)

    async def wait_for_room(self) -> None:
        """Waits until a slot is free."""
        while self.free <= 0:
            await self._room.wait()

    async def wait_until_empty(self) -> None:
        """Waits until no claim is held."""
        while self.busy:
            await self._empty.wait()


def _update_event(event: asyncio.Event, *, is_set: bool) -> None:
    if is_set:
        event.set()
    else:
        event.clear()
