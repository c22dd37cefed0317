"""Measures which replicas are near enough to wait for in the mode `auto`.

Redis times each wait itself, so the client's own distance does not count. The next run of
`durability/prepare_wait` stores the results for all processes; see lua/durability/lib/ratings.lua.
"""

from __future__ import annotations

import math
from typing import Final

from coordq.base.clock import monotonic

NEAR_US: Final = 20_000
"""A replica is near once it has confirmed a write within this time."""
FAR_AFTER: Final = 10
"""A replica is far away after this many slow confirmations without a fast one."""
SLOW_EVERY_S: Final = 0.3
"""Slow confirmations count at most this often, so that a brief overload makes no replica far."""


class Distances:
    """One engine's measurements of a shard's replicas, which are named by their addresses."""

    def __init__(self) -> None:
        self.unrated: list[bytes] = []
        """The replicas that Redis has no rating for yet."""
        self.near: list[bytes] = []
        self.far: list[bytes] = []
        self._slow_count = 0
        self._count_at = -math.inf

    def note_unrated(self, unrated: list[bytes]) -> None:
        """Takes the list from a reply of Redis, and forgets the results that Redis has stored."""
        if unrated != self.unrated:
            self._slow_count = 0
        self.unrated = unrated
        self.near = [address for address in self.near if address in unrated]
        self.far = [address for address in self.far if address in unrated]

    def note_fast(self, confirmed: list[bytes]) -> None:
        """Records that these replicas have confirmed a write within NEAR_US."""
        self.near = [address for address in self.unrated if address in self.near + confirmed]

    def note_slow(self) -> None:
        """Records that all replicas have confirmed a write, but no unrated one did so in time."""
        if monotonic() >= self._count_at:
            self._count_at = monotonic() + SLOW_EVERY_S
            self._slow_count += 1
        if self._slow_count >= FAR_AFTER:
            self.far = self.unrated
