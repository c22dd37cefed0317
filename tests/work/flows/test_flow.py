"""Tasks of a flow run in the order of its edges."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordq.work.flows import calls
from tests.work.flows.flow_client import FlowClient, after, node, plan
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


def test_a_chain_runs_in_order(flows: FlowClient) -> None:
    """Each task can be claimed when the one before it has ended."""
    first = node("first")
    second = node("second", first)
    third = node("third", second)
    submitted = flows.start(first, second, third)

    flows.end("first")
    assert flows.states(first, second, third) == ["succeeded", "ready", "waiting"]
    flows.end("second")
    flows.end("third")

    assert flows.outcome(submitted) == "succeeded"


def test_a_join_waits_for_all_its_parents(flows: FlowClient) -> None:
    """However many there are."""
    parents = [node(f"p{n}") for n in range(20)]
    join = node("join", *parents)
    submitted = flows.start(*parents, join)
    claims = flows.take()

    for n in range(19):
        flows.finish(claims[f"p{n}"])
    assert flows.state(join) == "waiting"
    flows.finish(claims["p19"])

    assert flows.state(join) == "ready"
    flows.end("join")
    assert flows.outcome(submitted) == "succeeded"


def test_many_children_are_released_page_by_page(flows: FlowClient) -> None:
    """One call releases a limited number; the next claims release the rest."""
    root = node("root")
    children = [node(f"c{n}", root) for n in range(160)]
    submitted = flows.start(root, *children)

    flows.end("root")
    assert 0 < flows.shard.queue().ready < len(children)
    keys: set[str] = set()
    while claims := flows.take():
        keys |= set(claims)
        for claim in claims.values():
            flows.finish(claim)

    assert keys == {f"c{n}" for n in range(160)}
    assert flows.outcome(submitted) == "succeeded"
    assert flows.shard.execute("HLEN", flows.shard.key("edge-progress")) == 0


def test_no_task_starts_before_its_flow(flows: FlowClient) -> None:
    """A flow that is not complete waits."""
    first = node("first")
    submitted = plan(first)
    flows.stage(submitted)

    assert flows.take() == {}
    flows.run(calls.start(submitted))
    assert list(flows.take()) == ["first"]


def test_a_fallback_has_the_children_of_its_task(flows: FlowClient) -> None:
    """They wait for the last fallback, and use its result."""
    third = node("third", is_fallback=True)
    second = replace(node("second", is_fallback=True), fallback=third.id)
    first = replace(node("first"), fallback=second.id)
    child = node("child", after(first, when="score > 1"))
    many = [node(f"c{n}", first) for n in range(9)]
    submitted = flows.start(first, second, third, child, *many)

    flows.end("first", how="failed")
    assert flows.states(second, third, child) == ["ready", "waiting", "waiting"]
    flows.end("second", how="failed")
    flows.end("third", result={"score": 2})

    assert flows.states(child, *many) == ["ready"] * 10
    flows.end("child", *[each.key for each in many])
    assert flows.outcome(submitted) == "succeeded"
    assert (flows.fields(submitted)["failed"], flows.fields(submitted)["handled"]) == ("2", "2")


def test_an_unused_fallback_is_skipped(flows: FlowClient) -> None:
    """Also if its task never ran."""
    spare = node("spare", is_fallback=True)
    other = node("other", is_fallback=True)
    bad = node("bad")
    first = replace(node("first"), fallback=spare.id)
    unmet = replace(node("unmet", bad), fallback=other.id)
    submitted = flows.start(bad, first, spare, unmet, other)

    claims = flows.take()
    flows.finish(claims["first"])
    flows.finish(claims["bad"], "failed")

    assert flows.states(spare, unmet, other) == ["skipped", "unmet", "skipped"]
    assert flows.outcome(submitted) == "failed"


def test_an_early_task_starts_after_the_first_success(flows: FlowClient) -> None:
    """Parents that end later have no effect."""
    parents = [node(f"p{n}") for n in range(3)]
    child = node("child", *[after(each, policy="ignore") for each in parents], need=1, early=True)
    submitted = flows.start(*parents, child)
    claims = flows.take()

    flows.finish(claims["p0"], "failed")
    assert flows.state(child) == "waiting"
    flows.finish(claims["p1"])
    assert flows.state(child) == "ready"
    flows.end("child")
    flows.finish(claims["p2"], "failed")

    assert flows.outcome(submitted) == "succeeded"


def test_an_early_task_fails_when_too_few_parents_are_left(flows: FlowClient) -> None:
    """It does not wait for the last parent."""
    parents = [node(f"p{n}") for n in range(3)]
    child = node("child", *[after(each, policy="ignore") for each in parents], need=2, early=True)
    submitted = flows.start(*parents, child)
    claims = flows.take()

    flows.finish(claims["p0"], "failed")
    flows.finish(claims["p1"], "failed")

    assert flows.state(child) == "unmet"
    flows.finish(claims["p2"])
    assert flows.outcome(submitted) == "failed"


def test_a_delay_starts_after_the_parents(flows: FlowClient) -> None:
    """So does the time in which a task expires."""
    first = node("first")
    child = node("child", first, delay_ms=60_000, expires=30)
    flows.start(first, child)
    flows.end("first")

    assert flows.state(child) == "scheduled"
    due = float(flows.shard.execute("ZSCORE", flows.shard.key("due"), child.id))
    expiry = float(flows.shard.execute("ZSCORE", flows.shard.key("due"), f"x{child.id}"))
    assert expiry - due == 30_000
    flows.shard.make_due(child.id)
    flows.end("child")


def test_a_timer_ends_by_itself(flows: FlowClient) -> None:
    """Its children start then."""
    timer = node("timer", kind="timer", delay_ms=60_000)
    child = node("child", timer)
    submitted = flows.start(timer, child)
    assert flows.states(timer, child) == ["scheduled", "waiting"]

    flows.shard.make_due(timer.id)
    flows.end("child")

    assert flows.states(timer, child) == ["succeeded", "succeeded"]
    assert flows.outcome(submitted) == "succeeded"


def test_a_failure_ends_a_long_chain(flows: FlowClient) -> None:
    """Without recursion, for a thousand tasks."""
    chain = [node("n0")]
    for at in range(1, 1000):
        chain.append(node(f"n{at}", chain[-1]))
    submitted = flows.start(*chain)

    flows.end("n0", how="failed")
    while flows.outcome(submitted) == "running":
        flows.shard.promote()

    assert flows.fields(submitted)["cancelled"] == "999"
    assert flows.outcome(submitted) == "failed"


def test_a_handled_failure_does_not_fail_the_flow(flows: FlowClient) -> None:
    """A task after the failure handles it; one with the policy `ignore` does not."""
    first = node("first")
    second = node("second", first)
    saved = flows.start(first, second, node("cleanup", after(second, on="failure")))
    flows.end("first", how="failed")
    flows.end("cleanup")
    assert flows.outcome(saved) == "succeeded"

    bad = node("bad")
    watched = flows.start(bad, node("watch", after(bad, on="failure", policy="ignore")))
    flows.end("bad", how="failed")
    flows.end("watch")
    assert flows.outcome(watched) == "failed"


def test_a_requeued_task_counts_once(flows: FlowClient) -> None:
    """Its children do not run again; `flow retry` does that."""
    first = node("first")
    child = node("child", after(first, policy="continue"))
    submitted = flows.start(first, child)
    flows.end("first", how="failed")
    claims = flows.take()["child"]
    flows.shard.requeue(first.id)

    flows.end("first")
    assert flows.fields(submitted)["left"] == "1"
    flows.finish(claims)

    assert flows.outcome(submitted) == "succeeded"


def test_purging_a_queue_ends_its_flow(flows: FlowClient) -> None:
    """Ready tasks are cancelled, and their children end."""
    first = node("first", queue="q")
    second = node("second", first)
    submitted = flows.start(first, second)

    flows.shard.purge("q")

    assert flows.states(first, second) == ["cancelled", "unmet"]
    assert flows.fields(submitted)["left"] == "0"


def test_results_are_kept_until_the_flow_ends(flows: FlowClient) -> None:
    """Children may need them later, whatever `result_ttl` says."""
    first = node("first", result_ttl=5)
    flows.start(first, node("second", first), node("other"))
    flows.finish(flows.take()["first"])

    assert flows.shard.execute("PTTL", flows.shard.key(f"t:{first.id}")) == -1
