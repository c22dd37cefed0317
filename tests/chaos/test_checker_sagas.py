"""The rules for failing steps, on journals made by hand."""

from __future__ import annotations

import pytest

from chaos.checks.sagas import check_sagas
from chaos.checks.task_timeline import TaskTimeline
from chaos.history.history import History
from chaos.history.saga_history import read_saga_line
from tests.chaos.history_builder import A

FAILED = "attempt card 1 1 2", "attempt card 2 2 2", "outcome card failed 2 2 1"
REFUNDED = *FAILED, "attempt refund 2 1 9", "outcome refund succeeded 2 1 2"
UNDONE = *REFUNDED, "attempt release 3 1 9", "outcome release succeeded 3 1 3"
CASES: dict[str, tuple[tuple[str, ...], str, str]] = {
    "a whole compensation": (UNDONE, "failed", ""),
    "a crash repeats an attempt": (("attempt card 1 1 2", "attempt card 2 1 2"), "", ""),
    "an early error": (("attempt card 1 1 2", "outcome card failed 1 1 1"), "", "step-retry"),
    "an attempt too many": (("attempt card 1 1 1", "attempt card 2 2 1"), "", "step-retry"),
    "steps share their attempts": (("attempt car 1 1 2", "attempt card 2 2 2"), "", "step-retry"),
    "a failed step runs again": ((*FAILED, "attempt card 3 2 2"), "", "replay"),
    "another order": ((*FAILED, "outcome card failed 2 2 2"), "", "replay"),
    "it goes on after a refund": ((*REFUNDED, "attempt confirm 3 1 9"), "", "compensation"),
    "it succeeds after a refund": (UNDONE, "succeeded", "compensation"),
    "half a compensation": (REFUNDED, "failed", "compensation"),
}


@pytest.mark.parametrize(("lines", "ended", "rule"), CASES.values(), ids=CASES)
def test_a_history_breaks_exactly_its_rule(lines: tuple[str, ...], ended: str, rule: str) -> None:
    """A check that never fires would let every soak pass."""
    history = History()
    for kind, *fields in map(str.split, lines):
        read_saga_line(history.sagas, [f"saga-{kind}", A, "1", *fields])

    found = check_sagas(history, {A: TaskTimeline(ended=ended)})

    assert {violation.rule for violation in found} == set(rule.split())
