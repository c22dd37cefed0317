"""Audits, requeues and timeouts that come between two calls of a divided operation."""

from __future__ import annotations

import pytest

from coordq.work.flows import calls
from coordq.work.flows.model import CompiledNode, Edge
from coordq.work.flows.status.calls import cleanup
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.audit.calls import repair_inconsistency
from coordq.work.tasks.calls.maintenance import promote_due
from tests.work.flows.flow_client import FlowClient, after, node
from tests.work.flows.test_staging import add_calls, run_all, run_ready
from tests.work.replay.waits.wait_helpers import suspend, suspended_task, wait
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


def add_outside(flows: FlowClient, *parents: CompiledNode) -> str:
    """Enqueues a task without a flow that runs after these nodes, however they end."""
    request = task_request("outside")
    flows.run(calls.add_dependent_task(request, [Edge(one.id, "always") for one in parents]))
    return request.id


def test_staged_nodes_are_no_orphans(flows: FlowClient) -> None:
    """Also not for an audit that has read the edges before the last call, and acts after it."""
    parent = node("parent")
    submitted = flows.start(parent)
    added = [node(f"n{n}", parent) for n in range(60)]
    *staging, last = add_calls(submitted, added)
    run_all(flows, staging)

    assert not Audit(flows.shard.engine).run().findings
    flows.run(last)
    suspects = [("orphan", f"{added[0].id} 0 ")]
    assert not flows.run(repair_inconsistency(0, suspects, epoch=None, dry_run=False))

    assert len(run_ready(flows)) == 61


@pytest.mark.parametrize("is_added", [True, False])
def test_staged_edges_last_as_long_as_their_nodes(flows: FlowClient, *, is_added: bool) -> None:
    """If they expired first, no repetition could add the nodes until a supervisor deleted them."""
    parent = node("parent")
    join = node("join", parent)
    submitted = flows.start(parent, join)
    added = [node(f"n{n}", parent) for n in range(60)]
    *staging, last = add_calls(submitted, added, (join, after(added[0])))
    run_all(flows, staging)
    (key,) = (key for key in flows.shard.keys_of_shard() if "staged-edges" in key)
    assert flows.shard.execute("TTL", key) == -1

    if is_added:
        flows.run(last)
    else:
        flows.shard.execute("ZADD", flows.shard.key("flows:ended"), 1, staging[0].args[0])
        while flows.run(cleanup(0)).due_in_ms == 0:
            pass

    assert not flows.shard.execute("EXISTS", key)


def test_a_wait_that_ends_during_a_long_search_closes_no_cycle(flows: FlowClient) -> None:
    """The two waits never exist at the same time."""
    shard, first = flows.shard, node("first")
    flows.start(first)
    held = flows.take()["first"]
    middle = suspended_task(shard, wait("tasks", ids=(first.id,)), timeout_ms=60_000).id
    last = shard.claim_by_id(shard.enqueue("last"))
    sleeper = suspended_task(shard, wait("time"), timeout_ms=60_000).id
    removed_edges = [f"{'0' * 22}ai"] * 1000
    shard.execute("RPUSH", shard.key(f"children:{first.id}"), *removed_edges)
    suspend(shard, held, wait("tasks", ids=(sleeper, last.id)))
    search = shard.key(f"cycle-search:{first.id}{first.id}")
    flows.run(promote_due(0))
    assert shard.execute("HEXISTS", search, middle)

    shard.make_due(f"z{middle}", ago_ms=60_000)
    flows.run(promote_due(0))
    suspend(shard, shard.claim_by_id(middle), wait("time", "nap"), timeout_ms=60_000)
    suspend(shard, last, wait("tasks", ids=(middle,)))
    assert shard.execute("EXISTS", search)
    flows.settle()

    assert shard.state(first.id) == "suspended"


@pytest.mark.parametrize("state", ["ready", "waiting"])
def test_a_requeued_node_may_wait_for_a_node_that_came_after_it(
    flows: FlowClient, state: str
) -> None:
    """That node was told of its first end, and does not wait for it any more."""
    parent, slow = node("parent"), node("slow")
    child = node("child", after(parent, "always"), *([slow] if state == "waiting" else []))
    other = node("other", slow)
    flows.start(parent, slow, child, other)
    flows.finish(flows.take()["parent"], "failed")
    flows.shard.requeue(parent.id)

    what = wait("tasks", ids=(child.id, other.id))
    suspend(flows.shard, flows.shard.claim_by_id(parent.id), what)

    assert flows.states(parent, child) == ["suspended", state]


def test_a_retry_tells_only_those_tasks_outside_that_came_after_a_requeue(
    flows: FlowClient,
) -> None:
    """An earlier one would count the node twice, and start before its other parent has ended."""
    parent, holds, slow = node("parent"), node("holds"), node("slow")
    flows.start(parent, holds)
    flows.start(slow)
    held = flows.take()
    earlier = add_outside(flows, parent, slow)
    flows.finish(held["parent"], "failed")
    flows.shard.requeue(parent.id)
    later = add_outside(flows, parent)

    flows.finish(held["holds"], "failed")
    flows.end("parent")
    flows.settle()

    assert [flows.shard.state(one) for one in (earlier, later)] == ["waiting", "ready"]


def test_a_task_that_waits_for_the_second_pass_of_a_retry_is_no_orphan(flows: FlowClient) -> None:
    """It is outside the flow, so the state of its own flow does not say that."""
    done = node("done")
    submitted = flows.start(done, node("fails"))
    held = flows.take()
    flows.finish(held["done"])
    flows.finish(held["fails"], "failed")
    page = calls.retry(submitted.id, retry_id="again", limit=1)
    flows.run(page)
    outside = add_outside(flows, done)

    assert not Audit(flows.shard.engine).run().findings
    while flows.run(page).more:
        pass

    assert flows.shard.state(outside) == "ready"
