"""A retry goes page by page while tasks of the flow run."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest

from coordq.errors import Conflict
from coordq.work.flows import calls
from coordq.work.flows.model import CompiledFlow, CompiledNode, Edge
from coordq.work.tasks.audit._sync.api import Audit
from tests.raising import raises_code
from tests.work.flows.flow_client import FlowClient, after, node
from tests.work.shard_client import ShardClient, task_request
from tests.work.tasks.retention.spawn_helpers import run_due

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


def continue_retry(
    flows: FlowClient, submitted: CompiledFlow, pages: int = 1000, nonce: str = "n"
) -> bool:
    """Retry some pages of one task. Returns whether there are more."""
    more = True
    while more and pages:
        more = flows.run(calls.retry(submitted.id, retry_id=nonce, limit=1)).more
        pages -= 1
    return more


def requeue_alone(flows: FlowClient, submitted: CompiledFlow, task: CompiledNode) -> None:
    """Requeue a node as in a cancelled flow, which does not go on by that."""
    flows.shard.execute("HSET", flows.shard.key(f"flow:{submitted.id}"), "state", "cancelled")
    assert flows.shard.requeue(task.id) == ["ok"]


def failed_join(flows: FlowClient) -> tuple[CompiledFlow, list[CompiledNode]]:
    """A failed flow: one parent of a join failed, and was requeued by itself."""
    nodes = [node("requeued"), node("other")]
    join = node("join", *nodes)
    submitted = flows.start(*nodes, join)
    claims = flows.take()
    flows.finish(claims["other"])
    flows.finish(claims["requeued"], "failed")
    requeue_alone(flows, submitted, nodes[0])
    return submitted, [*nodes, join]


@pytest.mark.parametrize("pages", range(8))
@pytest.mark.parametrize("how", ["succeeded", "failed", "cancelled"])
def test_a_requeued_task_counts_once_in_a_retry(flows: FlowClient, pages: int, how: str) -> None:
    """Its child neither waits for ever nor counts a parent twice."""
    submitted, (requeued, other, join) = failed_join(flows)
    claims = flows.take()["requeued"]

    more = continue_retry(flows, submitted, pages)
    flows.finish(claims, how)
    continue_retry(flows, submitted, 1000 if more else 0)

    if pages == 0 and how != "succeeded":  # the retry has found that it failed again
        flows.end("requeued")
        how = "succeeded"
    assert flows.states(requeued, other)[1] == "succeeded"
    if how == "succeeded":
        flows.end("join")
        assert flows.outcome(submitted) == "succeeded"
    else:
        assert flows.state(join) == "unmet"
        assert flows.outcome(submitted) == "failed"
    assert flows.fields(submitted)["left"] == "0"


@pytest.mark.parametrize("pages", range(10))
def test_a_join_waits_for_all_parents_during_a_retry(flows: FlowClient, pages: int) -> None:
    """Whenever these end."""
    first, bad = node("first"), node("bad")
    second = node("second", bad)
    join = node("join", first, second)
    submitted = flows.start(first, bad, second, join)
    claims = flows.take()
    flows.finish(claims["bad"], "failed")
    flows.finish(claims["first"], "failed")
    requeue_alone(flows, submitted, first)
    claims = flows.take()

    more = continue_retry(flows, submitted, pages)
    flows.finish(claims["first"])
    continue_retry(flows, submitted, 1000 if more else 0)
    flows.end("bad")
    assert flows.state(join) == "waiting"
    flows.end("second")
    flows.end("join")

    assert flows.outcome(submitted) == "succeeded"


@pytest.mark.parametrize("seed", range(12))
def test_tasks_that_end_during_a_retry_count_once(flows: FlowClient, seed: int) -> None:
    """They may end before the last page."""
    rng = random.Random(seed)
    roots = [node(f"root{n}") for n in range(3)]
    middle = [node(f"middle{n}", *rng.sample(roots, 2)) for n in range(3)]
    last = node("last", *middle)
    submitted = flows.start(*roots, *middle, last)
    flows.cancel(submitted)

    more, ended = True, []
    while more or flows.outcome(submitted) == "running":
        more = more and continue_retry(flows, submitted, 1)
        for key, claims in flows.take().items():
            ended.append(key)
            flows.finish(claims)

    assert sorted(ended) == sorted(each.key for each in (*roots, *middle, last))
    assert ended[-1] == "last"
    assert flows.outcome(submitted) == "succeeded"


def test_the_next_retry_completes_an_interrupted_one(flows: FlowClient) -> None:
    """It has its own nonce."""
    submitted, _ = failed_join(flows)
    continue_retry(flows, submitted, 2, "gone")
    assert flows.outcome(submitted) == "retrying"

    assert not continue_retry(flows, submitted, nonce="next")

    flows.end("requeued")
    flows.end("join")
    assert flows.outcome(submitted) == "succeeded"
    with pytest.raises(Conflict):
        continue_retry(flows, submitted, nonce="late")


def test_cancelling_during_a_retry_does_not_say_that_the_flow_has_ended(
    flows: FlowClient, shard: ShardClient
) -> None:
    """Callers ignore `flow-ended`, and this flow is about to run."""
    submitted, _ = failed_join(flows)
    continue_retry(flows, submitted, 2)

    with pytest.raises(Conflict, match="Cancel it again"):
        shard.run(calls.cancel(submitted.id))

    assert not continue_retry(flows, submitted)
    shard.run(calls.cancel(submitted.id))
    assert flows.outcome(submitted) == "cancelled"


@pytest.mark.parametrize("pages", range(1, 6))
def test_a_retry_goes_on_without_its_caller(flows: FlowClient, pages: int) -> None:
    """The caller dies between any two pages; the flow must not stay half retried."""
    submitted, _ = failed_join(flows)
    assert continue_retry(flows, submitted, pages)

    flows.shard.execute("ZADD", flows.shard.key("due"), "XX", 1, f"r{submitted.id}")
    run_due(flows.shard)

    flows.end("requeued")
    flows.end("join")
    assert flows.outcome(submitted) == "succeeded"


def test_tasks_outside_the_flow_count_a_parent_once(flows: FlowClient) -> None:
    """They still wait for their other parents."""
    good, bad = node("good"), node("bad")
    submitted = flows.start(good, bad)
    slow = flows.shard.enqueue(args={"key": "slow"})
    outside = task_request(args={"key": "outside"})
    flows.run(calls.add_dependent_task(outside, [Edge(good.id), Edge(slow)]))
    claims = flows.take()
    flows.finish(claims["good"])
    flows.finish(claims["bad"], "failed")

    continue_retry(flows, submitted)

    flows.end("bad")
    assert flows.shard.state(outside.id) == "waiting"
    flows.finish(claims["slow"])
    flows.end("outside")


def test_a_requeued_fallback_runs_instead_of_its_task(flows: FlowClient) -> None:
    """The task itself is not retried."""
    spare = node("spare", is_fallback=True)
    first = replace(node("first"), fallback=spare.id)
    child = node("child", first)
    submitted = flows.start(first, spare, child)
    flows.end("first", how="failed")
    flows.end("spare", how="failed")
    requeue_alone(flows, submitted, spare)

    continue_retry(flows, submitted)

    flows.end("spare")
    flows.end("child")
    assert flows.states(first, spare, child) == ["failed", "succeeded", "succeeded"]
    assert flows.outcome(submitted) == "succeeded"


@pytest.mark.parametrize("pages", range(1, 5))
def test_an_edge_added_during_a_retry_counts_once(flows: FlowClient, pages: int) -> None:
    """Its parent has ended already."""
    good, bad = node("good"), node("bad")
    submitted = flows.start(good, bad)
    claims = flows.take()
    flows.finish(claims["good"])
    flows.finish(claims["bad"], "failed")
    continue_retry(flows, submitted, 3)  # the flow runs again; who has ended has not told it yet
    more = continue_retry(flows, submitted, pages - 1)
    new: dict[str, Any] = flows.take()

    flows.add_tasks(submitted, node("child", after(good), after(bad)))
    continue_retry(flows, submitted, 1000 if more else 0)

    new.update(flows.take())
    assert sorted(new) == ["bad"]
    flows.finish(new["bad"])
    flows.end("child")
    assert flows.outcome(submitted) == "succeeded"


def test_an_added_task_without_parents_is_retried(flows: FlowClient) -> None:
    """Together with the flow."""
    holds = node("holds")
    submitted = flows.start(holds)
    grown = node("grown")
    flows.add_tasks(submitted, grown)
    claims = flows.take()
    flows.finish(claims["grown"], "failed")
    flows.finish(claims["holds"])

    flows.retry(submitted)

    flows.end("grown")
    assert flows.outcome(submitted) == "succeeded"


def test_what_a_cancel_has_left_to_do_does_not_fail_the_retry(flows: FlowClient) -> None:
    """A claim between two pages of the retry finds edges of the cancel that were not fired yet."""
    root = node("root")
    handlers = [node(f"c{n}", after(root, "failure")) for n in range(60)]
    submitted = flows.start(node("other"), root, *handlers)
    flows.cancel(submitted)
    call = calls.retry(submitted.id, retry_id=submitted.id, limit=1)
    flows.run(call)
    flows.shard.promote()
    assert not Audit(flows.shard.engine, dry_run=True).run().findings
    while flows.run(call).more:
        pass

    while claims := flows.take():
        for claim in claims.values():
            flows.finish(claim)

    assert flows.outcome(submitted) == "succeeded"


def test_no_task_of_a_flow_is_deleted_between_two_pages_of_its_retry(flows: FlowClient) -> None:
    """A later page is about to start it again."""
    nodes = [node(name) for name in "abc"]
    submitted = flows.start(*nodes)
    flows.cancel(submitted)
    assert continue_retry(flows, submitted, 1)

    assert flows.shard.delete(*(one.id for one in nodes)) == 0
    assert not continue_retry(flows, submitted)


def test_nobody_outside_adds_tasks_during_the_first_pass(flows: FlowClient) -> None:
    """The flow is being counted anew."""
    submitted, _ = failed_join(flows)
    continue_retry(flows, submitted, 1)

    with raises_code("flow-ended"):
        flows.add_tasks(submitted, node("new"))
    continue_retry(flows, submitted)


def test_a_late_repeat_of_a_retry_does_not_begin_another(flows: FlowClient) -> None:
    """The flow has failed again before the caller repeated its call."""
    first = node("first")
    submitted = flows.start(first)
    flows.end("first", how="failed")
    continue_retry(flows, submitted)
    flows.end("first", how="failed")

    call = calls.retry(submitted.id, retry_id="n", limit=2)

    assert not flows.run(call).more
    assert flows.state(first) == "failed"


@pytest.mark.parametrize(
    ("end", "state"), [("", "waiting"), ("succeeded", "ready"), ("failed", "unmet")]
)
def test_a_retried_node_looks_again_at_its_parent_outside_the_flow(
    flows: FlowClient, end: str, state: str
) -> None:
    """No pass of the retry visits that parent."""
    outside = flows.shard.enqueue(args={"key": "outside"})
    submitted = flows.start(node("holds"))
    child = node("child", Edge(outside))
    flows.add_tasks(submitted, child)
    held = flows.take()
    flows.shard.cancel(child.id)
    flows.finish(held["holds"], "failed")
    if end:
        flows.finish(held["outside"], end)

    flows.retry(submitted)

    assert flows.state(child) == state
    if not end:
        flows.finish(held["outside"])
        assert flows.state(child) == "ready"


@pytest.mark.parametrize(
    ("spare_ends", "states"),
    [
        ("failed", ["ready", "failed", "failed", "unmet"]),
        ("succeeded", ["ready", "failed", "succeeded", "succeeded"]),
    ],
)
def test_a_requeue_leaves_another_node_and_its_fallback_as_they_are(
    flows: FlowClient, spare_ends: str, states: list[str]
) -> None:
    """Only a retry of the whole flow runs them again."""
    requeued, spare = node("requeued"), node("spare", is_fallback=True)
    first = node("first", fallback=spare.id)
    child = node("child", first)
    submitted = flows.start(requeued, first, spare, child)
    flows.end("requeued", "first", how="failed")
    flows.end("spare", how=spare_ends)
    flows.end(*(["child"] if spare_ends == "succeeded" else []))

    flows.shard.requeue(requeued.id)
    flows.settle()

    assert flows.states(requeued, first, spare, child) == states
    flows.end("requeued")
    assert flows.outcome(submitted) == spare_ends
    assert flows.fields(submitted)["handled"] == "1"


def test_a_retry_finds_the_last_of_several_fallbacks(flows: FlowClient) -> None:
    """The second fallback has succeeded, so neither the task nor its first fallback runs again."""
    last = node("last", is_fallback=True)
    spare = node("spare", is_fallback=True, fallback=last.id)
    first = node("first", fallback=spare.id)
    submitted = flows.start(first, spare, last, node("bad"))
    flows.end("first", "bad", how="failed")
    flows.end("spare", how="failed")
    flows.end("last")

    flows.retry(submitted)
    flows.end("bad")

    assert flows.outcome(submitted) == "succeeded"
