"""A signal that comes early is kept, and an approval that comes late answers no other request."""

from __future__ import annotations

import pytest

import coordq
from coordq import Agent, Client, Context, Flow
from coordq.errors import Conflict
from coordq.testing import run_burst
from coordq.work.tasks._sync.signals import send_signal

agent = Agent("contracts")


@agent.task
async def collect(ctx: Context) -> list[str]:
    """Returns the values of the signals that are there."""
    values = []
    while (first := await ctx.wait_first(signals=["signed"], timeout=0)).kind == "signal":
        values.append(first.value)
    return values


@agent.task
async def wait_twice(ctx: Context) -> list[str]:
    return [await ctx.wait_signal("signed"), await ctx.wait_signal("signed")]


@agent.task
async def review(ctx: Context, keys: list[str], *, as_new: bool = False) -> None:
    for number, key in enumerate(keys):
        await ctx.wait_approval(key, proposal=number)
        if as_new:
            await ctx.continue_as_new({"keys": keys})


def test_an_early_signal_reaches_only_the_tasks_that_existed(client: Client) -> None:
    earlier = [wait_twice.enqueue(client), collect.enqueue(client)]
    assert client.tasks.signal("signed", "ann") == 0
    between = collect.enqueue(client)
    client.tasks.signal("signed", "bob")
    client.tasks.signal("signed", "nobody", ttl=0)
    later = collect.enqueue(client)

    run_burst(client, agent)

    assert [handle.result(30) for handle in earlier] == [["ann", "bob"]] * 2
    assert (between.result(30), later.result(30)) == (["bob"], [])


@pytest.mark.integration
def test_signals_with_and_without_a_ttl_keep_their_order(sharded_url: str) -> None:
    with coordq.connect(sharded_url) as client:
        handles = [collect.enqueue(client) for _ in range(4)]
        for value, ttl in (("a", None), ("b", 60), ("c", None)):
            client.tasks.signal("signed", value, ttl=ttl)

        run_burst(client, agent)

        assert [handle.result(30) for handle in handles] == [["a", "b", "c"]] * 4


@pytest.mark.integration
def test_a_repeated_signal_that_has_woken_a_task_is_not_kept(client: Client) -> None:
    """The repeat wakes nobody, as after a lost reply."""
    handle = wait_twice.enqueue(client)
    run_burst(client, agent)

    woken = [send_signal(client.engine, "signed", "ann", ttl=None, nonce="n") for _ in range(2)]
    run_burst(client, agent)

    assert (woken, handle.describe().state) == ([1, 0], "suspended")


@pytest.mark.integration
def test_a_node_gets_a_signal_that_came_before_its_turn(client: Client) -> None:
    flow = Flow("contract")
    flow.signal("signed", after=flow.approval("send", "Send it?"))
    handle = client.flows.run(flow)

    client.tasks.signal("signed", "ann")
    client.tasks.approve(handle.id, "send")

    assert "ann" in str(handle.result(30))


@pytest.mark.integration
def test_the_oldest_early_signal_makes_room(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    handle = wait_twice.enqueue(client)
    for number in range(1001):
        client.tasks.signal("signed", str(number))

    run_burst(client, agent)

    assert handle.result(30) == ["1", "2"]
    assert caplog.text.count("the oldest is deleted") == 1


@pytest.mark.parametrize(
    ("keys", "answer", "as_new"),
    [
        (["clerk", "manager"], {}, False),
        pytest.param(["pay", "pay"], {"key": "pay"}, False, marks=pytest.mark.integration),
        pytest.param(["pay"], {"key": "pay#1"}, True, marks=pytest.mark.integration),
    ],
)
def test_a_repeated_answer_does_not_reach_the_next_request(
    client: Client, keys: list[str], answer: dict[str, str], *, as_new: bool
) -> None:
    task_id = review.enqueue(client, keys, as_new=as_new).id
    run_burst(client, agent)
    client.tasks.approve(task_id, **answer)
    run_burst(client, agent)

    for repeat in (client.tasks.approve, client.tasks.reject):
        with pytest.raises(Conflict, match="name the request that you have seen"):
            repeat(task_id, **answer)

    (request,) = client.tasks.approvals(task_id)
    assert f"--request {request.id}" in client.tasks.why(task_id)
    client.tasks.approve(task_id, request=request.id)


@pytest.mark.integration
def test_a_late_answer_does_not_reach_the_request_after_a_timeout(client: Client) -> None:
    escalating = Agent("escalating")

    @escalating.task
    async def escalate(ctx: Context) -> None:
        await ctx.wait_first(approvals={"clerk": None}, timeout=0)
        await ctx.wait_approval("manager")

    task_id = escalate.enqueue(client).id
    run_burst(client, escalating)

    with pytest.raises(Conflict, match="name the request"):
        client.tasks.approve(task_id)
    client.tasks.approve(task_id, key="manager")
