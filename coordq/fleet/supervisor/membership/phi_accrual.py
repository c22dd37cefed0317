"""Phi accrual failure detection: judges the silence of a worker by its own heartbeat statistics.

After N. Hayashibara, X. Défago, R. Yared and T. Katayama, "The phi accrual failure detector" (SRDS
2004). Suspicion is a number that grows with the silence: phi = -log10(P), where P is the
probability that the next heartbeat comes even later than now. So suspecting a worker at phi = 8
gives one false alarm in 10^8 heartbeats. Intervals are taken as normally distributed, with the mean
and deviation of the worker's recent intervals: a regular worker is suspected early, an irregular
one late.

coordq adds two things. First, the timeouts have lower and upper bounds, so that detection times are
guaranteed for every worker. The deviation also has a lower bound, a quarter of an interval. Second,
a worker that repeatedly recovers from suspicion is *flapping*. Such a worker is reported only once,
and gets the longest timeouts until it is stable again.

This module reads no clock. The caller passes durations measured on the Redis clock.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

SUSPECT_BEATS: Final = (2.0, 3.5)
"""The minimum and maximum silence before a worker is suspected, in heartbeat intervals."""
DEAD_BEATS: Final = (3.0, 4.5)
"""The minimum and maximum silence before a worker is declared dead, in heartbeat intervals."""
DEVIATION_BEATS: Final = 0.25
"""The minimum standard deviation that is assumed for the time between a worker's heartbeats.

The value is a fraction of the configured heartbeat interval.
"""
PHI_MAX: Final = 99.0
WINDOW: Final = 64
"""The number of recent heartbeat intervals that the statistics cover."""
EXTRA_BEATS: Final = 0.5
"""The shortest gap between heartbeats that counts in the statistics, in heartbeat intervals.

A heartbeat that arrives sooner is treated as an extra, unscheduled heartbeat.
"""
DEFAULT_BEAT_MS: Final = 2000

_SUSPECT_DEVIATIONS: Final = 5.6120
"""A worker is suspected when its heartbeat is this many standard deviations later than average.

This corresponds to phi = 8 in the phi accrual failure detector. SUSPECT_BEATS bounds the timeout.
"""
_DEAD_DEVIATIONS: Final = 7.0345
"""A worker counts as dead when its heartbeat is this many standard deviations later than average.

This corresponds to phi = 12 in the phi accrual failure detector. DEAD_BEATS bounds the timeout.
"""

FLAPPING: Final = 3.0
"""A worker counts as flapping after this many recent false alarms.

In a false alarm, the worker is suspected of having failed, but then turns out to be alive.
"""
CALM: Final = 0.5
"""A worker stops counting as flapping when its `FlapDamper.penalty` decays below this."""
HALF_LIFE_MS: Final = 60_000
"""The half-life of `FlapDamper.penalty`, the count of a worker's recent recoveries."""


class HeartbeatStats:
    """A worker's recent heartbeat intervals, and the failure timeouts derived from them."""

    __slots__ = ("_intervals", "_sum", "_sum_of_squares", "beat_ms", "dead_ms", "suspect_ms")

    def __init__(self, beat_ms: float) -> None:
        self.beat_ms = beat_ms
        """The worker's configured heartbeat interval."""
        self.suspect_ms = 0.0
        """How long the worker may be silent before it is suspected."""
        self.dead_ms = 0.0
        """How long the worker may be silent before it is declared dead."""
        self._intervals: deque[float] = deque(maxlen=WINDOW)
        self._sum = self._sum_of_squares = 0.0
        self._update_limits()

    def record(self, interval_ms: float) -> None:
        """Adds the interval of a new heartbeat."""
        if interval_ms < self.beat_ms * EXTRA_BEATS:
            return
        if len(self._intervals) == WINDOW:
            oldest = self._intervals[0]
            self._sum -= oldest
            self._sum_of_squares -= oldest * oldest
        self._intervals.append(interval_ms)
        self._sum += interval_ms
        self._sum_of_squares += interval_ms * interval_ms
        self._update_limits()

    @property
    def mean_ms(self) -> float:
        """The mean heartbeat interval, or the configured interval if there are no samples yet."""
        return self._sum / len(self._intervals) if self._intervals else self.beat_ms

    @property
    def deviation_ms(self) -> float:
        """The standard deviation of the intervals, but at least a quarter of `beat_ms`."""
        least_ms = self.beat_ms * DEVIATION_BEATS
        amount = len(self._intervals)
        if amount < 2:  # noqa: PLR2004 - one interval has no deviation
            return least_ms
        variance = self._sum_of_squares / amount - self.mean_ms**2
        return max(least_ms, math.sqrt(max(0.0, variance)))

    def phi(self, silence_ms: float) -> float:
        """Returns the suspicion level phi for a silence of this length, capped at 99."""
        lateness = (silence_ms - self.mean_ms) / (self.deviation_ms * math.sqrt(2))
        chance_of_later = math.erfc(lateness) / 2
        if chance_of_later <= 0:
            return PHI_MAX
        return min(PHI_MAX, max(0.0, -math.log10(chance_of_later)))

    def _update_limits(self) -> None:
        mean = self.mean_ms
        deviation = self.deviation_ms
        self.suspect_ms = _clamp(
            SUSPECT_BEATS, self.beat_ms, mean + _SUSPECT_DEVIATIONS * deviation
        )
        self.dead_ms = _clamp(DEAD_BEATS, self.beat_ms, mean + _DEAD_DEVIATIONS * deviation)

    @property
    def suspect_latest_ms(self) -> float:
        """The upper bound on the silence before the worker is suspected."""
        return self.beat_ms * SUSPECT_BEATS[1]

    @property
    def dead_latest_ms(self) -> float:
        """The upper bound on the silence before the worker is declared dead."""
        return self.beat_ms * DEAD_BEATS[1]


def _clamp(beats: tuple[float, float], beat_ms: float, silence_ms: float) -> float:
    """Clamps `silence_ms` to `beats`, a (minimum, maximum) number of heartbeat intervals."""
    min_beats, max_beats = beats
    return min(max(silence_ms, min_beats * beat_ms), max_beats * beat_ms)


class FlapDamper:
    """Detects a flapping worker, which is repeatedly suspected and then turns out to be alive.

    Each recovery adds 1 to a penalty, which decays over time.
    """

    __slots__ = ("_at_ms", "_penalty", "flapping")

    def __init__(self, penalty: float = 0.0, at_ms: int = 0, *, flapping: bool = False) -> None:
        self._penalty = penalty
        self._at_ms = at_ms
        self.flapping = flapping
        """Whether the worker has recently recovered from suspicion too often."""

    def penalty(self, now_ms: int) -> float:
        """Returns how often the worker has recovered from suspicion, decayed by HALF_LIFE_MS."""
        half_lives = max(0, now_ms - self._at_ms) / HALF_LIFE_MS
        return float(self._penalty * 0.5**half_lives)

    def recover(self, now_ms: int) -> bool:
        """Records that a suspected worker is alive. Returns True if it has just begun flapping."""
        self._penalty = self.penalty(now_ms) + 1
        self._at_ms = now_ms
        # Each recovery adds 1 to the penalty, which then starts to decay. So even three quick
        # recoveries add up to slightly less than FLAPPING (3). Lower the threshold by 0.5 to catch
        # them.
        began = not self.flapping and self._penalty > FLAPPING - 0.5
        self.flapping = self.flapping or began
        return began

    def calm(self, now_ms: int) -> bool:
        """Clears `flapping` once the worker has been stable long enough. Returns True if it did."""
        if not self.flapping or self.penalty(now_ms) >= CALM:
            return False
        self.flapping = False
        return True
