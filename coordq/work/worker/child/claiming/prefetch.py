"""Lets a child hold more claims than it has slots while it works through short tasks.

A call to Redis costs as much as several short tasks, so larger batches drain a backlog faster. The
extra claims wait here for a slot. Redis grants them only for plain tasks, which hold no permit and
cannot become dead letters because of one crash; see lua/tasks/finish.lua.

A task must not wait long in one child while others could run it. So the child publishes since when
its oldest claim has been waiting, and the parent *revokes* overdue claims; see
`worker/prefetch_watch.py`. The child cannot do that itself, since a handler may block its loop.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from coordq.base import clock
from coordq.work.worker.child.claiming.slots import ActiveClaim, Slots
from coordq.work.worker.ipc import ChildEvent
from coordq.work.worker.shared_claim_table import WATCH_S, CounterField, SharedClaimTable

SLOTS_MIN: Final = 8
"""A child with fewer slots never prefetches, and so keeps the exact order of its queues."""
CLAIMS_PER_SLOT: Final = 4
CLAIMS_MAX: Final = 128
"""A child prefetches up to this many claims in all. A crash can repeat that many tasks."""
SHORT_S: Final = 0.01
"""A child prefetches only if it has held none of its claims for longer than this."""
BACKLOG_CALLS: Final = 16
"""How many calls in a row must get all the tasks that they ask for, to indicate a backlog."""


class Prefetch:
    """The claims of one child that wait for a slot, and its calls that ask for such claims."""

    def __init__(
        self, slots: Slots, claim_table: SharedClaimTable, tell_parent: Callable[[ChildEvent], None]
    ) -> None:
        self._slots = slots
        self._claim_table = claim_table
        self._tell_parent = tell_parent
        self._told_at = -math.inf
        self._answered_at = -math.inf
        """When the last call that prefetched was answered."""
        self._full_replies = 0
        self._calls: list[float] = []
        """When each unanswered call that prefetches was made."""
        self.waiting: deque[ActiveClaim] = deque()
        """The claims without a slot, oldest first."""

    def must_wait(self, asked_at: float) -> bool:
        """Returns whether a new claim has to wait in line, as prefetched ones may have its slot."""
        return bool(self._calls or self.waiting) or asked_at < self._answered_at

    def note_reply(self, *, is_full: bool) -> None:
        """Records whether a call got all the tasks that it asked for."""
        self._full_replies = self._full_replies + 1 if is_full else 0

    @property
    def is_in_backlog(self) -> bool:
        """Whether the child is in a backlog of short tasks. It must hold at least one claim."""
        slots = self._slots
        if self._full_replies < BACKLOG_CALLS or slots.size < SLOTS_MIN:
            return False
        oldest = next(iter(slots.active.values()))
        return not slots.held_by_predecessors and clock.monotonic() - oldest.asked_at < SHORT_S

    @property
    def room(self) -> int:
        """How many claims the child may add to those that it holds or has asked for."""
        slots = self._slots
        return slots.free + min(CLAIMS_PER_SLOT * slots.size, CLAIMS_MAX) - slots.size

    @contextmanager
    def call(self, asked_at: float, *, growth: int) -> Iterator[None]:
        """Encloses a call that prefetches, and the handling of its claims.

        Args:
            growth: How many more tasks the call asks for than it finishes.
        """
        self._calls.append(asked_at)
        self._slots.overbook(growth)
        self.publish()
        try:
            yield
        finally:
            self._calls.remove(asked_at)
            self._answered_at = clock.monotonic()
            self._slots.release(growth)
            self.publish()

    def publish(self) -> None:
        """Tells the parent since when the oldest claim or call has been waiting."""
        now = clock.monotonic()
        # The claims of a call that was revoked are given up as soon as they arrive.
        revoked_at = self._claim_table.get(CounterField.REVOKED_AT) / 1e9
        times = [asked_at for asked_at in self._calls if asked_at > revoked_at]
        if self.waiting:
            times.append(self.waiting[0].asked_at)
        self._claim_table.put(CounterField.PREFETCHED_AT, int(min(times, default=0) * 1e9))
        if times and now - self._told_at > WATCH_S / 2:
            self._told_at = now
            self._tell_parent({"event": "prefetching"})

    def is_revoked(self, active: ActiveClaim) -> bool:
        """Returns whether the parent may have returned a claim to its queue.

        Call this after writing the claim's phase. Either the parent then sees that phase and leaves
        the claim alone, or this method sees the parent's decision.
        """
        return active.asked_at * 1e9 < self._claim_table.get(CounterField.REVOKED_AT)
