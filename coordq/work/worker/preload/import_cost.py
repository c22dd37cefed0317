"""Logs a one-time hint to use `--preload` if a worker keeps re-importing its application."""

from __future__ import annotations

import logging
from typing import Final

from coordq.base import clock
from coordq.base.durations import format_duration

SHARE: Final = 0.1
"""The fraction of elapsed time that imports must take for `--preload` to be suggested."""
IMPORTS_MIN: Final = 2
TOTAL_MIN_S: Final = 2.0

_log: Final = logging.getLogger("coordq.worker")


class ImportCost:
    """Sums the time that a worker's processes spend importing the application.

    The first `expected` imports are part of a normal startup, and are not counted.
    """

    def __init__(self, *, expected: int) -> None:
        self._expected = expected
        self._has_warned = False
        self._since = clock.monotonic()
        self._imports = 0
        self._total_s = 0.0

    def add(self, seconds: float) -> None:
        """Counts an import that has just ended."""
        self._expected -= 1
        if self._expected >= 0 or self._has_warned:
            return
        now = clock.monotonic()
        self._imports += 1
        self._total_s += seconds
        # If imports have taken only a small share of the time so far, restart the measurement.
        # Otherwise a long quiet period would hide a later busy one.
        if self._total_s < SHARE * (now - self._since):
            self._since = now - seconds
            self._imports = 1
            self._total_s = seconds
        if self._imports >= IMPORTS_MIN and self._total_s >= TOTAL_MIN_S:
            self._has_warned = True
            _log.warning(
                "%d new processes have spent %s importing the application. "
                "With --preload it is imported only once",
                self._imports,
                format_duration(self._total_s * 1000),
            )
