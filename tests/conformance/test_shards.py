"""Promises hold on several shards, with a whole worker and no supervisor."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Flow, new_id
from coordq.base.ids import shard_of
from coordq.errors import InvalidOption, TaskNotFound
from coordq.testing import InProcessWorker, run_burst
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

agent = Agent("sharded")


@agent.task
async def span() -> list[float]:
    began = time.monotonic()
    await asyncio.sleep(0.01)
    return [began, time.monotonic()]


@agent.task
async def spawn_unique(ctx: Context) -> str:
    return str(await ctx.spawn("nobody-runs-this", unique="one"))


@agent.task
async def follow(ctx: Context, ids: list[str]) -> int:
    return len(await ctx.wait_for([*ids, await ctx.spawn(span, unique=ids[0])]))


@agent.task
async def endless_chain(ctx: Context) -> None:
    await ctx.spawn("endless_chain", detached=True)


@agent.task
async def spawn_after(ctx: Context, other: str, unique: str = "") -> str:
    options: Any = {"unique": unique} if unique else {}
    try:
        return str(await ctx.spawn("span", after=[other], **options))
    except (InvalidOption, TaskNotFound) as error:
        return error.code


@pytest.fixture(params=["fake", "shards", "cluster"])
def client(request: pytest.FixtureRequest, namespace: str) -> Iterator[Client]:
    url = request.getfixturevalue(f"{request.param}_url").partition("?")[0]
    with coordq.connect(f"{url}?shards=4", namespace=namespace) as client:
        yield client


def test_a_unique_key_has_one_task_whoever_makes_it(client: Client) -> None:
    """Parents on all shards and a client agree; an id of a wrong shard is refused."""
    parents = [client.tasks.enqueue("spawn_unique", id=new_id(shard)) for shard in range(4)]
    run_burst(client, agent)
    holder = client.tasks.enqueue("nobody-runs-this", unique="one").id

    assert {one.result(0) for one in parents} == {holder}
    with pytest.raises(InvalidOption, match="belongs to shard"):
        client.tasks.enqueue("nobody-runs-this", unique="one", id=new_id(shard_of(holder) ^ 1))


@pytest.mark.long
def test_one_at_a_time_holds_for_tasks_flows_and_schedules(client: Client) -> None:
    """Each of them has another rule for its shard."""
    flow = Flow("limited")
    flow.task("span", key="step", limits=["api"])
    flows = [client.flows.run(flow) for _ in range(4)]
    tasks = [client.tasks.enqueue("span", limits=["api"])]
    for name in "abcd":
        client.schedules.add(name, "span", every=3600, limits=["api"])
        tasks.append(client.schedules.trigger(name))
    client.limits.set("api", concurrency=1)
    with InProcessWorker(client, agent):
        spans = [one.result(60) for one in tasks] + [one.result(60)["step"] for one in flows]

    assert all(first[1] <= second[0] for first, second in pairwise(sorted(spans)))


@pytest.mark.long
def test_a_burst_ends_after_the_waits_across_shards(client: Client) -> None:
    """A message that is on its way counts as work."""
    ids = [client.tasks.enqueue("span").id for _ in range(4)]
    followers = [client.tasks.enqueue("follow", {"ids": ids}) for _ in range(4)]
    run_burst(client, agent)

    assert [one.result(0) for one in followers] == [5] * 4


def test_a_busy_shard_leaves_slots_to_the_others(client: Client) -> None:
    """Its next task is always ready when the only slot becomes free."""
    first = client.tasks.enqueue("endless_chain", id=new_id(1))
    with InProcessWorker(client, agent, concurrency=1):
        wait_until(lambda: first.describe().state == "succeeded", what="the chain")

        assert client.tasks.enqueue("span", id=new_id(2)).result(60)


def test_a_spawn_after_others_refuses_what_cannot_be(client: Client) -> None:
    """A missing task is an error on any shard, and a unique key is not silently ignored."""
    cases = [{"other": new_id(0)}, {"other": new_id(1)}]
    cases += [{"other": client.tasks.enqueue("span").id, "unique": "one"}]
    parents = [client.tasks.enqueue("spawn_after", args, id=new_id(0)) for args in cases]
    run_burst(client, agent)

    assert [one.result(0) for one in parents] == [*["task-not-found"] * 2, "invalid-option"]


@pytest.mark.long
def test_a_retried_flow_waits_again_for_tasks_outside_it(client: Client) -> None:
    """One of the flows shares the shard of the task; half are retried after it has ended."""
    outside = client.tasks.enqueue("span", delay=3600)
    flow = Flow("retried")
    flow.task("spawn_after", {"other": outside.id})
    ids = [client.flows.run(flow).id for _ in range(8)]
    run_burst(client, agent)
    for one in ids:
        client.flows.cancel(one)
    client.tasks.cancel(outside.id)
    client.tasks.retry(outside.id)
    for half in (ids[:4], ids[4:]):
        for one in half:
            client.flows.retry(one)
        run_burst(client, agent)

    assert [client.flows.get(one).state for one in ids] == ["succeeded"] * 8


@pytest.mark.long
def test_a_backlog_of_one_lets_all_through_in_turn(client: Client) -> None:
    """The only place moves between the shards of a client's tasks and of spawned ones."""
    client.queues.set("default", max_backlog=1)
    with InProcessWorker(client, agent):
        ids = [client.tasks.enqueue("span").id for _ in range(3)]
        followers = [client.tasks.enqueue("follow", {"ids": [one]}) for one in ids]

        assert [one.result(60) for one in followers] == [2] * 3
