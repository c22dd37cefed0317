"""`cancel_losers`: parents that are not needed any more are cancelled."""

from __future__ import annotations

import pytest

from coordq.work.flows.model import CompiledNode
from tests.work.flows.flow_client import FlowClient, after, node
from tests.work.flows.test_concurrency import end_and_claim, run_together
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


def early_task(*parents: CompiledNode, first: int = 1) -> CompiledNode:
    """A task that starts after the first successes, and cancels the other parents."""
    edges = [after(each, policy="ignore") for each in parents]
    return node("winner", *edges, need=first, early=True, cancel_losers=True)


def settle(flows: FlowClient) -> None:
    """Promote everything that is due."""
    while flows.shard.execute("ZCOUNT", flows.shard.key("due"), "-inf", flows.shard.now_ms()):
        flows.shard.promote()


def test_other_parents_are_cancelled(flows: FlowClient) -> None:
    """At once if they do not run; a running one is asked to stop."""
    quick, slow, ready = node("quick"), node("slow"), node("ready", name="other")
    later = node("later", slow, delay_ms=60_000)
    approval = node("ask", kind="approval")
    runners = [quick, slow, ready, node("soon", delay_ms=60_000), later, approval]
    winner = early_task(*runners)
    submitted = flows.start(*runners, winner)
    held = flows.take()

    flows.finish(held["quick"])
    settle(flows)

    assert flows.states(*runners) == ["succeeded", "running", *["cancelled"] * 4]
    assert "did not wait" in (flows.shard.task(ready.id).error or {})["message"]
    assert flows.shard.task(slow.id).cancel_requested
    flows.end("winner")
    flows.finish(held["slow"], "cancelled")
    assert flows.outcome(submitted) == "succeeded"
    assert flows.fields(submitted)["cancelled"] == "5"


def test_parents_continue_without_cancel_losers(flows: FlowClient) -> None:
    """By default."""
    quick, slow = node("quick"), node("slow")
    edges = [after(each, policy="ignore") for each in (quick, slow)]
    flows.start(quick, slow, node("winner", *edges, need=1, early=True))
    held = flows.take()

    flows.finish(held["quick"])
    settle(flows)

    assert flows.state(slow) == "running"
    assert not flows.shard.task(slow.id).cancel_requested


def test_only_successes_count(flows: FlowClient) -> None:
    """Parents that have ended keep their state."""
    runners = [node(f"n{n}") for n in range(4)]
    winner = early_task(*runners, first=2)
    flows.start(*runners, winner)
    held = flows.take()

    flows.finish(held["n0"], "failed")
    flows.finish(held["n1"])
    settle(flows)
    assert not flows.shard.task(runners[3].id).cancel_requested
    flows.finish(held["n2"])
    settle(flows)

    assert flows.states(*runners, winner) == [
        "failed",
        "succeeded",
        "succeeded",
        "running",
        "ready",
    ]
    assert flows.shard.task(runners[3].id).cancel_requested


@pytest.mark.parametrize("amount", [3, 250, pytest.param(700, marks=pytest.mark.integration)])
def test_added_tasks_are_cancelled_as_well(flows: FlowClient, amount: int) -> None:
    """However many there are."""
    root = node("root")
    winner = node("winner", root, need=2, early=True, cancel_losers=True)
    submitted = flows.start(root, winner)
    held = flows.take()["root"]
    runners = [node(f"n{n}") for n in range(amount)]
    links = [(winner, after(each, policy="ignore")) for each in runners]
    flows.add_tasks(submitted, *runners, links=links, added_by=held.key)
    flows.finish(held)
    first = flows.shard.claim_only()

    flows.finish(first)
    settle(flows)

    states = flows.states(*runners)
    assert (states.count("succeeded"), states.count("cancelled")) == (1, amount - 1)
    flows.end("winner")
    assert flows.outcome(submitted) == "succeeded"
    assert flows.fields(submitted)["cancelled"] == str(amount - 1)


def test_losers_stay_cancelled_in_a_retry(flows: FlowClient) -> None:
    """Only the task that failed runs again."""
    quick, slow = node("quick"), node("slow", name="other")
    winner = early_task(quick, slow)
    last = node("last", winner)
    submitted = flows.start(quick, slow, winner, last)
    flows.end("quick")
    settle(flows)
    flows.end("winner")
    flows.end("last", how="failed")
    assert flows.outcome(submitted) == "failed"

    flows.retry(submitted)
    settle(flows)

    assert flows.states(quick, slow, winner, last) == [
        "succeeded",
        "cancelled",
        "succeeded",
        "ready",
    ]
    flows.end("last")
    assert flows.outcome(submitted) == "succeeded"


def test_a_due_task_stays_cancelled(flows: FlowClient) -> None:
    """One call both cancels and promotes it."""
    quick, soon = node("quick"), node("soon", delay_ms=60_000)
    submitted = flows.start(quick, soon, early_task(quick, soon))
    flows.finish(flows.take()["quick"])

    flows.shard.make_due(soon.id, ago_ms=0)
    settle(flows)

    assert flows.state(soon) == "cancelled"
    flows.end("winner")
    assert flows.outcome(submitted) == "succeeded"


def test_two_simultaneous_successes_start_the_task_once(flows: FlowClient, redis_url: str) -> None:
    """The third parent is asked to stop."""
    for _ in range(10):
        runners = [node(f"n{n}") for n in range(3)]
        submitted = flows.start(*runners, early_task(*runners))
        held = flows.take()

        results = run_together(
            redis_url, flows.shard, end_and_claim(held["n0"]), end_and_claim(held["n1"])
        )

        settle(flows)
        claimed = [each for claims in results for each in claims] + [*flows.take().values()]
        assert len(claimed) == 1
        flows.finish(claimed[0])
        assert flows.states(*runners) == ["succeeded", "succeeded", "running"]
        flows.finish(held["n2"], "cancelled")
        assert flows.outcome(submitted) == "succeeded"
