"""The benchmark of flows measures what it says."""

from __future__ import annotations

import pytest

from benchmarks import direct_calls, flows
from benchmarks.realistic.streams import most_at_once
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import GOALS
from coordq import connect
from coordq.work.flows.model import CompiledFlow

pytestmark = pytest.mark.long


def edges(plan: CompiledFlow) -> dict[str, int]:
    """The number of parents of each node, by key, in order."""
    return {node.key: len(node.parents) for node in plan.nodes}


def test_a_fan_is_ten_thousand_tasks_in_a_hundred_stages() -> None:
    """99 tasks run in parallel; one follows all of them, and precedes the next 99."""
    parents = list(edges(flows.fan().compile()).values())

    assert len(parents) == 10_000
    assert parents.count(99) == 100
    assert parents.count(0) == 99
    assert sum(parents) == 100 * 99 + 99 * 99


def test_a_chain_and_a_join_have_their_parents() -> None:
    """Each task follows the previous one; or one task follows all others."""
    assert list(edges(flows.chain(5).compile()).values()) == [0, 1, 1, 1, 1]
    assert list(edges(flows.join(4).compile()).values()) == [0, 0, 0, 0, 4]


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
    assert most_at_once(spans) == most


def test_direct_calls_run_all_tasks() -> None:
    """All tasks are run, in order; otherwise the cost would be that of fewer tasks."""
    with BenchmarkServer() as server, connect(server.url) as client:
        client.flows.run(flows.chain(30))
        assert [one.spec.name for one in direct_calls.run_all(client, 1)] == ["noop"] * 30
        client.flows.run(flows.join(200))
        assert len(direct_calls.run_all(client)) == 201
        assert direct_calls.script_us(server, lambda: client.flows.run(flows.chain(2))) > 0


def test_every_goal_has_a_figure() -> None:
    """A goal with a misspelt name would never be missed."""
    assert f"join: per parent, {flows.JOINS[1]:,} : {flows.JOINS[0]:,}" in GOALS
