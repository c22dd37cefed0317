"""`Drain`, through which a worker tells its handlers that it is shutting down."""

from __future__ import annotations

import asyncio
import math
from typing import Final

from coordq.base import clock

HAND_OVER_AFTER: Final = 1 / 3
"""The share of the drain timeout during which runs may still start steps.

A short run thus ends without a replay, and the last steps of a long run get the rest of the time.
"""


class Drain(asyncio.Event):
    """An event that is set when the worker begins to drain."""

    def __init__(self) -> None:
        super().__init__()
        self.hand_over_at = math.inf
        """When runs stop starting steps, by `clock.monotonic`, which local processes share."""
        self.ends_at = math.inf
        """When the runs that are left are interrupted."""
        self.timeout_s = 0.0
        self.has_deadline = asyncio.Event()
        """Set when `hand_over_at` is. A worker that is only scaled in lets all its runs finish."""

    def set_deadline(self, timeout_s: float) -> None:
        """Starts the drain timeout. A second call changes nothing."""
        if not self.has_deadline.is_set():
            self.timeout_s = timeout_s
            self.ends_at = clock.monotonic() + timeout_s
            self.hand_over_at = clock.monotonic() + HAND_OVER_AFTER * timeout_s
            self.has_deadline.set()
