"""A task is not dropped in silence for a holder of its unique key that will not do its work."""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context
from coordq.base.ids import shard_of
from coordq.errors import DuplicateTask
from coordq.testing import run_burst
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration
FOR_AN_HOUR: dict[str, Any] = {"unique": "key", "unique_for": "1h"}


def test_a_cancel_before_the_start_frees_a_key_with_a_duration(client: Client) -> None:
    """Cancelling and enqueueing again is how a delayed task is moved."""
    client.tasks.enqueue("job", delay="1h", **FOR_AN_HOUR).cancel()

    assert client.tasks.enqueue("job", **FOR_AN_HOUR).created


@pytest.mark.parametrize("force", [False, True])
def test_a_task_that_has_started_keeps_such_a_key(client: Client, *, force: bool) -> None:
    """It may have had its effect, which a second delivery of a webhook must not repeat."""
    agent = Agent("jobs")

    @agent.task
    def job() -> None:
        first.cancel(force=force)

    first = client.tasks.enqueue("job", **FOR_AN_HOUR)
    first.cancel()
    client.tasks.retry(first.id)  # it gets its key back
    run_burst(client, agent)

    assert client.tasks.enqueue("job", **FOR_AN_HOUR).id == first.id


@pytest.mark.parametrize("options", [{}, {"on_duplicate": "replace"}, {"on_full": "shed"}])
def test_a_cancelled_task_that_still_runs_refuses_its_successor(
    client: Client, options: dict[str, Any]
) -> None:
    """Otherwise neither of the two would do the work."""
    agent = Agent("jobs")
    successors: list[Any] = []

    @agent.task
    def job(number: int) -> int:
        if number == 1:
            first.cancel()
            with pytest.raises(DuplicateTask, match="was cancelled"):
                client.tasks.enqueue("job", {"number": 2}, unique="key", **options)
            successors.append(job.options(unique="key", on_duplicate="keep-last").delay(3).id)
        return number

    first = client.tasks.enqueue("job", {"number": 1}, unique="key")
    run_burst(client, agent)

    assert [client.tasks.get(task_id).result for task_id in successors] == [3]


@pytest.mark.parametrize("way", ["delay", "bulk", "spawn"])
def test_a_task_that_enqueues_its_own_key_fails(client: Client, way: str) -> None:
    """Otherwise its chain of runs would end with a success."""
    agent = Agent("jobs")

    @agent.task(unique="key")
    def poll(ctx: coordq.SyncContext) -> None:
        if way == "delay":
            poll.delay()
        elif way == "bulk":
            client.tasks.enqueue_many([poll.item()])
        else:
            ctx.spawn("poll")

    handle = poll.enqueue(client)
    run_burst(client, agent)

    task = handle.describe()
    assert (task.state, task.reason, task.attempt) == ("failed", "own-unique-key", 1)
    assert client.tasks.children(task.id) == {}


def test_a_task_may_choose_to_get_its_own_handle(client: Client) -> None:
    """A key also serves to keep a task from triggering itself, and as its address."""
    agent = Agent("jobs")

    @agent.task(unique="key")
    async def save(ctx: Context) -> list[str]:
        dropped = await save.options(on_duplicate="return").delay_async()
        told = await ctx.client.tasks.signal_with_start(save.item(), "go", idempotency_key="1")
        await ctx.wait_signal("go")
        return [dropped.id, told.id]

    handle = save.enqueue(client)
    run_burst(client, agent)

    assert handle.describe().result == [handle.id, handle.id]


def test_a_spawn_does_not_get_a_cancelled_holder_as_its_child(sharded_url: str) -> None:
    """The parent would wait for work that nobody does. Its next attempt gets a new child."""
    agent = Agent("jobs")
    keys = [str(number) for number in range(4)]  # on the parent's shard and on others

    @agent.task(backoff=coordq.Backoff.fixed(3600))
    async def parent(ctx: Context, key: str) -> None:
        await ctx.spawn("job", unique=key)

    with coordq.connect(sharded_url) as client:
        holders = [client.tasks.enqueue("job", unique=key) for key in keys]
        for holder in holders:
            shard = ShardClient(client.engine, shard_of(holder.id))
            shard.claim_all(4, lease_ms=600_000)
            holder.cancel()
        near = shard_of(holders[0].id)
        parents = [parent.options(id=coordq.new_id(near)).enqueue(client, key) for key in keys]
        run_burst(client, agent)
        for handle, holder in zip(parents, holders, strict=True):
            assert "was cancelled" in str(handle.describe().error)
            holder.cancel(force=True)
            client.tasks.retry(handle.id)
        run_burst(client, agent)

        assert [handle.describe().state for handle in parents] == ["succeeded"] * 4
        assert len(client.tasks.list(name="job", state="ready")) == 4
