"""Validates the progress that handlers report, and parses stored progress.

Redis stores a JSON object with the `Progress` fields that the handler reported, plus `fraction`.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.durations import Duration, as_seconds
from coordq.base.json_fields import read_json
from coordq.base.number_validation import is_number
from coordq.base.untrusted_data import none_if_damaged
from coordq.errors import InvalidInput

MESSAGE_MAX: Final = 500
UNIT_MAX: Final = 32
BLOCKERS_MAX: Final = 20


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a task, as its handler reports it."""

    done: float
    total: float | None = None
    """The total amount of work, or None if it is not known yet."""
    message: str = ""
    unit: str = ""
    """The unit of `done` and `total`, such as "files" or "tokens"."""
    blockers: tuple[str, ...] = ()
    """Descriptions of what the task is waiting for, such as a person's decision."""
    remaining_s: float | None = None
    """The remaining time in seconds, as estimated by the handler."""
    awaited_tasks: tuple[str, ...] = ()
    """The IDs of the tasks being waited for, which `coordq why` then explains too.

    Only the built-in task that runs a plan sets this field.
    """

    @property
    def fraction(self) -> float | None:
        """The completed share from 0 to 1, or None while the total is unknown or 0."""
        return min(1.0, max(0.0, self.done / self.total)) if self.total else None

    def to_json(self) -> dict[str, Any]:
        """Returns the JSON stored in Redis. Optional fields are omitted unless they are set."""
        facts: dict[str, Any] = {
            "done": self.done,
            "total": self.total,
            "message": self.message,
            "fraction": self.fraction,
        }
        more = {
            "unit": self.unit,
            "blockers": list(self.blockers),
            "remaining_s": self.remaining_s,
            "awaited_tasks": list(self.awaited_tasks),
        }
        return facts | {name: value for name, value in more.items() if value not in ("", [], None)}

    def left_s(self, spent_s: float) -> float | None:
        """Returns the seconds left, from the handler's estimate or else the pace so far.

        Returns None if neither is available.
        """
        if self.remaining_s is not None:
            return self.remaining_s
        fraction = self.fraction
        return spent_s * (1 - fraction) / fraction if fraction else None


def make_progress(
    done: float,
    total: float | None = None,
    message: object = "",
    *,
    unit: str = "",
    blockers: Collection[str] = (),
    remaining: Duration | None = None,
    secrets: Collection[str] = (),
) -> Progress:
    """Validates a handler's progress report and builds a Progress.

    Raises InvalidInput if a number is not finite, or if `unit` or a blocker is not a string.

    Args:
        remaining: The estimated time until the task finishes.
        secrets: Values to mask. Strings are masked before truncation, which could otherwise leave
            part of a secret.
    """
    # Imported lazily, because a process that only enqueues does not need it.
    from coordq.base.masking import mask_texts

    remaining_s = as_seconds(remaining)
    for name, number in (("done", done), ("total", total), ("remaining", remaining_s)):
        if (number is not None or name == "done") and not _is_number(number):
            raise InvalidInput(
                f"progress {name}={number!r} is not a finite number.", parameter=name
            )
    if remaining_s is not None and remaining_s < 0:
        raise InvalidInput(f"progress remaining={remaining!r} is negative.", parameter="remaining")
    if not isinstance(unit, str):
        raise InvalidInput(f"progress unit={unit!r} is not a string.", parameter="unit")
    if isinstance(blockers, str) or not all(isinstance(blocker, str) for blocker in blockers):
        raise InvalidInput(
            f"progress blockers={blockers!r}: give a list of strings.", parameter="blockers"
        )
    return Progress(
        done,
        total,
        mask_texts(str(message), secrets)[:MESSAGE_MAX],
        mask_texts(unit, secrets)[:UNIT_MAX],
        tuple(mask_texts(blocker, secrets)[:MESSAGE_MAX] for blocker in blockers)[:BLOCKERS_MAX],
        remaining_s,
    )


def read_progress(facts: Mapping[str, Any] | None) -> Progress | None:
    """Builds a Progress from its stored fields, ignoring invalid fields."""
    if not facts or not _is_number(facts.get("done")):
        return None
    total = facts.get("total")
    remaining = facts.get("remaining_s")
    return Progress(
        facts["done"],
        total if _is_number(total) else None,
        str(facts.get("message") or ""),
        str(facts.get("unit") or ""),
        _read_strings(facts.get("blockers")),
        remaining if _is_number(remaining) else None,
        _read_strings(facts.get("awaited_tasks")),
    )


def _read_strings(value: object) -> tuple[str, ...]:
    return tuple(map(str, value)) if isinstance(value, list) else ()


@none_if_damaged
def parse_progress(text: bytes | None) -> Progress | None:
    """Parses the progress JSON stored in Redis. Returns None if it is missing or invalid."""
    return read_progress(read_json(text)) if text else None


def _is_number(value: object) -> bool:
    return is_number(value) and math.isfinite(value)
