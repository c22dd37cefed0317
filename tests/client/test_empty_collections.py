"""Calls that take a collection, with no item and with one. An empty one never means all."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from coordq import Agent, Backoff, Client, Context, Retry
from coordq.errors import InvalidInput
from coordq.testing import InProcessWorker, run_burst
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

REFUSED = "refused"


def dead_letter(client: Client) -> str:
    shard = ShardClient(client.engine)
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "failed")
    return task_id


def claimed(client: Client, **selection: Any) -> bool:
    client.tasks.enqueue("job")
    return client.tasks.claim(me="ada", **selection) is not None


def state_after(client: Client, size: int) -> str:
    parents = [client.tasks.enqueue("parent")] * size
    return client.tasks.enqueue("job", depends_on=iter(parents)).describe().state


def memory(client: Client) -> Any:
    client.memory.add("Redis is fast.", "semantic")
    return client.memory


def recipients(client: Client, to: list[str]) -> Any:
    session = client.sessions.open(agent="ada")
    client.sessions.get(session.id, agent="bob").join()
    return session.say("a secret", to=to).turn > 0


def listened_topics(patterns: list[str]) -> int:
    agent = Agent("shop")

    @agent.on(patterns)
    async def listener() -> None: ...

    return sum(len(listener.patterns) for listener in agent.listeners.values())


CALLS: dict[str, tuple[Callable[[Client, int], Any], Any, Any]] = {
    "enqueue_many": (lambda c, n: len(c.tasks.enqueue_many([("job", {})] * n)), 0, 1),
    "depends_on": (state_after, "ready", "waiting"),
    "limits": (
        lambda c, n: len(c.tasks.enqueue("job", limits=["a"] * n).describe().spec.limits),
        0,
        1,
    ),
    "requeue": (lambda c, n: c.dead_letters.requeue(*[dead_letter(c)] * n), REFUSED, 1),
    "purge": (lambda c, n: c.dead_letters.purge(*[dead_letter(c)] * n), REFUSED, 1),
    "claim names": (lambda c, n: claimed(c, names=["job"] * n), REFUSED, True),
    "claim queues": (lambda c, n: claimed(c, queues=["default"] * n), REFUSED, True),
    "backoff": (lambda _, n: Backoff.sequence([5] * n)._ceiling(2), REFUSED, 5),
    "worker": (lambda c, n: bool(InProcessWorker(c, Agent("a"), queues=["q"] * n)), REFUSED, True),
    "publish_many": (lambda c, n: len(c.bus.publish_many([("news", 1)] * n)), 0, 1),
    "on": (lambda _, n: listened_topics(["news"] * n), REFUSED, 1),
    "say": (lambda c, n: recipients(c, ["bob"] * n), REFUSED, True),
    "breakers": (lambda c, n: len(c.breakers.states(*["api"] * n)), 0, 1),
    "search scope": (lambda c, n: len(memory(c).search(scope=["global"] * n)), 0, 1),
    "search type": (lambda c, n: len(memory(c).search(type=["semantic"] * n)), 0, 1),
    "search tiers": (lambda c, n: len(memory(c).search(tiers=["warm"] * n)), 0, 1),
    "search tags": (lambda c, n: len(memory(c).search(tags=["other"] * n)), 1, 0),
    "list scope": (lambda c, n: len(memory(c).list(["global"] * n).entries), 0, 1),
    "list type": (lambda c, n: len(memory(c).list(type=["semantic"] * n).entries), 0, 1),
    "export": (lambda c, n: len(list(memory(c).export(["global"] * n))), 0, 1),
}
"""A call with `n` items, and what it gives for none and for one."""


@pytest.mark.parametrize("name", CALLS)
def test_a_call_takes_no_item_and_one(client: Client, name: str) -> None:
    """A list that is computed may be empty, and must not be taken for one that was left out."""
    call, for_none, for_one = CALLS[name]

    def outcome(size: int) -> Any:
        try:
            return call(client, size)
        except InvalidInput:
            return REFUSED

    assert (outcome(0), outcome(1)) == (for_none, for_one)


@pytest.mark.parametrize(("size", "attempts"), [(0, 2), (1, 3)])
def test_retry_on_retries_only_what_it_lists(client: Client, size: int, attempts: int) -> None:
    """The first attempt asks for a retry, which is always granted."""
    agent = Agent("shop")
    listed = (KeyError,) * size
    at_once = Backoff.fixed(0)
    calls: list[str] = []

    async def fail(caller: str) -> None:
        calls.append(caller)
        raise Retry if calls.count(caller) == 1 else KeyError

    @agent.task(max_attempts=3, retry_on=listed, backoff=at_once)
    async def task() -> None:
        await fail("task")

    @agent.task(max_attempts=3)
    async def step(ctx: Context) -> None:
        await ctx.step.options(retry_on=listed, backoff=at_once)("send", fail, "step")

    @agent.on("orders", max_deliveries=3, retry_on=listed, backoff=at_once)
    async def listener() -> None:
        await fail("listener")

    with InProcessWorker(client, agent):
        client.tasks.enqueue_many([("task", {}), ("step", {})])
        client.bus.publish("orders", {})
        wait_until(lambda: client.dead_letters.count() == 2 and client.bus.dead_letters.list())

    assert Counter(calls) == {"task": attempts, "step": attempts, "listener": attempts}


@pytest.mark.parametrize("size", [0, 1])
def test_a_handler_waits_for_no_task_and_for_one(client: Client, size: int) -> None:
    """It gets a list in both cases."""
    agent = Agent("shop")

    @agent.task
    async def child() -> int:
        return 7

    @agent.task
    async def parent(ctx: Context) -> Any:
        children = [await ctx.spawn(child) for _ in range(size)]
        await ctx.wait_for(await ctx.spawn(child, after=children, key="last"))
        return await ctx.wait_for(children)

    handle = client.tasks.enqueue("parent")
    run_burst(client, agent)

    assert handle.result(timeout=60) == [7] * size
