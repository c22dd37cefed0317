"""The benchmarks of coordination overhead and of a thousand agents run, in a tiny form."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator

import pytest

from benchmarks import report
from benchmarks.coordination import overhead, thousand_agents
from benchmarks.redis_server import BenchmarkServer
from tests.coordination.consensus.stores import require_etcd

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def benchmark_server() -> Iterator[BenchmarkServer]:
    with BenchmarkServer() as server:
        yield server


@pytest.mark.parametrize("name", overhead.STRATEGIES)
def test_each_strategy_is_measured(
    benchmark_server: BenchmarkServer, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """It has a share of time and a CPU cost, and what is gossiped arrives."""
    if name in {"etcd", "hybrid", "hierarchical"}:
        require_etcd()
    if name == "verdicts" and benchmark_server.version.startswith("6."):
        pytest.skip("judges need Redis 7")
    monkeypatch.setattr(overhead, "SPREAD_S", 90)

    figures = overhead.overhead(benchmark_server, [name], sizes=[5], work_s=0.01)

    assert 0 < figures[f"overhead, % of time: {name}, 5 agents"] < 100
    assert sys.platform != "linux" or figures[f"overhead, CPU per step, ms: {name}, 5 agents"] > 0
    informed = [value for title, value in figures.items() if "up to date" in title]
    assert informed == ([100] if name in {"gossip", "hybrid"} else [])


def test_a_planted_delay_counts_as_coordination() -> None:
    """Steps that take at least four times their work spend at least 75 % on something else."""
    slow = overhead.Strategy(lambda _agent, _result, work_s: asyncio.sleep(4 * work_s))

    assert asyncio.run(overhead.measure(slow, 3, 2, 0.01))["% of time"] >= 75


def test_agents_are_counted_by_what_they_did(
    benchmark_server: BenchmarkServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One of 12 acknowledges the broadcast without taking it in. Each count has a goal."""
    source = thousand_agents.SOURCE.replace(
        "received.append", "name == 'agent-7' or received.append"
    )
    monkeypatch.setattr(thousand_agents, "SOURCE", source)

    figures = thousand_agents.thousand_agents(benchmark_server, agents=12, workers=2)

    for what, count in (("task: done", 12), ("ping: answered", 12), ("broadcast: heard once", 11)):
        assert figures[f"12 agents, {what} by"] == count
        assert report.meets_goal(f"1,000 agents, {what} by", 999) is False
