"""Derives time-outs from measured round trips, as TCP does (RFC 6298)."""

from __future__ import annotations

from typing import Final, NamedTuple

_TIMEOUT_MIN_S: Final = 0.02


class RoundTripEstimate(NamedTuple):
    """The smoothed round trip to one server, in seconds; zero before the first measurement."""

    mean_s: float = 0.0
    deviation_s: float = 0.0

    def updated(self, measured_s: float) -> RoundTripEstimate:
        """Returns the estimate after one more measurement."""
        if not self.mean_s:
            return RoundTripEstimate(measured_s, measured_s / 2)
        error_s = measured_s - self.mean_s
        return RoundTripEstimate(
            self.mean_s + error_s / 8, self.deviation_s + (abs(error_s) - self.deviation_s) / 4
        )

    @property
    def timeout_s(self) -> float:
        """The time after which a reply is overdue."""
        return self.mean_s + max(_TIMEOUT_MIN_S, 4 * self.deviation_s)
