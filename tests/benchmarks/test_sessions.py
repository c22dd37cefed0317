"""The benchmark of sessions runs."""

from __future__ import annotations

import pytest

from benchmarks import sessions
from benchmarks.redis_server import BenchmarkServer

pytestmark = pytest.mark.long


def test_each_shape_has_a_rate_and_a_latency(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also the largest session comes to its end."""
    monkeypatch.setattr(sessions, "SHAPES", ((1, 64), (5, 3)))
    monkeypatch.setattr(sessions, "TURNS", 10)
    monkeypatch.setattr(sessions, "TURNS_OF_MANY", 50)
    with BenchmarkServer() as server:
        figures = sessions.sessions(server)

    assert len(figures) == 4
    assert all(value > 0 for value in figures.values())
