"""Tests in which order a worker serves queues that all have tasks."""

from __future__ import annotations

import pytest

from coordq import Agent, Client, Context
from coordq.interfaces.cli.param_types import QUEUES
from coordq.testing import run_burst
from coordq.work.worker.settings import format_queues

pytestmark = pytest.mark.integration


def order_of_starts(client: Client, *, queues: tuple[str, ...] | None = None) -> str:
    """Runs four tasks in each of the queues a, b and c, and returns the queue of each start."""
    agent = Agent("sorter")
    starts = []

    async def note(ctx: Context) -> None:
        starts.append(ctx.queue)

    for queue in "abc":
        task = agent.task(name=f"note_{queue}", queue=queue)(note)
        for _ in range(4):
            task.enqueue(client)
    run_burst(client, agent, queues=queues, concurrency=1)
    return "".join(starts)


def test_queues_take_turns_by_default(client: Client) -> None:
    """The spelling of a name must not decide which work waits behind a backlog."""
    order = order_of_starts(client)

    assert order == order[:3] * 4


def test_a_list_without_weights_is_a_strict_order(client: Client) -> None:
    """Users of RQ and Sidekiq list the most important queue first."""
    assert order_of_starts(client, queues=("c", "a", "b")) == "ccccaaaabbbb"


@pytest.mark.parametrize("text", ["a,b", "a:1,b:1", "a:3,b"])
def test_queues_are_passed_on_as_they_were_given(text: str) -> None:
    """If `coordq dev` or `fleet up` added weights, a strict order would turn into equal shares."""
    assert format_queues(QUEUES.convert(text, None, None)) == text
