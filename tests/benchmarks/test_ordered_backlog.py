"""The benchmark of ordered keys runs, with a small backlog."""

from __future__ import annotations

import pytest

from benchmarks import ordered_keys
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import GOALS

pytestmark = pytest.mark.integration


def test_only_an_unordered_backlog_holds_up_another_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """The comparison shows that the figure can be bad. Each goal has its figure."""
    for name, value in {"BLOCKED": 500, "KEYS": 5, "ROUNDS": 1}.items():
        monkeypatch.setattr(ordered_keys, name, value)
    with BenchmarkServer() as server:
        figures = ordered_keys.ordered_keys(server)

    assert figures["ordered: claims until another key starts"] == 1
    assert figures["concurrency=1: claims until another key starts"] > 1
    assert {name for name in GOALS if name.startswith("ordered")} <= set(figures)
