"""The bench of agents measures what it says."""

from __future__ import annotations

from statistics import mean

import pytest

from benchmarks import agents
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import GOALS
from coordq.fleet.agents.balancers.strategies import KINDS

pytestmark = pytest.mark.long


def test_every_goal_has_its_figure(monkeypatch: pytest.MonkeyPatch) -> None:
    """A misspelt name would hold for ever."""
    monkeypatch.setattr(agents, "CALLS", 5)
    monkeypatch.setattr(agents, "ARRIVALS", 200)
    with BenchmarkServer() as server:
        figures = agents.agents(server)

    goals = {name for name in GOALS if name.startswith("agents, ")}
    assert len(goals) == 5
    assert goals <= set(figures)
    assert all(value >= 0 for value in figures.values())


@pytest.mark.parametrize("kind", KINDS)
def test_a_simulation_can_be_repeated(kind: str) -> None:
    """The same seed is the same day; and nothing is done sooner than it takes."""
    first = agents.waits(kind, arrivals=500, seed=7)

    assert first == agents.waits(kind, arrivals=500, seed=7)
    assert min(first) > 0
    assert mean(first) > agents.FAST_MS / 2
