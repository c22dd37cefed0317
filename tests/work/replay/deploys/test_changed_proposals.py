"""A person is asked again when a deploy or a rollback changes the proposal."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coordq import Client, Context
from coordq.errors import ApprovalRejected, Conflict, WaitExpired
from coordq.testing import InProcessWorker
from tests.approvals import approve_pending
from tests.work.replay.deploys.releases import begin, problem_of, release, run

pytestmark = pytest.mark.integration


def proposing(cents: int, timeout: float | None = None) -> Callable[..., Any]:
    """Returns a handler that pays unless somebody says no."""

    async def handler(ctx: Context) -> str:
        try:
            await ctx.wait_approval("refund", proposal=cents, timeout=timeout)
        except ApprovalRejected:
            return "rejected"
        except WaitExpired:
            pass
        return await ctx.step("pay", str, cents)

    return handler


def test_a_changed_proposal_is_asked_for_again(client: Client) -> None:
    """Later runs go past the first answer."""
    handle = begin(client, proposing(45))
    client.tasks.approve(handle.id)
    assert run(client, handle, proposing(50)).state == "suspended"
    approve_pending(client, handle.id)

    assert run(client, handle, proposing(50)).result == "50"


@pytest.mark.parametrize(
    "answers", ["approve approve reject", "approve reject approve", "reject reject approve"]
)
def test_a_rollback_asks_again_too(client: Client, answers: str) -> None:
    """The first answer was overtaken by the second, so neither it nor a late click counts."""
    first, second, third = (getattr(client.tasks, answer) for answer in answers.split())
    handle = begin(client, proposing(45))
    (request,) = client.tasks.approvals(handle.id)
    first(handle.id)
    run(client, handle, proposing(50))
    second(handle.id, request=client.tasks.approvals(handle.id)[0].id)

    assert not run(client, handle, proposing(45)).held
    assert [one.proposal for one in client.tasks.approvals(handle.id)] == [45]
    with pytest.raises(Conflict):
        first(handle.id, request=request.id)
    third(handle.id, request=client.tasks.approvals(handle.id)[0].id)

    expected = "45" if answers.endswith("approve") else "rejected"
    assert run(client, handle, proposing(45)).result == expected


def test_a_rejection_stands_if_nobody_answers_after_the_rollback(client: Client) -> None:
    """Silence does not overrule a person."""
    handle = begin(client, proposing(45))
    client.tasks.reject(handle.id)
    run(client, handle, proposing(50))
    approve_pending(client, handle.id)

    with InProcessWorker(client, release(proposing(45, timeout=0.01))):
        assert handle.result(60) == "rejected"


def test_a_task_that_has_acted_on_the_answer_says_why_it_is_held(client: Client) -> None:
    """The keys are the same as before, so they alone would not show what has changed."""

    def paying(cents: int) -> Callable[..., Any]:
        async def handler(ctx: Context) -> None:
            await proposing(cents)(ctx)
            await ctx.wait_approval("close")

        return handler

    handle = begin(client, paying(45))
    client.tasks.approve(handle.id)
    run(client, handle, paying(45))
    approve_pending(client, handle.id)

    problem = problem_of(run(client, handle, paying(50)))
    assert problem.endswith("asked for the approval 'refund' again, with another proposal")
