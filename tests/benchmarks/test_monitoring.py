"""The benchmark of metrics and traces runs."""

from __future__ import annotations

import pytest

from benchmarks import monitoring
from benchmarks.redis_server import BenchmarkServer


@pytest.mark.long
def test_the_benchmark_prints_its_figures() -> None:
    """In a small form; the figures themselves are not judged here."""
    with BenchmarkServer() as server:
        figures = monitoring.scrape(server, 3000, 300) | monitoring.drain(server, 2000, 1)

    assert len(figures) == 8
    assert 0 < figures["scrape of a large fleet: series"] < 5000
