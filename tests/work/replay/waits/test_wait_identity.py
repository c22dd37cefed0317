"""An answer belongs to one question, however often and in whatever version a handler runs."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context
from coordq.errors import Conflict, InvalidInput, TaskFailed, WaitExpired
from coordq.testing import InProcessWorker
from tests.approvals import approve_pending, reject_pending
from tests.forms import by_form
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

agent = Agent("asker")
deployed: list[tuple[str, str]] = []
"""The waits of `ask`, as signal and key; without a signal it is an approval."""


@agent.task
async def ask(ctx: Context) -> list[Any]:
    """Makes the waits of the deployed version."""
    return [
        await ctx.wait_signal(signal, key=key) if signal else (await ctx.wait_approval(key)).value
        for signal, key in deployed
    ]


@agent.task(max_attempts=1)
async def rounds(ctx: Context) -> list[Any]:
    """Continues a loop from its checkpoint."""
    first = (await ctx.wait_approval("begin")).value
    answers = list(ctx.state or [])
    while len(answers) < 6:
        keys = [f"{what} {len(answers) // 2}" for what in ("plan", "deploy")]
        answers += [(await ctx.wait_approval(key)).value for key in keys]
        await ctx.checkpoint(answers)
    return [first, *answers]


@agent.task
async def two_children(ctx: Context) -> Any:
    """Waits for two tasks under one key; nobody runs the first."""
    with suppress(WaitExpired):
        await ctx.wait_for(await ctx.spawn("unknown"), key="k", timeout=0.01)
    return await ctx.wait_for(await ctx.spawn(ask), key="k")


@agent.task(backoff=Backoff.fixed(0))
async def delete_each(ctx: Context, names: list[str]) -> None:
    """Uses one key for all rounds, and fails between two of them."""
    for done in range(ctx.state or 0, len(names)):
        assert (done, ctx.attempt) != (1, 1)
        await ctx.wait_approval("delete")
        deployed.append(("deleted", names[done]))
        await ctx.checkpoint(done + 1)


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
        approve_pending(client, task_id, value=value, key=key)


@pytest.mark.quick
@pytest.mark.has_long_form
def test_each_of_random_waits_gets_its_own_answer(client: Client) -> None:
    """Names and keys repeat across kinds."""
    questions = [(name, key) for name in ("", "a", "b") for key in ("", "a", "approval.1", "a#1")]
    questions.remove(("", ""))
    for rng in map(random.Random, range(by_form(short=7, long=15))):
        deployed[:] = rng.choices(rng.sample(questions, 3), k=5)
        handle = ask.enqueue(client)
        for number, question in enumerate(deployed):
            reach(client, handle.id)
            answer(client, handle.id, number, *question)

        assert handle.result(60) == [0, 1, 2, 3, 4]


def test_a_loop_that_continues_from_a_checkpoint_asks_in_each_round(client: Client) -> None:
    """Also after a rejection and a requeue. The wait before the loop is not asked again."""
    handle = rounds.enqueue(client)
    for number, key in enumerate(
        ["begin", *(f"{a} {n}" for n in "012" for a in ("plan", "deploy"))]
    ):
        if number == 3:
            reach(client, handle.id)
            reject_pending(client, handle.id)
            reach(client, handle.id, "failed")
            client.tasks.retry(handle.id)
        answer(client, handle.id, number, key=key)

    assert handle.result(60) == list(range(7))


def test_a_retry_does_not_reuse_an_approval_from_before_the_checkpoint(client: Client) -> None:
    """The run cannot know which round the approval was for, so it says what to write."""
    handle = delete_each.enqueue(client, ["scratch", "production"])
    answer(client, handle.id, None)

    with pytest.raises(TaskFailed, match=r"ambiguous-key.*a key of its own"):
        handle.result(60)
    assert deployed == [("deleted", "scratch")]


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


def test_only_a_signal_with_a_ttl_answers_a_later_wait(client: Client) -> None:
    """A ttl of whole days must not be read as zero seconds."""
    deployed.append(("go", "start"))
    client.tasks.signal("go", "lost")
    client.tasks.signal("go", "kept", ttl=timedelta(days=1))

    assert ask.enqueue(client).result(30) == ["kept"]


def test_an_approval_may_have_the_longest_key_and_texts(client: Client) -> None:
    """With its occurrence, the key of an answer is longer than that of a wait may be."""
    key = "k" * 100
    deployed.append(("", key))
    handle = ask.enqueue(client)
    reach(client, handle.id)

    with pytest.raises(InvalidInput):
        client.tasks.approve(handle.id, by="b" * 101)
    client.tasks.approve(handle.id, key=f"{key}#1", by="b" * 100, note="n" * 1000, value=7)

    assert handle.result(30) == [7]
