"""Callbacks tell how a flow really ended, each time, and a requeued node continues its flow."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest

import coordq
from coordq import Agent, Context, Flow, Reject
from coordq.testing import run_burst
from coordq.work.flows import calls
from coordq.work.flows.model import CompiledFlow, CompiledNode
from tests.forms import by_form
from tests.raising import raises_code
from tests.work.flows.flow_client import FlowClient, after, node
from tests.work.replay.waits.wait_helpers import suspend, wait
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import run_audit

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


def callbacks() -> list[CompiledNode]:
    """Both callbacks, each with the state that it tells as its key."""
    return [node("succeeded", callback_on="success"), node("failed", callback_on="failure")]


def random_nodes(rng: random.Random) -> list[CompiledNode]:
    """Nodes with all kinds of edges, some with a fallback."""
    kinds = [("success", policy) for policy in ("fail", "fail", "skip", "continue")]
    kinds += [("failure", "fail"), ("always", "fail")]
    nodes: list[CompiledNode] = []
    for number in range(6):
        parents = rng.sample([s for s in nodes if not s.is_fallback], min(number, rng.randrange(3)))
        edges = [after(parent, *rng.choice(kinds)) for parent in parents]
        spare = [node(f"spare{number}", is_fallback=True)] if rng.random() < 0.3 else []
        nodes += [node(f"s{number}", *edges, fallback=spare[0].id if spare else None), *spare]
    return nodes


def run_randomly(
    flows: FlowClient, flow: CompiledFlow, nodes: list[CompiledNode], rng: random.Random
) -> Counter[str]:
    """Run a flow to its end, with failures, spawns and requeues. Returns the runs by key."""
    runs: Counter[str] = Counter()
    while claims := flows.take():
        for key, claim in claims.items():
            runs[key] += 1
            if key in ("succeeded", "failed"):
                assert "waiting" not in flows.states(*nodes)
            elif "outcome" not in flows.fields(flow) and rng.random() < 0.3:
                nodes.append(node(f"spawned{len(nodes)}"))
                flows.add_tasks(flow, nodes[-1], added_by=claim.key)
                if dead := [one.id for one in nodes if flows.state(one) == "failed"]:
                    flows.shard.requeue(rng.choice(dead))
            flows.finish(claim, rng.choice(("succeeded", "succeeded", "failed")))
    return runs


@pytest.mark.has_long_form
@pytest.mark.parametrize("seed", range(by_form(short=6, long=100)))
def test_each_end_of_a_random_flow_runs_its_callback_once(flows: FlowClient, seed: int) -> None:
    """Whatever fails, is skipped, spawned, requeued or retried; nothing succeeds twice."""
    rng = random.Random(seed)
    nodes = random_nodes(rng)
    flow = flows.start(*nodes, *callbacks())
    while True:
        assert run_audit(flows.shard, dry_run=True).findings == []
        done = {one.key for one in nodes if flows.state(one) == "succeeded"}
        runs, outcome = run_randomly(flows, flow, nodes, rng), flows.outcome(flow)

        assert (runs[outcome], runs["succeeded"] + runs["failed"]) == (1, 1)
        assert not done & runs.keys()
        if outcome == "succeeded":
            return
        dead = [one.id for one in nodes if flows.state(one) == "failed"]
        assert dead
        if rng.random() < 0.3:
            flows.retry(flow, limit=rng.choice((1, 500)))
        else:
            flows.shard.requeue(rng.choice(dead))


def test_a_requeue_runs_only_its_node_and_those_after_it(flows: FlowClient) -> None:
    """The flow is larger than one call may look at; a repeated requeue changes nothing."""
    chosen, other = node("chosen"), node("other")
    children = [node(f"child{n}", chosen) for n in range(250)]
    flow = flows.start(chosen, other, *children, *callbacks())
    flows.end("chosen", "other", how="failed")
    flows.end("failed")

    assert [flows.shard.requeue(chosen.id) for _ in range(2)] == [["ok"], ["ready"]]

    flows.end("chosen")
    flows.end(*(child.key for child in children))
    flows.end("failed")
    assert (flows.outcome(flow), flows.state(other)) == ("failed", "failed")


def test_a_requeued_node_may_spawn_while_its_flow_is_counted_anew(flows: FlowClient) -> None:
    """The first pass over a large flow takes several calls."""
    bad = node("bad")
    flow = flows.start(bad, node("tidy", after(bad, "failure")))
    flows.cancel(flow)
    flows.shard.requeue(bad.id)
    claim = flows.take()["bad"]
    assert flows.run(calls.retry(flow.id, retry_id="n", limit=1)).more

    flows.add_tasks(flow, node("spawned"), added_by=claim.key)

    flows.retry(flow)
    flows.finish(claim)
    flows.end("spawned")
    assert flows.outcome(flow) == "succeeded"


def test_a_requeued_node_may_wait_for_another_one(flows: FlowClient) -> None:
    """Both are requeued while the flow still runs."""
    parent, child = node("parent"), node("child")
    flow = flows.start(parent, child, node("slow"))
    claims = flows.take()
    flows.finish(claims["child"], "failed")
    flows.finish(claims["parent"], "failed")
    flows.shard.requeue(parent.id, child.id)
    claims |= flows.take()

    suspend(flows.shard, claims["parent"], wait("tasks", ids=(child.id,)))
    flows.finish(claims["child"])
    flows.finish(claims["slow"])

    flows.end("parent")
    assert flows.outcome(flow) == "succeeded"


@pytest.mark.parametrize("in_flow", [False, True])
def test_a_new_wait_gets_the_next_end_of_a_requeued_task(
    flows: FlowClient, *, in_flow: bool
) -> None:
    """Its first end has answered an earlier wait."""
    if in_flow:
        flows.start(node("parent"), node("child"))
    else:
        for key in ("parent", "child"):
            flows.shard.enqueue(args={"key": key})
    for how in ("failed", "succeeded"):
        claims = flows.take()
        suspend(flows.shard, claims["parent"], wait("tasks", ids=(claims["child"].id,)))
        flows.finish(claims["child"], how)
        if how == "failed":
            flows.shard.requeue(claims["child"].id)

    flows.end("parent")


@pytest.mark.parametrize("field", ["key", "name"])
@pytest.mark.parametrize("text", ["{id}", '"ids":["{id}"]'])
def test_an_id_in_the_text_of_a_wait_does_not_wake_its_task(
    flows: FlowClient, field: str, text: str
) -> None:
    """A signal is often named after a task, for which the handler may have waited before."""
    parent = node("parent")
    child = node("child")
    flows.start(parent, child)
    claims = flows.take()
    suspend(flows.shard, claims["parent"], wait("tasks", ids=(child.id,)))
    flows.finish(claims["child"], "failed")
    flows.shard.requeue(child.id)
    claims = flows.take()
    signal = wait("signal", "second", name="go") | {field: text.format(id=child.id)}
    assert suspend(flows.shard, claims["parent"], signal) == "ok"

    flows.finish(claims["child"])

    assert not flows.take()


def test_a_failure_that_a_handler_waited_for_stays_handled(flows: FlowClient) -> None:
    """The handler has succeeded, and does not run again to handle it."""
    parent, child, bad = node("parent"), node("child"), node("bad")
    flow = flows.start(parent, child, bad)
    claims = flows.take()
    suspend(flows.shard, claims["parent"], wait("tasks", ids=(child.id,)))
    flows.finish(claims["child"], "failed")
    flows.finish(claims["bad"], "failed")
    flows.end("parent")

    flows.shard.requeue(bad.id)

    flows.end("bad")
    assert flows.outcome(flow) == "succeeded"


@pytest.mark.parametrize("callback_died", [False, True])
def test_a_callback_that_runs_during_a_requeue_runs_again(
    flows: FlowClient, *, callback_died: bool
) -> None:
    """It has not ended yet, or is requeued together with the node."""
    bad, (_, page) = node("bad"), callbacks()
    flow = flows.start(bad, page)
    flows.end("bad", how="failed")
    if callback_died:
        flows.end("failed", how="failed")

    flows.shard.requeue(bad.id, page.id)

    flows.end("bad", "failed", how="failed")
    flows.end("failed")
    assert flows.outcome(flow) == "failed"


def test_nothing_changes_the_outcome_that_a_callback_tells(flows: FlowClient) -> None:
    """Neither a late task nor a cancellation. One that comes earlier runs no callback."""
    flow = flows.start(node("only"), *callbacks())
    flows.cancel(flow, limit=1)
    assert (flows.outcome(flow), flows.take()) == ("cancelled", {})
    flows.retry(flow)
    flows.end("only")

    with raises_code("flow-ended"):
        flows.add_tasks(flow, node("late"))
    flows.cancel(flow, limit=1)

    assert flows.outcome(flow) == "succeeded"


agent = Agent("ends")
pages: list[Any] = []


@agent.task
async def give(value: Any = None) -> Any:
    """Returns its argument, unless that is "bad"."""
    if value == "bad":
        raise Reject("no")
    return value


@agent.task
async def send_page(cause: str) -> None:
    """Records a page."""
    pages.append(cause)


@agent.task
async def alert(ctx: Context) -> None:
    """Pages by a task and by a message."""
    cause = (await ctx.client.flows.get(ctx.flow_id or "")).cause
    await ctx.publish("pages", cause, key="page")
    await ctx.wait_for(await ctx.spawn(send_page, {"cause": cause}, key="page"))


def test_a_callback_spawns_and_publishes_anew_at_each_end(redis_url: str, namespace: str) -> None:
    """It knows the cause, a task of a map in an included flow."""
    inner, flow = Flow("inner"), Flow("f")
    inner.map(give, inner.task(give, {"value": [1, "bad"]}), into="value", key="each")
    flow.include(inner)
    flow.on_failure(alert)
    with coordq.connect(redis_url, namespace=namespace) as client:
        handle = client.flows.run(flow)
        with client.bus.subscribe("pages") as subscription:
            for _ in range(2):
                run_burst(client, agent)
                assert subscription.receive(timeout=20)
                handle.retry()

    assert pages == ["inner.each.1: Reject: no"] * 2


@pytest.mark.parametrize("has_clean_up", [False, True])
def test_a_cancelled_last_node_fails_its_flow(
    redis_url: str, namespace: str, *, has_clean_up: bool
) -> None:
    """Its work was not done, so nobody may be told of a success."""
    flow = Flow("f")
    last = flow.task(give, key="last")
    if has_clean_up:
        flow.task(give, after=last, on="failure")
    flow.on_success(give, key="cheer")
    with coordq.connect(redis_url, namespace=namespace) as client:
        handle = client.flows.run(flow)
        client.tasks.cancel(handle.describe().node("last").id, reason="too dear")
        view = handle.describe()

    assert (view.state, view.node("cheer").state) == ("failed", "skipped")
    assert view.cause == "last: cancelled: too dear"


@agent.task
async def tolerate(ctx: Context) -> None:
    """Cancels one child, and waits for two others only after they have failed."""
    await ctx.client.tasks.cancel(await ctx.spawn("delegate", {"depth": 0}))
    bad = await ctx.spawn(give, {"value": "bad"})
    never = await ctx.spawn(give, after=[bad])
    await ctx.wait_approval("go")
    for _ in range(2):
        await ctx.wait_for([bad, never], return_errors=True)


@agent.task
async def delegate(ctx: Context, depth: int) -> None:
    """Waits for a chain of descendants, the last of which waits for a signal."""
    if depth:
        await ctx.wait_for(await ctx.spawn("delegate", {"depth": depth - 1}))
    else:
        await ctx.wait_signal("go")


@pytest.mark.parametrize("then", ["", "requeue", "retry"])
def test_what_handlers_cope_with_does_not_fail_a_flow(
    redis_url: str, namespace: str, then: str
) -> None:
    """It hides no other failure, and outlasts the requeue of a node with cancelled descendants."""
    flow = Flow("f")
    flow.task(tolerate, key="tolerant")
    flow.task(delegate, {"depth": 2}, key="other")
    with coordq.connect(redis_url, namespace=namespace) as client:
        handle = client.flows.run(flow)
        run_burst(client, agent)
        client.tasks.approve(handle.describe().node("tolerant").id)
        other = handle.describe().node("other").id
        if then:
            client.tasks.cancel(other)
            run_burst(client, agent)
            assert handle.describe().state == "failed"
        if then == "requeue":
            client.tasks.retry(other)
        elif then == "retry":
            handle.retry()
        client.tasks.signal("go", ttl=600)
        run_burst(client, agent)

        assert handle.describe().state == "succeeded"
