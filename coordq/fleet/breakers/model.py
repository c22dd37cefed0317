"""The thresholds of a circuit breaker: when it opens, and how it closes again."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, fields
from typing import Any, Final

from coordq.base.durations import as_seconds, format_duration
from coordq.base.json_fields import JSONFields
from coordq.base.names import check_name
from coordq.base.number_validation import is_number, is_whole
from coordq.base.wording import did_you_mean
from coordq.errors import InvalidInput

_BOUNDS: Final[dict[str, tuple[float, float]]] = {
    "failures": (1, 1_000_000),
    "failure_rate": (0, 1),
    "min_calls": (1, 1_000_000),
    "window": (1, 3600),
    "recovery": (0.1, 86_400),
    "probes": (1, 100),
}
_DURATIONS: Final = ("window", "recovery")
_WHOLE: Final = ("failures", "min_calls", "probes")


@dataclass(frozen=True, slots=True)
class Thresholds(JSONFields):
    """A breaker opens when `failures` and `failure_rate` are both reached."""

    failures: int = 5
    """The number of failed calls in the window that is needed to open the breaker."""
    failure_rate: float = 0.5
    """The fraction of calls in the window that must fail before the breaker opens.

    With 0, the number of `failures` is enough, whatever the rate.
    """
    min_calls: int = 5
    """The minimum number of calls in the window before the breaker can open."""
    window: float = 60.0
    """The length of the sliding window in seconds.

    It advances by a tenth of its length at a time.
    """
    recovery: float = 30.0
    """How many seconds the breaker stays open before it allows trial calls."""
    probes: int = 3
    """The number of trial calls of a half-open breaker. All must succeed for it to close."""

    def __post_init__(self) -> None:
        for name, (minimum, maximum) in _BOUNDS.items():
            value: object = getattr(self, name)
            is_valid = is_whole if name in _WHOLE else is_number
            if not is_valid(value, minimum, maximum):
                whole = "a whole number" if name in _WHOLE else "a number"
                raise invalid_breaker(
                    name, f"{name}={value!r}: give {whole} from {minimum:g} to {maximum:,g}."
                )

    def to_text(self, only: Collection[str] | None = None) -> str:
        """Returns the string that Redis stores. See lua/breakers/lib/breaker.lua.

        If `only` is given, all other thresholds are written as "-". That tells the `breakers/set`
        script to keep their current values.
        """
        numbers = {
            "failures": self.failures,
            "failure_rate": self.failure_rate,
            "min_calls": self.min_calls,
            "window": round(self.window * 1000),
            "recovery": round(self.recovery * 1000),
            "probes": self.probes,
        }
        return " ".join(
            f"{number:.15g}" if only is None or name in only else "-"
            for name, number in numbers.items()
        )

    def describe(self) -> str:
        """Returns the thresholds as text for display.

        For example: `5 failures and 50% of 5 calls in 1m; 30s open, 3 probes`.
        """
        share = f" and {self.failure_rate:.0%} of" if self.failure_rate else " of at least"
        window, recovery = (
            format_duration(seconds * 1000) for seconds in (self.window, self.recovery)
        )
        return (
            f"{self.failures} failures{share} {self.min_calls} calls in {window}; "
            f"{recovery} open, {self.probes} probes"
        )


def make_thresholds(**options: Any) -> Thresholds:
    """Validates the options and builds thresholds. Raises InvalidInput (invalid-breaker)."""
    known = [declared.name for declared in fields(Thresholds)]
    for field in options:
        if field not in known:
            raise invalid_breaker(
                field,
                f"A breaker has no threshold {field!r}; there are: {', '.join(known)}"
                f"{did_you_mean(field, known)}",
            )
    durations = {name: as_seconds(options[name]) for name in _DURATIONS if name in options}
    return Thresholds(**options | durations)


def read_thresholds(text: str) -> Thresholds:
    """Parses stored thresholds. Returns the defaults if the string is malformed."""
    try:
        failures, rate, min_calls, window, recovery, probes = map(float, text.split())
        return Thresholds(
            failures=int(failures),
            failure_rate=rate,
            min_calls=int(min_calls),
            window=window / 1000,
            recovery=recovery / 1000,
            probes=int(probes),
        )
    except ValueError, OverflowError:
        return Thresholds()


def check_subject(subject: object) -> str:
    """Returns `subject` if it is a valid breaker name, such as `agent:critic`."""
    return check_name("subject", subject)


def invalid_breaker(field: str, message: str) -> InvalidInput:
    """Returns the error for an invalid breaker threshold or `breakers.guard` argument."""
    return InvalidInput(message, code="invalid-breaker", field=field)
