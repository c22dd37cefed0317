"""A full Redis expires results of None early, unless somebody needs them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest

import coordq
from coordq.errors import RedisFull, TaskNotFound, WaitTimeout
from coordq.testing import InProcessWorker
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.full_redis.test_making_room import take_all_that_can_go, used_bytes
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration

agent = coordq.Agent("app")


@agent.task
async def echo(value: int | None = None) -> int | None:
    return value


@agent.task
async def mail(text: str) -> None: ...


@agent.task
async def stream(ctx: coordq.Context) -> None:
    await ctx.emit("text")


@agent.task
async def durable(ctx: coordq.Context) -> None:
    await ctx.step("measure", len, "text")


@agent.task
async def parent(ctx: coordq.Context, *, detached: bool, pauses: bool) -> str:
    child = await ctx.spawn(echo, detached=detached)
    if pauses:
        await ctx.wait_approval("go")
    await ctx.wait_for(child)
    return str(child)


@agent.task
async def start_later(ctx: coordq.Context) -> None:
    await ctx.spawn(echo, detached=True, delay=600)


class SlowHook(coordq.Middleware):
    async def on_end(self, task: coordq.Task) -> None:
        if task.args == {"hook_hangs": True}:
            await asyncio.Event().wait()


hooked = coordq.Agent("hooked", middleware=[SlowHook()])


@hooked.task
async def watched(*, hook_hangs: bool) -> None: ...


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    return new_server()


@pytest.fixture
def client(server: Server) -> Iterator[coordq.Client]:
    with coordq.connect(server.url) as client:
        yield client
        server.config(maxmemory="0")
        ShardClient(client.engine).audit()


def has_record(client: coordq.Client, task_id: str) -> bool:
    try:
        client.tasks.get(task_id)
    except TaskNotFound:
        return False
    return True


def test_a_drained_redis_accepts_new_tasks(server: Server, client: coordq.Client) -> None:
    """A small task takes more memory when it has ended than while it waits."""

    def fill_up() -> int:
        with suppress(RedisFull):
            while True:
                client.tasks.enqueue_many([("mail", {"text": "x" * 60})] * 100)
        return client.queues.get("default").backlog

    def is_drained() -> bool:
        queue = client.queues.get("default")
        return queue.backlog == queue.running == 0

    with InProcessWorker(client, agent, concurrency=200):
        client.tasks.run("echo", timeout=60)  # loads the scripts
        client.queues.pause("default")
        server.config(maxmemory=str(used_bytes(client) + 1_500_000))
        backlog = fill_up()
        client.queues.resume("default")
        wait_until(is_drained)

    # The events and the markers of the first tasks still take up to five sixths of the room,
    # depending on how long the drain took. If the results stayed, no new task would fit.
    wait_until(lambda: fill_up() > backlog / 10, within=40)


def test_only_results_of_none_that_nobody_needs_expire_early(
    server: Server, client: coordq.Client
) -> None:
    """Chosen ids and unique keys go on preventing duplicates."""
    enqueue = client.tasks.enqueue
    take_all_that_can_go(server, client)  # from now on, results of None are listed
    flow = coordq.Flow("one")
    flow.task("echo")
    shard = ShardClient(client.engine)
    request = task_request("echo")
    shard.enqueue_request(request)

    with (
        InProcessWorker(client, agent, hooked, drain_timeout=0),
        client.plans.open("plan", me="ann") as plan,
    ):
        item = plan.add("item", task="echo")
        flow_handle = client.flows.run(flow)
        awaited = enqueue("echo", delay=600)
        with suppress(WaitTimeout):
            awaited.result(0.01)
        client.tasks.retry(awaited.id)
        dependency = enqueue("echo", delay=600)
        enqueue("echo", depends_on=[dependency.id], delay=600)
        client.tasks.retry(dependency.id)
        kept = {
            "value": enqueue("echo", {"value": 0}).id,
            "output": enqueue("stream").id,
            "waiter": awaited.id,
            "dependent": dependency.id,
            "flow": flow_handle.describe().nodes[0].id,
            "plan": plan.start(item).id,
            "hook": enqueue("watched", {"hook_hangs": True}).id,
        }
        parents = [enqueue("parent", {"detached": one, "pauses": True}) for one in (False, True)]
        finished_parent = enqueue("parent", {"detached": False, "pauses": False})
        spare = {
            "repeated": request.id,
            "plain": enqueue("echo").id,
            "long ttl": enqueue("echo", result_ttl="30d").id,
            "steps": enqueue("durable").id,
            "chosen id": enqueue("echo", id=coordq.new_id()).id,
            "unique": enqueue("echo", unique="key", unique_for="1h").id,
            "hook has run": enqueue("watched", {"hook_hangs": False}).id,
            "child": finished_parent.result(60),
        }
        wait_until(lambda: len(client.tasks.approvals()) == len(parents))
        wait_until(lambda: client.queues.get("default").ready == 0)
        wait_until(lambda: all(client.tasks.get(one).state.ended for one in kept.values()))
        # This result is listed already when another task begins to need it.
        kept["late dependent"] = enqueue("echo").id
        wait_until(lambda: client.tasks.get(kept["late dependent"]).state.ended)
        enqueue("echo", depends_on=[kept["late dependent"]], delay=600)
        spare["last"] = enqueue("echo").id

        def have_expired() -> bool:
            take_all_that_can_go(server, client)
            return not any(has_record(client, task_id) for task_id in spare.values())

        wait_until(have_expired)

        assert [why for why, task_id in kept.items() if not has_record(client, task_id)] == []
        assert not server.ask("KEYS", f"*{spare['steps']}*")
        enqueue("echo", id=spare["chosen id"])
        assert not has_record(client, spare["chosen id"])
        assert not enqueue("echo", unique="key", unique_for="1h").created
        shard.enqueue_request(request)  # as after a lost reply
        assert not has_record(client, request.id)
        succeeded = client.queues.get("default").succeeded
        for handle in parents:
            client.tasks.approve(handle.id)
            handle.result(60)
        assert client.queues.get("default").succeeded == succeeded + 2  # no child has run again


@pytest.mark.long
def test_a_result_expires_early_after_its_parent_has_expired(
    server: Server, client: coordq.Client
) -> None:
    """A detached child often outlives the record of the task that spawned it."""
    take_all_that_can_go(server, client)  # from now on, results of None are listed
    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("start_later", result_ttl=1)
        wait_until(lambda: not has_record(client, handle.id))
        (child,) = client.tasks.list(state="scheduled")
        client.tasks.retry(child.id)
        wait_until(lambda: client.tasks.get(child.id).state.ended)

    def has_expired() -> bool:
        take_all_that_can_go(server, client)
        return not has_record(client, child.id)

    wait_until(has_expired)
