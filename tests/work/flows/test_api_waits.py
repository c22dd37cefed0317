"""Flow nodes that wait for an approval, a signal or a timer; and invalid calls on flows."""

from __future__ import annotations

import asyncio

import pytest

import coordq
from coordq import Client, Flow
from coordq.engine import keys
from coordq.errors import (
    Conflict,
    FlowFailed,
    FlowNotFound,
    InvalidFlow,
    InvalidOption,
    ReadOnly,
    TaskNotFound,
)
from coordq.work.flows.api import to_compiled
from tests.work.manual_worker import claim_task, succeed


def chain(*names: str) -> Flow:
    """Returns a flow of sequential nodes with these keys."""
    flow = Flow("chain")
    flow.chain(*(("job", None, {"key": name}) for name in names))
    return flow


def test_an_approval_is_answered_once(client: Client) -> None:
    """The task's log has the approver and the note; a second answer is refused."""
    flow = Flow("ask")
    flow.approval("ship")
    handle = client.flows.run(flow)
    asked = handle.describe().node("ship")

    client.tasks.approve(asked.id, by="ada", note="fine", value=[1])

    assert handle.result(timeout=60) == {"ship": [1]}
    assert "approved by ada: fine" in client.tasks.logs(asked.id)
    with pytest.raises(Conflict):
        client.tasks.reject(asked.id)


def test_a_node_is_answered_by_its_key(url: str) -> None:
    """Both clients accept a key, and the lookup reads beyond the first page."""
    flow = Flow("ask")
    flow.approval("ship")
    flow.approval("bill")
    flow.map("job", ({"n": n} for n in range(101)), key="part")

    async def refuse(flow_id: str) -> None:
        async with coordq.connect_async(url) as other:
            await other.tasks.reject(flow_id, "bill", by="bob")

    with coordq.connect(url) as client:
        handle = client.flows.run(flow)
        client.tasks.approve(handle.id, "ship", value=7)
        asyncio.run(refuse(handle.id))

        view = handle.describe()
        assert client.tasks.get(view.node("ship").id).result == 7
        assert view.node("bill").state == "failed"
        with pytest.raises(TaskNotFound, match=r"has no task 'shop'; did you mean 'ship'\? `"):
            client.tasks.approve(handle.id, "shop")
        with pytest.raises(Conflict, match=view.node("part.100").id):
            client.tasks.approve(handle.id, "part.100")
        with pytest.raises(FlowNotFound):
            client.tasks.approve(coordq.new_id(), "ship")
        with pytest.raises(TaskNotFound, match="is flow 'ask', not a task"):
            client.tasks.approve(handle.id)


def test_a_rejection_fails_the_node(client: Client) -> None:
    """The flow treats it like any other failure."""
    flow = Flow("ask")
    flow.approval("ship")
    handle = client.flows.run(flow)

    client.tasks.reject(handle.describe().node("ship").id, by="bob", note="too early")

    with pytest.raises(FlowFailed, match="too early"):
        handle.result(timeout=60)


def test_a_signal_wakes_waiting_nodes_on_every_shard(sharded_url: str) -> None:
    """The sender need not know the shard of a flow."""
    with coordq.connect(sharded_url) as client:
        handles = []
        for _ in range(4):
            flow = Flow("mail")
            flow.signal("reply")
            handles.append(client.flows.run(flow))

        assert len({handle.id[9:11] for handle in handles}) == 4
        assert client.tasks.signal("reply", "hi") == 4
        assert [handle.result(timeout=60) for handle in handles] == [{"reply": "hi"}] * 4
        assert len(client.flows.list()) == 4


def test_a_timer_wakes_an_idle_worker(client: Client) -> None:
    """A blocked worker needs a marker to learn of the new due time."""
    flow = Flow("late")
    flow.timer(3600)

    client.flows.run(flow)

    key = keys.marker(keys.root(client.namespace, 0), "default", "*")
    assert client.engine.execute(0, "ZCARD", key) == 1


def test_why_names_the_dependencies_or_the_approval(client: Client) -> None:
    """It gives the key and state of each dependency, or the command that approves."""
    flow = Flow("why")
    parts = flow.map("job", [{"n": 1}, {"n": 2}], key="part")
    flow.approval("ship", after=flow.join("job", parts, key="sum"))
    handle = client.flows.run(flow)
    ids = {node.key: node.id for node in handle.describe().nodes}
    held = claim_task(client)

    explanation = client.tasks.why(ids["sum"])
    assert explanation.startswith(
        "It waits for 2 of 2 tasks to end: part.0 (running), part.1 (ready)."
    )
    succeed(client, held)
    assert "1 of 2 tasks to end: part.1 (ready)." in client.tasks.why(ids["sum"])
    assert "waits for another task to end: sum (waiting)." in client.tasks.why(ids["ship"])
    succeed(client, claim_task(client))
    succeed(client, claim_task(client))
    assert f"for an approval: `coordq approve {ids['ship']}`" in client.tasks.why(ids["ship"])


def test_invalid_flow_arguments_are_refused(client: Client) -> None:
    """A wrong id, state, format or flow raises a specific error."""
    for wrong in ("x", coordq.new_id()):
        with pytest.raises(FlowNotFound):
            client.flows.get(wrong)
        with pytest.raises(FlowNotFound):
            client.flows.result(wrong)
        with pytest.raises(FlowNotFound):
            client.flows.cancel(wrong)
    with pytest.raises(InvalidOption, match="state='odd'"):
        client.flows.list(state="odd")
    with pytest.raises(InvalidOption, match="format='png'"):
        client.flows.graph(chain("a"), format="png")
    with pytest.raises(InvalidFlow, match="is not a flow"):
        client.flows.run("chain")  # type: ignore[arg-type]


def test_a_read_only_fleet_refuses_flows(client: Client) -> None:
    """`force=True` overrides that."""
    client.fleet.set_read_only(on=True, reason="moving")

    with pytest.raises(ReadOnly):
        client.flows.run(chain("a"))
    assert client.flows.run(chain("a"), force=True).summary().state == "running"


def test_flows_are_spread_over_the_shards() -> None:
    """Round-robin placement keeps one shard from getting all flows."""
    shards = {to_compiled(chain("a"), 3).shard for _ in range(6)}

    assert shards == {0, 1, 2}


async def test_the_async_client_waits_for_a_flow(client: Client, url: str) -> None:
    """It also gets the result of a flow that has already finished."""
    async with coordq.connect_async(url) as aclient:
        handle = await aclient.flows.run(chain("a"))
        waiting = handle.result(timeout=60)
        succeed(client, claim_task(client), 1)

        assert await waiting == {"a": 1}
        assert await handle.result() == {"a": 1}
        second = await aclient.tasks.enqueue("job", depends_on=[ready_task_id(client)])
        assert (await second.describe()).state == "waiting"


def ready_task_id(client: Client) -> str:
    """Enqueues a task and returns its id."""
    return client.tasks.enqueue("job").id


def test_the_approvals_of_a_flow_are_those_of_its_nodes(client: Client) -> None:
    """An empty list would say that the flow waits for nobody."""
    flow = Flow("ask")
    flow.approval("ship")
    flow.timer(600)
    handle = client.flows.run(flow)
    client.flows.run(flow)

    (request,) = client.tasks.approvals(handle.id)

    assert request.task_id == handle.describe().node("ship").id


def test_a_late_answer_does_not_decide_the_request_of_a_retried_flow(client: Client) -> None:
    """The person has seen the request from before the retry."""
    flow = Flow("ask")
    flow.approval("ship")
    handle = client.flows.run(flow)
    (first,) = client.tasks.approvals(handle.id)
    client.tasks.reject(first.task_id, request=first.id)
    client.flows.retry(handle.id)

    with pytest.raises(Conflict, match="waits for another request now"):
        client.tasks.approve(first.task_id, request=first.id)

    (second,) = client.tasks.approvals(handle.id)
    client.tasks.approve(second.task_id, request=second.id, value="go")
    assert handle.result(timeout=5) == {"ship": "go"}
