"""Large flows, additions and searches are divided into short calls."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

import coordq
from coordq.errors import FlowFailed, InvalidFlow
from coordq.testing import run_burst
from coordq.work.flows import calls
from coordq.work.flows.model import AFTER_MAX, CompiledNode
from coordq.work.flows.status.calls import get_graph_page
from tests.work.flows.flow_client import FlowClient, after, node, plan
from tests.work.flows.test_staging import add_calls, run_all, run_ready
from tests.work.replay.waits.wait_helpers import suspend, wait
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


def test_the_edges_of_a_wide_join_fill_several_pages(flows: FlowClient) -> None:
    """Each page may be repeated, and equal conditions are stored once."""
    parents = [node(f"p{n}") for n in range(600)]
    join = node("join", *(after(one, when="n == 1") for one in parents))
    submitted = plan(*parents, join)
    staging = list(calls.stage_pages(submitted))

    run_all(flows, [call for call in staging for _ in range(2)])

    edges = [len(flows.run(get_graph_page(submitted.id, at)).edges) for at in range(len(staging))]
    assert max(edges) < sum(edges) == 600
    assert flows.shard.execute("HLEN", flows.shard.key(f"pending-parents:{join.id}")) == 3


@pytest.mark.parametrize("how", ["open", "succeeded", "failed", "replaced"])
def test_edges_from_existing_nodes_are_staged(flows: FlowClient, how: str) -> None:
    """The last call does not carry them, and a failure that was counted is not counted again."""
    spare = node("spare", is_fallback=True)
    parent = replace(node("parent"), fallback=spare.id if how == "replaced" else None)
    others = [spare] if how == "replaced" else []
    submitted = flows.start(node("holds"), parent, node("old", after(parent, "always")), *others)
    held = flows.take()
    if how != "open":
        flows.finish(held["parent"], "succeeded" if how == "succeeded" else "failed")
        run_ready(flows)
    handled = flows.fields(submitted).get("handled")
    added = [node(f"n{n}", after(parent, policy="continue")) for n in range(120)]
    growth = add_calls(submitted, added)

    run_all(flows, growth + growth)

    assert len(growth[-1].args) < 20
    if how == "open":
        assert flows.take() == {}
        flows.finish(held["parent"])
    assert len(run_ready(flows)) == 120 + (how == "open")
    flows.finish(held["holds"])
    assert (flows.outcome(submitted), flows.fields(submitted).get("handled")) == (
        "succeeded",
        handled,
    )
    flows.delete(submitted)
    assert not [key for key in flows.shard.keys_of_shard() if "staged" in key or "graph" in key]


def test_a_result_is_not_read_again_for_an_equal_condition(flows: FlowClient) -> None:
    """Later pages of edges use the condition values of the first, and miss a planted change."""
    first = node("first")
    children = [node(f"c{n}", after(first, when=f"n == {n % 2}")) for n in range(120)]
    flows.start(first, *children)
    result = {"n": 1, "text": "x" * 3000}

    flows.finish(flows.take()["first"], result=result)
    flows.shard.execute("SET", flows.shard.key(f"o:{first.id}"), json.dumps(result | {"n": 0}))
    flows.settle()

    assert flows.states(*children) == ["skipped", "ready"] * 60


@pytest.mark.parametrize("way", ["worker", "claim", "fallback"])
def test_a_large_result_is_not_decoded_by_redis(client: coordq.Client, way: str) -> None:
    """Redis gives up after 100,000 values, so only the worker can find the last one."""
    rows = {"rows": [0] * 150_000 + [7]}
    agent, flow = coordq.Agent("rows"), coordq.Flow("large")

    @agent.task
    def load() -> dict[str, list[int]]:
        return rows

    @agent.task(max_attempts=1)
    def broken() -> None:
        raise ValueError

    first = flow.task("broken", fallback=("load", {})) if way == "fallback" else flow.task("load")
    for at in range(120):
        flow.task("next", key=f"s{at}", after=first, when=f"{7 + at % 2} in rows")
    handle = client.flows.run(flow)

    if way == "claim":
        held = client.tasks.claim(me="me", names=["load"])
        assert held is not None
        held.finish(rows)
    for _ in range(4):  # each claim fires a page of the edges
        run_burst(client, agent)

    states = [one.state for one in handle.describe().nodes if one.name == "next"]
    assert states == ["ready", "skipped"] * 60


@pytest.mark.long
def test_a_retry_keeps_the_condition_values_of_a_large_result(client: coordq.Client) -> None:
    """Redis cannot find the last value, and would skip the node that has failed before."""
    agent, flow = coordq.Agent("rows"), coordq.Flow("large")

    @agent.task
    def load() -> list[int]:
        return [0] * 150_000 + [7]

    @agent.task(max_attempts=1)
    def broken() -> None:
        raise ValueError

    first = flow.task("load")
    flow.task("broken", key="seven", after=first, when="7 in result")
    flow.task("broken", key="eight", after=first, when="8 in result")
    handle = client.flows.run(flow)
    run_burst(client, agent)

    handle.retry()

    assert [one.state for one in handle.describe().nodes] == ["succeeded", "ready", "skipped"]


def test_a_page_of_a_deletion_ends_after_a_megabyte(flows: FlowClient) -> None:
    """Redis frees large strings in its main thread."""
    nodes = [node(f"s{n}", args=b'{"a":"%s"}' % (b"x" * 600_000)) for n in range(3)]
    submitted = flows.start(*nodes)
    flows.cancel(submitted)

    assert [flows.run(calls.delete(submitted.id)).more for _ in range(2)] == [True, False]
    assert not [key for key in flows.shard.keys_of_shard() if ":p:" in key]


@pytest.mark.parametrize("is_cycle", [True, False])
@pytest.mark.parametrize("shape", ["wide", "deep"])
def test_a_long_search_for_a_cycle_continues_in_later_calls(
    flows: FlowClient, shape: str, *, is_cycle: bool
) -> None:
    """The task is suspended meanwhile, and fails only if there is a cycle."""
    first, apart, between = node("first"), node("apart"), list[CompiledNode]()
    for n in range(250):
        between.append(node(f"b{n}", between[-1] if between and shape == "deep" else first))
    last = node("last", between[-1] if is_cycle else apart)
    flows.start(first, apart, *between, last)

    assert suspend(flows.shard, flows.take()["first"], wait("tasks", ids=(last.id,))) == "ok"
    flows.settle()

    task = flows.shard.task(first.id)
    assert task.reason == ("dependency-cycle" if is_cycle else None)
    if task.error:
        assert task.error["path"][:2] == [last.id, between[-1].id]
        assert task.error["path"][-1] == first.id
    assert not [key for key in flows.shard.keys_of_shard() if "cycle-search" in key]


def test_an_addition_comes_after_a_limited_number_of_nodes(redis_url: str, namespace: str) -> None:
    """One call changes all of them."""
    flow, added = coordq.Flow("wide"), coordq.Flow("added")
    keys = [f"s{n}" for n in range(AFTER_MAX + 1)]
    for key in keys:
        flow.task("job", key=key)
    added.task("job", key="new")

    with coordq.connect(redis_url, namespace=namespace) as client:
        handle = client.flows.run(flow)
        with pytest.raises(InvalidFlow, match="after= takes at most 50"):
            client.flows.add_tasks(handle.id, added, after=keys)
        assert list(client.flows.add_tasks(handle.id, added, after=keys[1:])) == ["new"]


def test_a_condition_that_redis_cannot_decide_fails_its_flow(
    flows: FlowClient, client: coordq.Client
) -> None:
    """No worker has evaluated it here. A skipped node would look like a condition that is false."""
    first = node("first")
    spare = node("spare", is_fallback=True)
    search = node("search", after(first, when="7 in result"), fallback=spare.id)
    cheap = node("cheap", after(first, when="result[0] == 0"))
    submitted = flows.start(first, search, spare, cheap)

    flows.finish(flows.take()["first"], result=[0] * 150_000 + [7])
    flows.end("cheap")

    assert flows.states(search, spare) == ["cancelled", "skipped"]
    assert flows.outcome(submitted) == "failed"
    with pytest.raises(FlowFailed, match="search: condition-too-large: its condition has to"):
        client.flows.result(submitted.id, timeout=60)
