"""Backoff: how long to wait before a task is tried again.

Each policy has a maximum delay for the attempt that just failed (1, 2, 3, ...):

    exponential   base * factor ** (attempt - 1), at most max
    fixed         base
    sequence      the listed delays; the last one repeats

Jitter chooses a random delay up to that maximum, so that tasks that failed together do not retry
together. "full" uses the whole range, "equal" the upper half, and "none" always the maximum.

A task's record holds its policy as a string because the worker that reads it may not have the
task's code. For example, `e:1000:2:600000:f` means exponential, with a base of 1,000 ms, a factor
of 2, a maximum of 600,000 ms and full jitter.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, Literal

from coordq.base.durations import Duration, as_seconds, format_duration
from coordq.base.names import check_choice
from coordq.base.number_validation import is_number
from coordq.errors import InvalidOption

Jitter = Literal["full", "equal", "none"]
Kind = Literal["exponential", "fixed", "sequence"]

DELAY_MAX_S: Final = 366 * 86_400.0
FACTOR_MAX: Final = 1_000.0
DELAYS_MAX: Final = 50

_USES: Final[dict[Kind, tuple[str, ...]]] = {
    "exponential": ("base", "factor", "max"),
    "fixed": ("base",),
    "sequence": (),
}
_JITTERS: Final[dict[str, str]] = {"full": "f", "equal": "e", "none": "n"}
_JITTER_OF: Final[dict[str, Jitter]] = {"f": "full", "e": "equal", "n": "none"}


def _seconds(name: str, value: object) -> float:
    """Converts a duration to seconds, rounded to the milliseconds that a task's record stores."""
    number = as_seconds(value)
    if not is_number(number, 0, DELAY_MAX_S):
        raise InvalidOption(
            f"backoff {name}={value!r}: give 0 to {DELAY_MAX_S:.0f} seconds.", option=name
        )
    return round(number * 1000) / 1000


def _write_ms(seconds: float) -> str:
    return str(round(seconds * 1000))


@dataclass(frozen=True, slots=True, init=False)
class Backoff:
    """A retry policy. `Backoff()` is exponential: about 1, 2, 4, ... up to 600 s, equal jitter.

    Use `exponential`, `fixed` or `sequence` to create other policies. Times are seconds, timedeltas
    or strings such as "5m".

    With `jitter="none"` a task waits the whole delay. With "equal" it waits a random time between
    half of the delay and all of it, and with "full" between zero and all of it.

    Raises:
        InvalidOption: A value is negative or above a year, or the values are incompatible.
    """

    base: float
    factor: float
    max: float
    jitter: Jitter
    kind: Kind
    delays: tuple[float, ...]

    def __init__(  # noqa: PLR0917 - the fields, which take any duration and hold seconds
        self,
        base: Duration = 1.0,
        factor: float = 2.0,
        max: Duration = 600.0,  # noqa: A002
        jitter: Jitter = "equal",
        kind: Kind = "exponential",
        delays: Sequence[Duration] = (),
    ) -> None:
        # Reject a string. Iterating over "30" would give the delays 3 and 0.
        if isinstance(delays, str):
            raise InvalidOption(f"backoff delays={delays!r}: give a list.", option="delays")
        values = {
            "base": _seconds("base", base),
            "factor": factor,
            "max": _seconds("max", max),
            "jitter": jitter,
            "kind": kind,
            "delays": tuple(_seconds("delays", delay) for delay in delays),
        }
        for name, value in values.items():
            object.__setattr__(self, name, value)
        check_choice("kind", self.kind, _USES)
        check_choice("jitter", self.jitter, _JITTERS)
        if not is_number(factor, 1, FACTOR_MAX):
            raise InvalidOption(
                f"backoff factor={factor!r}: give 1 to {FACTOR_MAX:.0f}.", option="factor"
            )
        object.__setattr__(self, "factor", float(factor))
        self._check_delays()
        # The fields that this kind does not use are reset, so that equal policies compare equal.
        for name, default in {"base": 1.0, "factor": 2.0, "max": 600.0}.items():
            if name not in _USES[kind]:
                object.__setattr__(self, name, default)

    def _check_delays(self) -> None:
        if self.kind == "sequence" and not 1 <= len(self.delays) <= DELAYS_MAX:
            raise InvalidOption(
                f"a backoff sequence needs 1 to {DELAYS_MAX} delays.", option="delays"
            )
        if self.kind != "sequence" and self.delays:
            raise InvalidOption("backoff delays belong to kind 'sequence' only.", option="delays")

    @classmethod
    def exponential(
        cls,
        base: Duration = 1.0,
        *,
        factor: float = 2.0,
        max: Duration = 600.0,  # noqa: A002 - the name that everybody tries first
        jitter: Jitter = "equal",
    ) -> Backoff:
        """Each delay is `factor` times the one before, from `base` up to `max` seconds."""
        return cls(base, factor, max, jitter)

    @classmethod
    def fixed(cls, delay: Duration, *, jitter: Jitter = "none") -> Backoff:
        """Every delay is `delay` seconds."""
        return cls(_seconds("delay", delay), jitter=jitter, kind="fixed")

    @classmethod
    def sequence(cls, delays: Sequence[Duration], *, jitter: Jitter = "none") -> Backoff:
        """Returns a backoff with these delays in seconds, in order. The last one repeats."""
        return cls(jitter=jitter, kind="sequence", delays=delays)

    def _ceiling(self, attempt: int) -> float:
        """Returns the longest delay in seconds after failed attempt number `attempt` (from 1)."""
        failures = max(attempt, 1) - 1
        if self.kind == "sequence":
            return self.delays[min(failures, len(self.delays) - 1)]
        if self.kind == "fixed":
            return self.base
        try:
            return min(self.base * self.factor**failures, self.max)
        except OverflowError:
            return self.max if self.base else 0.0

    def delay(self, attempt: int, chance: Callable[[], float] = random.random) -> float:
        """Returns the delay in seconds after failed attempt number `attempt` (from 1).

        Args:
            chance: Returns a random number from 0 up to, but not including, 1.
        """
        ceiling = self._ceiling(attempt)
        if self.jitter == "none":
            return ceiling
        if self.jitter == "equal":
            return ceiling / 2 + ceiling / 2 * chance()
        return ceiling * chance()


def encode_backoff(backoff: Backoff) -> str:
    """Encodes the policy as a string without spaces, for the task's record."""
    jitter = _JITTERS[backoff.jitter]
    if backoff.kind == "sequence":
        return f"s:{','.join(map(_write_ms, backoff.delays))}:{jitter}"
    if backoff.kind == "fixed":
        return f"c:{_write_ms(backoff.base)}:{jitter}"
    factor = repr(backoff.factor).removesuffix(".0")
    return f"e:{_write_ms(backoff.base)}:{factor}:{_write_ms(backoff.max)}:{jitter}"


def describe_backoff(backoff: Backoff) -> str:
    """Returns the policy in words, such as "1s to 10m, times 2, equal jitter"."""
    delays = [format_duration(1000 * delay) for delay in backoff.delays or [backoff.base]]
    text = ", ".join(delays)
    if backoff.kind == "exponential":
        text += f" to {format_duration(1000 * backoff.max)}, times {backoff.factor:g}"
    return text if backoff.jitter == "none" else f"{text}, {backoff.jitter} jitter"


def decode_backoff(text: str) -> Backoff:
    """Parses a string from `encode_backoff`. Raises InvalidOption if it is malformed."""
    try:
        return _decode(text)
    except (ValueError, KeyError, TypeError, OverflowError) as error:
        raise InvalidOption(
            f"{text!r} is not a backoff: expected text such as e:1000:2:600000:f.",
            option="backoff",
        ) from error


def _read_ms(text: str) -> float:
    """Parses milliseconds and returns seconds. Accepts only digits, not signs, `nan` or `1_0`."""
    if not (text.isascii() and text.isdecimal()):
        raise ValueError(text)
    return int(text) / 1000


@lru_cache(maxsize=1024)
def _decode(text: str) -> Backoff:
    match text.split(":"):
        case ["e", base, factor, longest, jitter]:
            return Backoff(_read_ms(base), float(factor), _read_ms(longest), _JITTER_OF[jitter])
        case ["c", delay, jitter]:
            return Backoff.fixed(_read_ms(delay), jitter=_JITTER_OF[jitter])
        case ["s", delays, jitter]:
            listed = [_read_ms(delay) for delay in delays.split(",")]
            return Backoff.sequence(listed, jitter=_JITTER_OF[jitter])
        case _:
            raise ValueError(text)
