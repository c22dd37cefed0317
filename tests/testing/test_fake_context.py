"""Handlers that are called as functions."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any

import pytest

import coordq
from coordq import INJECTED, Agent, Client, Context, CoordqError, Depends, Suspended
from coordq.errors import ApprovalRejected, InvalidArguments, TaskFailed
from coordq.testing import FakeContext
from tests.raising import raises_code

agent = Agent("shop")


@agent.task
def pack(box: int, shelf: Annotated[list[int], Depends(list)] = INJECTED) -> None:
    shelf.append(box)


@agent.task(queue="orders", max_attempts=7)
def ship(run: Context[Client], box: Any = 1) -> Any:
    run.progress(1, 2)
    run.log(f"{run.agent} {run.name} {run.queue} {run.attempt}/{run.max_attempts}")
    run.checkpoint((run.state or 0) + 1)
    run.sleep(3600)
    run.send("mailer", {"box": box})
    return run.wait_for(run.spawn(pack, {"box": box}))


@agent.task
async def refund(ctx: Context) -> Any:
    return (await ctx.wait_approval("ship")).value, await ctx.wait_signal("paid")


def test_it_records_what_a_handler_does() -> None:
    """A sync handler stays sync when an async test calls it."""
    ctx = FakeContext(attempt=2, state=4, results={"pack": "packed"})

    async def call() -> Any:
        return ship(ctx)

    assert asyncio.run(call()) == "packed"
    assert (ctx.state, ctx.logs, ctx.reports[0].fraction) == (5, ["shop ship orders 2/7"], 0.5)
    assert (ctx.spawned, ctx.published) == ([("pack", {"box": 1})], [("@mailer", {"box": 1})])


@pytest.mark.parametrize("handler", [refund, refund.__wrapped__], ids=["task", "function"])
def test_waits_get_the_given_answers(handler: Any) -> None:
    """None is an answer too; without one the run ends as in a worker."""
    assert asyncio.run(handler(FakeContext(approval=None, signals={"paid": 5}))) == (None, 5)
    with pytest.raises(ApprovalRejected):
        asyncio.run(handler(FakeContext(approval=ApprovalRejected("no"))))
    with pytest.raises(Suspended):
        asyncio.run(handler(FakeContext(approval=True)))


def test_spawned_tasks_are_checked_and_can_fail() -> None:
    """A test must not pass with a call that a worker would refuse."""
    with pytest.raises(InvalidArguments):
        ship(FakeContext(), "large")
    with pytest.raises(TaskFailed, match="torn"):
        ship(FakeContext(results={"pack": OSError("torn")}))
    with pytest.raises(Suspended):
        ship(FakeContext())


def test_the_client_is_the_given_one() -> None:
    """A unit test never reaches a real Redis by accident."""
    with coordq.connect("fake://") as client:
        assert FakeContext(client=client).client is client
    with pytest.raises(CoordqError, match="client="):
        _ = FakeContext().client


def test_injected_is_never_taken_for_a_value() -> None:
    """Both ways to end up without the dependency say what to do."""

    def forgot(shelf: list[int] = INJECTED) -> None: ...

    with pytest.raises(AttributeError, match="pass them as arguments"):
        pack(1)
    with raises_code("invalid-agent", match="no provider"):
        Agent("other").task(forgot)
