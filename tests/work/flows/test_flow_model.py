"""Random flows with random outcomes end as a small model says."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from coordq.engine.sync_engine import Engine
from coordq.work.flows import calls
from coordq.work.flows.model import OUTCOMES, POLICIES, CompiledFlow, CompiledNode
from coordq.work.tasks.calls.cancel import cancel_task
from coordq.work.tasks.calls.claim import Claim
from tests.forms import by_form
from tests.work.flows.flow_client import FlowClient, after, node, plan
from tests.work.flows.flow_model import FlowModel
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

FLAGS = ("good", "result.good and len(tags) > 1", 'not good or "x" in tags')
Ends = dict[str, tuple[str, Any]]


@st.composite
def flows_with_outcomes(draw: st.DrawFn) -> tuple[CompiledFlow, Ends]:
    """A flow of up to eight tasks with fallbacks, and the outcome of each task."""
    nodes: list[CompiledNode] = []
    for at in range(draw(st.integers(1, 8))):
        chosen = draw(st.lists(st.sampled_from(nodes), max_size=4, unique_by=id)) if nodes else []
        edges = [
            after(
                parent,
                draw(st.sampled_from(OUTCOMES)),
                draw(st.sampled_from(POLICIES)),
                draw(st.none() | st.sampled_from(FLAGS)),
            )
            for parent in chosen
        ]
        want = draw(st.integers(0, len(edges)))
        nodes.append(node(f"n{at}", *edges, need=want))
        for spare in range(draw(st.sampled_from((0, 0, 0, 1, 2)))):
            nodes.append(node(f"n{at}spare{spare}", is_fallback=True))
            nodes[-2] = replace(nodes[-2], fallback=nodes[-1].id)
    ends = {each.id: draw(outcome()) for each in nodes}
    return plan(*nodes), ends


def outcome() -> st.SearchStrategy[tuple[str, Any]]:
    """Mostly a success."""
    good = st.fixed_dictionaries(
        {"good": st.booleans(), "tags": st.lists(st.sampled_from("xyz"), max_size=3)}
    )
    return st.tuples(st.just("succeeded"), good) | st.tuples(st.just("failed"), st.none())


def run_flow(
    flows: FlowClient, submitted: CompiledFlow, ends: Ends, seed: int
) -> list[tuple[str, str]]:
    """Run the whole flow in random order. Returns the events in order."""
    rng = random.Random(seed)
    claims: dict[str, Claim] = {}
    said: list[tuple[str, str]] = []
    by_key = {each.key: each for each in submitted.nodes}
    while True:
        taken = flows.take()
        said += [("start", key) for key in taken]
        claims |= taken
        if not claims:
            return said
        for key in rng.sample(sorted(claims), rng.randint(1, len(claims))):
            how, result = ends[by_key[key].id]
            flows.finish(claims.pop(key), how, result)
            said.append(("end", key))


def check_order(submitted: CompiledFlow, said: list[tuple[str, str]]) -> None:
    """No task started before its parents had ended."""
    at = {event: n for n, event in enumerate(said)}
    key_of = {each.id: each.key for each in submitted.nodes}
    for each in submitted.nodes:
        for edge in each.parents:
            start, ended = ("start", each.key), ("end", key_of[edge.parent])
            if start in at and ended in at:
                assert at[ended] < at[start]


@pytest.mark.has_long_form
@settings(
    max_examples=by_form(short=20, long=60),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(case=flows_with_outcomes(), seed=st.integers(0, 1000))
def test_flows_end_like_the_model(
    engine: Engine, case: tuple[CompiledFlow, Ends], seed: int
) -> None:
    """Whatever the order in which tasks run."""
    submitted, ends = case
    flows = FlowClient(ShardClient(engine))
    flows.stage(submitted)
    flows.run(calls.start(submitted))

    said = run_flow(flows, submitted, ends, seed)

    model = FlowModel(submitted, ends)
    check_order(submitted, said)
    assert {each.key: flows.state(each) for each in submitted.nodes} == {
        each.key: model.states[each.id] for each in submitted.nodes
    }
    assert flows.outcome(submitted) == model.outcome()
    assert flows.fields(submitted)["left"] == "0"


@pytest.mark.has_long_form
@settings(
    max_examples=by_form(short=15, long=40),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(case=flows_with_outcomes(), seed=st.integers(0, 1000))
def test_every_task_ends_after_cancels_and_retries(
    engine: Engine, case: tuple[CompiledFlow, Ends], seed: int
) -> None:
    """No task waits for ever."""
    submitted, ends = case
    flows = FlowClient(ShardClient(engine))
    flows.stage(submitted)
    flows.run(calls.start(submitted))
    rng = random.Random(seed)

    for each in rng.sample(submitted.nodes, len(submitted.nodes) // 2):
        flows.run(cancel_task(each.id))
        if rng.random() < 0.5:
            for key, claim in flows.take().items():
                how, result = ends[next(n.id for n in submitted.nodes if n.key == key)]
                flows.finish(claim, how, result)
    run_flow(flows, submitted, ends, seed)
    first = flows.outcome(submitted)
    assert_ended(flows, submitted)
    if first == "succeeded":
        return
    flows.retry(submitted, limit=rng.choice((1, 3, 500)))
    run_flow(flows, submitted, {one: ("succeeded", {"good": True}) for one in ends}, seed)

    assert_ended(flows, submitted)
    assert not {"failed", "cancelled"} & {
        flows.state(each) for each in submitted.nodes if each.fallback is None
    }


def assert_ended(flows: FlowClient, submitted: CompiledFlow) -> None:
    """The flow and all its tasks have ended."""
    assert flows.fields(submitted)["left"] == "0"
    assert flows.outcome(submitted) in {"succeeded", "failed", "cancelled"}
    assert not {"waiting", "ready", "running", "scheduled"} & set(flows.states(*submitted.nodes))
    assert flows.shard.execute("HLEN", flows.shard.key("edge-progress")) == 0
