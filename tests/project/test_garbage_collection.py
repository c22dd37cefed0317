"""A test may reach the recursion limit, whatever garbage earlier tests have left."""

from __future__ import annotations

import weakref

import pytest


class Garbage:
    def __init__(self) -> None:
        self.cycle = self


def test_no_finalizer_runs_while_a_test_recurses() -> None:
    finalizer = weakref.finalize(Garbage(), lambda: None)

    def allocate_and_recurse(_kept: object) -> None:
        allocate_and_recurse([[] for _ in range(100)])

    with pytest.raises(RecursionError):
        allocate_and_recurse(None)

    assert finalizer.alive
