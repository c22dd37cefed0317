"""The benchmarks with default settings run at a small scale. Speeds are not judged."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from benchmarks import tasks
from benchmarks.realistic import idle_fleet, network, streams
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import GOALS

pytestmark = pytest.mark.long


@pytest.fixture
def server() -> Iterator[BenchmarkServer]:
    """A Redis that the benchmark may empty."""
    with BenchmarkServer() as server:
        yield server


@pytest.mark.parametrize(
    ("spans", "most"),
    [
        ([], 0),
        ([(0, 1), (1, 2)], 1),
        ([(0, 3), (1, 2), (2.5, 4)], 2),
        ([(0, 9), (1, 9), (2, 9), (3, 4)], 4),
    ],
)
def test_overlapping_periods_are_counted(spans: list[tuple[float, float]], most: int) -> None:
    """A period that ends when another one starts does not overlap it."""
    assert streams.most_at_once(spans) == most


def test_many_streams_have_figures(
    server: BenchmarkServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a few short streams."""
    monkeypatch.setattr(streams, "SHORTEST_S", 0.1)
    monkeypatch.setattr(streams, "LONGEST_S", 0.2)

    assert streams.many_streams(server, 10)["10 streams: script calls per chunk"] > 0


def test_answers_have_figures(server: BenchmarkServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """The benchmark itself checks that its readers get every chunk."""
    monkeypatch.setattr(streams, "ANSWERS", 3)
    monkeypatch.setattr(streams, "ANSWER_S", 0.2)

    assert streams.answers(server)["answers, one reader each: at once per Redis core"] > 0


def test_a_distant_redis_has_figures(
    server: BenchmarkServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A proxy that counted nothing would meet every goal, and so would a misspelt name."""
    monkeypatch.setattr(network, "ANSWER_S", 0.1)
    monkeypatch.setattr(network, "CHILDREN", 3)

    figures = network.network(server)

    assert all(value > 0 for value in figures.values())
    assert len(figures.keys() & GOALS.keys()) == 4


def test_idle_workers_have_figures(
    server: BenchmarkServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With two workers, which are watched only briefly."""
    monkeypatch.setattr(tasks, "IDLE_S", 0.1)
    monkeypatch.setattr(idle_fleet, "SETTLE_S", 0)
    monkeypatch.setattr(idle_fleet, "WATCH_S", 0.1)
    monkeypatch.setattr(idle_fleet, "WORKERS", 2)

    assert len(idle_fleet.idle(server).keys() & GOALS.keys()) == 4
    assert idle_fleet.spread(server)["2 tasks, 2 idle workers: most on one"] in {1, 2}
