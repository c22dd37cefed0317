"""An answer belongs to one question, however often and in whatever version a handler runs."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context
from coordq.errors import Conflict, WaitExpired
from coordq.testing import InProcessWorker
from tests.waiting import wait_until

agent = Agent("asker")
deployed: list[tuple[str, str]] = []
"""The waits of `ask`, as signal and key; without a signal it is an approval."""


@agent.task
async def ask(ctx: Context) -> list[Any]:
    """Makes the waits of the deployed version."""
    return [
        await (ctx.wait_signal(signal, key=key) if signal else ctx.wait_approval(key))
        for signal, key in deployed
    ]


@agent.task(max_attempts=1)
async def rounds(ctx: Context) -> list[Any]:
    """Continues a loop from its checkpoint."""
    answers = list(ctx.state or [])
    first = await ctx.wait_approval("begin")
    while len(answers) < 6:
        answers += [await ctx.wait_approval("plan"), await ctx.wait_approval("deploy")]
        await ctx.checkpoint(answers)
    return [first, *answers]


@agent.task
async def two_children(ctx: Context) -> Any:
    """Waits for two tasks under one key; nobody runs the first."""
    with suppress(WaitExpired):
        await ctx.wait_for(await ctx.spawn("unknown"), key="k", timeout=0.01)
    return await ctx.wait_for(await ctx.spawn(ask), key="k")


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client with a worker."""
    deployed.clear()
    with coordq.connect(redis_url, namespace=namespace) as made, InProcessWorker(made, agent):
        yield made


def reach(client: Client, task_id: str, state: str = "suspended") -> None:
    """Wait until a task is in a state."""
    wait_until(lambda: client.tasks.get(task_id).state == state, what=f"a {state} task")


def answer(client: Client, task_id: str, value: Any, signal: str = "", key: str = "") -> None:
    """Answer the next wait, which must be this one."""
    reach(client, task_id)
    if signal:
        assert client.tasks.signal(signal, value) == 1
    else:
        client.tasks.approve(task_id, value=value, key=key)


def test_each_of_random_waits_gets_its_own_answer(client: Client) -> None:
    """Names and keys repeat across kinds, and a deploy adds a wait in front at any moment."""
    questions = [(name, key) for name in ("", "a", "b") for key in ("", "a", "approval.1", "a#1")]
    for rng in map(random.Random, range(15)):
        added, *others = rng.sample(questions, 4)
        deployed[:] = waits = rng.choices(others, k=5)
        handle, deploy_at = ask.enqueue(client), rng.randrange(5)
        for number, question in enumerate(waits):
            reach(client, handle.id)
            if number == deploy_at:
                deployed.insert(0, added)
            answer(client, handle.id, number, *question)
            if number == deploy_at:
                answer(client, handle.id, "added", *added)

        assert handle.result(60) == ["added", 0, 1, 2, 3, 4]


def test_a_loop_that_continues_from_a_checkpoint_asks_in_each_round(client: Client) -> None:
    """Also after a rejection and a requeue. The wait before the loop is not asked again."""
    handle = rounds.enqueue(client)
    for number, key in enumerate(["begin", *["plan", "deploy"] * 3]):
        if number == 3:
            reach(client, handle.id)
            client.tasks.reject(handle.id)
            reach(client, handle.id, "failed")
            client.tasks.retry(handle.id)
        answer(client, handle.id, number, key=key)

    assert handle.result(60) == list(range(7))


def test_an_approval_can_name_its_occurrence(client: Client) -> None:
    """Two people who approve the first one do not grant the second."""
    deployed[:] = [("", "deploy")] * 2
    handle = ask.enqueue(client)
    answer(client, handle.id, 1, key="deploy#1")

    with pytest.raises(Conflict, match="'deploy#2' now"):
        answer(client, handle.id, 1, key="deploy#1")
    assert "'deploy' (#2)" in client.tasks.why(handle.id)


def test_a_timeout_belongs_to_the_tasks_that_were_waited_for(client: Client) -> None:
    """The next wait has the same key, and other tasks."""
    assert two_children.enqueue(client).result(60) == []
