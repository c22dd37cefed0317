"""The bench of routing measures what it says."""

from __future__ import annotations

import pytest

from benchmarks import routing, time_to_agent
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import GOALS
from benchmarks.routing_data import (
    tuning_set,
)

pytestmark = pytest.mark.long


def test_a_thousand_routes_have_phrases_of_their_own() -> None:
    """Else a search would be over less than is said."""
    routes = routing.many(tuning_set(), routing.ROUTES)

    assert len(routes) == 1000
    assert len({text for texts in routes.values() for text in texts}) == 3000


def test_each_embedder_has_its_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Those with a goal among them: a misspelt name would hold for ever."""
    monkeypatch.setattr(routing, "ROUTES", 20)
    monkeypatch.setattr(routing, "STREAM", 200)
    monkeypatch.setattr(routing, "_TEXTS", 60)
    monkeypatch.setattr(routing, "available", lambda: ("lexical",))
    with BenchmarkServer() as server:
        figures = routing.routing(server)

    goals = {name for name in GOALS if name.startswith("routing, lexical")}
    assert len(goals) == 5
    assert goals <= set(figures)
    assert all(value >= 0 for value in figures.values())


def test_each_way_reaches_the_capable_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a real worker; routing asks the fewest."""
    monkeypatch.setattr(time_to_agent, "TEXTS", 12)
    monkeypatch.setattr(time_to_agent, "DECLINE_MS", (0,))
    monkeypatch.setattr(time_to_agent, "available", lambda: ("lexical",))
    with BenchmarkServer() as server:
        figures = time_to_agent.time_to_agent(server)

    by_routing, *others = (value for name, value in figures.items() if name.endswith("asked"))
    assert 1 <= by_routing < min(others)
    assert all(value > 0 for value in figures.values())
