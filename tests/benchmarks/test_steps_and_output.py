"""The benchmark of steps and output runs."""

from __future__ import annotations

import pytest

from benchmarks.state import steps

pytestmark = pytest.mark.long


def test_steps_and_output_have_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a few steps and chunks."""
    monkeypatch.setattr(steps, "STEPS", 20)
    monkeypatch.setattr(steps, "CHUNKS", 20)

    figures = steps.steps()

    assert len(figures) == 5
    assert all(value > 0 for value in figures.values())
