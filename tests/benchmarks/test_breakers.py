"""The bench of topologies and breakers measures what it says."""

from __future__ import annotations

import pytest

from benchmarks import breakers
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import GOALS

pytestmark = pytest.mark.long


def test_the_benchmark_of_breakers_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Small, so that it stays whole between two real runs."""
    for name in ("ASKED", "CALLS", "REPORTS"):
        monkeypatch.setattr(breakers, name, 20)
    monkeypatch.setattr(breakers, "LEARNERS", 2)
    with BenchmarkServer() as server:
        figures = breakers.breakers(server)

    goals = {name for name in GOALS if name.startswith(("topology", "breaker"))}
    assert goals <= set(figures)
    assert all(value > 0 for value in figures.values())
