"""Measures how long slots are occupied, how long handlers run, and how long tasks wait.

The totals include handlers that are still running, so a long task counts before it ends. Histogram
buckets double in size: bucket n counts durations from 2**(n-1) up to 2**n microseconds.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from coordq.base import clock
from coordq.work.worker.shared_claim_table import BUCKETS, CounterField, Histogram, SharedClaimTable

RUNS_MAX: Final = 1000
"""If at least this many run durations are pending, only a sample is added to the histogram."""


class TimeAccounting:
    """Collects one child's timings, and passes them to the parent through shared memory.

    To keep the cost per task low, a run's duration is only appended to a list, and summed in
    `write`.
    """

    def __init__(self) -> None:
        self._held = 0
        self._held_at = 0.0
        self._held_s = 0.0
        """The seconds for which slots were held, summed over all slots, until `_held_at`."""
        self._worked_s = 0.0
        self._wait_counts = [0] * BUCKETS
        self._run_counts = [0] * BUCKETS
        self._took: list[float] = []
        self.add_run = self._took.append
        """Records the duration of a finished run, in seconds."""

    def set_held(self, amount: int) -> None:
        """Records the number of slots that are now occupied."""
        if amount == self._held:
            return
        now = clock.monotonic()
        self._held_s += self._held * (now - self._held_at)
        self._held = amount
        self._held_at = now

    def add_waits(self, amount: int, waited_ms: int) -> None:
        """Records that `amount` tasks had been ready for `waited_ms` when they were claimed."""
        bucket = min(BUCKETS - 1, (waited_ms * 1000).bit_length())
        self._wait_counts[bucket] += amount

    def write(self, claim_table: SharedClaimTable, started_at: Iterable[float] = ()) -> None:
        """Writes the sums and histograms into the claim table.

        Args:
            started_at: When each of the running handlers started, in monotonic seconds.
        """
        # Add the newly recorded run durations to the total and to the histogram. With `RUNS_MAX` or
        # more durations, the histogram gets only a weighted sample.
        took = self._took
        self._worked_s += sum(took)
        weight = len(took) // RUNS_MAX + 1
        for took_s in took[::weight]:
            bucket = int(took_s * 1e6).bit_length()
            self._run_counts[bucket] += weight
        took.clear()
        now = clock.monotonic()
        held_s = self._held_s + self._held * (now - self._held_at)
        worked_s = self._worked_s + sum(now - start for start in started_at)
        claim_table.put(CounterField.HELD_MS, int(held_s * 1000))
        claim_table.put(CounterField.WORKED_MS, int(worked_s * 1000))
        claim_table.put_histogram(Histogram.WAITS, self._wait_counts)
        claim_table.put_histogram(Histogram.RUNS, self._run_counts)


def trimmed(counts: list[int]) -> list[int]:
    """Returns a histogram without the empty buckets at its end."""
    last = max((bucket for bucket, amount in enumerate(counts) if amount), default=-1)
    return counts[: last + 1]
