"""What the end of a node means to its children and to its flow."""

from __future__ import annotations

import pytest

from coordq.work.flows.model import CompiledNode
from tests.work.flows.flow_client import FlowClient, after, node
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


@pytest.mark.parametrize(
    ("edges", "state", "outcome"),
    [
        # for each parent: how it ends, then `on`, `if_failed` and `when` of its edge
        ("failed failure fail", "ready", "succeeded"),
        ("cancelled failure fail", "skipped", "failed"),
        ("cancelled always fail", "ready", "succeeded"),
        ("cancelled always ignore", "ready", "failed"),
        ("failed always ignore", "ready", "failed"),
        ("failed success skip", "skipped", "failed"),
        ("failed success continue ok", "ready", "succeeded"),
        ("succeeded success continue ok", "skipped", "succeeded"),
        ("failed success ignore", "unmet", "failed"),
        ("succeeded success fail, failed success skip", "skipped", "failed"),
        ("succeeded success ignore, failed success ignore", "ready", "succeeded"),
        ("failed success ignore, failed success ignore", "unmet", "failed"),
        ("succeeded failure fail, succeeded failure fail", "skipped", "succeeded"),
        ("failed success continue, succeeded success fail", "ready", "succeeded"),
        ("succeeded success fail, cancelled success skip", "skipped", "succeeded"),
        (
            "succeeded success fail, cancelled success skip, failed success ignore",
            "skipped",
            "failed",
        ),
    ],
)
def test_the_ends_of_its_parents_decide_about_a_node_and_its_flow(
    flows: FlowClient, edges: str, state: str, outcome: str
) -> None:
    """A flow succeeds only if some node has dealt with each failure."""
    rows = [edge.split() for edge in edges.split(", ")]
    parents = [node(f"p{number}") for number in range(len(rows))]
    child = node("child", *(after(one, *row[1:]) for one, row in zip(parents, rows, strict=True)))
    submitted = flows.start(*parents, child)

    held = flows.take()
    for parent, row in zip(parents, rows, strict=True):
        flows.finish(held[parent.key], row[0], {"ok": False})

    assert flows.state(child) == state
    flows.end(*(["child"] if state == "ready" else []))
    assert flows.outcome(submitted) == outcome


@pytest.mark.parametrize(("policy", "outcome"), [("fail", "succeeded"), ("skip", "failed")])
def test_a_failure_can_be_handled_further_down(
    flows: FlowClient, policy: str, outcome: str
) -> None:
    """A child that it cancels passes it on, but one that it skips does not."""
    parent = node("parent")
    child = node("child", after(parent, policy=policy))
    submitted = flows.start(parent, child, node("last", after(child, "always")))

    flows.end("parent", how="failed")
    flows.end("last")

    assert flows.outcome(submitted) == outcome


def test_a_cancelled_node_handles_no_failure(flows: FlowClient) -> None:
    """It was meant to, but has never run."""
    parent = node("parent")
    rescue = node("rescue", after(parent, "failure"))
    submitted = flows.start(parent, rescue, node("last", after(rescue, "always")))
    flows.shard.cancel(rescue.id)
    held = flows.take()

    flows.finish(held["parent"], "failed")
    flows.finish(held["last"])

    assert flows.outcome(submitted) == "failed"


def test_a_cancelled_fallback_does_not_take_over(flows: FlowClient) -> None:
    """The failure of its task reaches the children instead."""
    spare = node("spare", is_fallback=True)
    first = node("first", fallback=spare.id)
    child = node("child", first)
    flows.start(first, spare, child)
    flows.shard.cancel(spare.id)

    flows.end("first", how="failed")

    assert flows.states(spare, child) == ["cancelled", "unmet"]


def test_a_node_whose_count_of_parents_is_damaged_fails(flows: FlowClient) -> None:
    """It would otherwise wait for ever, and its flow with it."""
    parents = [node("one"), node("two")]
    join = node("join", *parents)
    submitted = flows.start(*parents, join)
    flows.shard.execute("HSET", flows.shard.key(f"pending-parents:{join.id}"), "left", "junk")

    flows.end("one", "two")

    assert flows.shard.task(join.id).reason == "unrecognized-data"
    assert flows.outcome(submitted) == "failed"


@pytest.mark.parametrize(("handles", "outcome"), [(True, "succeeded"), (False, "failed")])
def test_a_flow_does_not_end_before_the_last_edge_of_a_failure_has_fired(
    flows: FlowClient, outcome: str, *, handles: bool
) -> None:
    """The first edges pass the failure on, and those in later calls say nothing about it."""
    parent = node("parent")
    child = node("child", parent)
    others: list[CompiledNode] = [node(f"n{n}", after(parent, policy="skip")) for n in range(60)]
    last = node("last", after(child, "always", "fail" if handles else "ignore"))
    submitted = flows.start(parent, child, *others, last)

    flows.end("parent", how="failed")
    flows.end("last")

    assert flows.outcome(submitted) == outcome
