"""Checks a run without the records whose writes a failover lost.

If a stored step is lost, the next run rightly executes it again. So the record of that one result
is taken out, and all rules must hold for the rest. A finding that disappears with it is explained.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from chaos.checks.violation import Violation
from chaos.history.lost_writes import LostWrite

Findings = Iterable[tuple[str, str]]
"""Rules, each with its evidence."""


class LostRecords:
    """Takes records out of the history of one task, and remembers why."""

    def __init__(self) -> None:
        self._causes: list[LostWrite] = []

    def remove[T](self, records: Iterable[T], cause_of: Callable[[T], LostWrite | None]) -> list[T]:
        """Returns the records for which no lost write is found."""
        causes = [(record, cause_of(record)) for record in records]
        self._causes += [cause for _, cause in causes if cause]
        return [record for record, cause in causes if cause is None]

    def judge(self, subject: str, *, of_all: Findings, of_rest: Findings) -> Iterator[Violation]:
        """Yields what the remaining records break, and then the findings that are explained."""
        remaining = dict.fromkeys(of_rest)
        for rule, evidence in remaining:
            yield Violation(rule, subject, evidence)
        for rule, evidence in dict.fromkeys(of_all if self._causes else ()):
            if (rule, evidence) not in remaining:
                yield Violation(rule, subject, evidence, self._causes[0])


def as_stored(value: Any) -> str:
    """A value as it appears in a write."""
    return json.dumps(value, separators=(",", ":"))
