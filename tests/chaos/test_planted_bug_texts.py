"""The planted bugs follow the code. Only a long test runs them, and it would tell much later."""

from __future__ import annotations

from pathlib import Path

from chaos.planted_bugs import BUGS

ROOT = Path(__file__).parents[2]


def test_each_planted_bug_has_one_place() -> None:
    """If this fails, adapt the bug in scripts/chaos/planted_bugs.py to the changed code."""
    places = {name: (ROOT / bug.file).read_text().count(bug.correct) for name, bug in BUGS.items()}

    assert [name for name, amount in places.items() if amount != 1] == []
