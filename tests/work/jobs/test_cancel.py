"""Cancelling a job stops every member, and `why` and `approvals` descend to the members."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

import coordq
from coordq import Agent, Client, Context, Flow
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.testing import InProcessWorker
from coordq.work.jobs.keys import job_cancelled, job_members
from coordq.work.tasks.audit._sync.api import Audit
from tests.waiting import wait_until

lead, parrot = Agent("lead"), Agent("parrot")
happened: list[str] = []
may_finish = threading.Event()


async def until_allowed(name: str) -> None:
    happened.append(f"{name} began")
    try:
        while not may_finish.is_set():  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.01)
    except asyncio.CancelledError:
        happened.append(f"{name} stopped")
        raise


@lead.task
async def work(name: str) -> str:
    await until_allowed(name)
    return name


@lead.task
async def note(text: str) -> None:
    happened.append(text)


@parrot.on("work")
async def listen(body: str) -> None:
    await until_allowed(body)


@parrot.on("echo")
async def echo(ctx: Context, body: int) -> None:
    happened.append("echo")
    await ctx.publish("echo", body + 1, max_hops=1_000_000)


@parrot.on("broken", max_deliveries=1)
async def broken() -> None:
    raise ValueError("no opinion")


@lead.task
async def start_team(ctx: Context) -> None:
    await ctx.client.tasks.enqueue("work", {"name": "task"})
    await ctx.client.tasks.enqueue("work", {"name": "later"}, delay="1h")
    await ctx.client.tasks.enqueue("unknown")
    await ctx.spawn(work, {"name": "detached"}, detached=True)
    flow = Flow("inner")
    flow.task(note, {"text": "second node"}, after=flow.task(work, {"name": "node"}))
    await ctx.client.flows.run(flow)
    await ctx.publish("work", "listener")
    await ctx.publish("echo", 0)


@lead.task
async def tidy(ctx: Context) -> None:
    async def clean_up() -> None:
        await until_allowed("clean-up")
        await note.enqueue(ctx.client, text="cleaned up")
        await ctx.publish("work", "farewell")

    try:
        await ctx.step("work", until_allowed, "tidy")
    finally:
        await ctx.step("clean up", clean_up)
        await note.enqueue(ctx.client, text="outside a step")


@lead.task
async def delegate(ctx: Context, name: str, args: dict[str, str]) -> object:
    return await ctx.wait_for(await ctx.spawn(name, args))


@lead.task(max_attempts=1)
async def give_up(ctx: Context) -> None:
    await ctx.spawn(delegate, {"name": "work", "args": {"name": "grandchild"}})
    raise ValueError("no")


@lead.task
async def fan_out(ctx: Context, amount: int) -> None:
    await ctx.client.tasks.enqueue_many([("note", {"text": "ran"})] * amount, queue="many")


@lead.task
async def think(ctx: Context) -> None:
    while True:
        await ctx.step("call", asyncio.sleep, 0.01)
        happened.append("call")


@lead.task
async def pay(ctx: Context) -> None:
    await ctx.wait_approval("pay", proposal=10)


@lead.task
async def manager(ctx: Context, name: str) -> None:
    await ctx.wait_for(await ctx.spawn(delegate, {"name": name, "args": {}}))


@lead.task(max_attempts=1)
async def fail() -> None:
    raise ValueError("no")


@lead.task
async def start_and_leave(ctx: Context) -> None:
    await fail.enqueue(ctx.client)
    await ctx.publish("broken", None)


@lead.task
async def ask_for_opinion(ctx: Context) -> None:
    await ctx.publish("broken", None)
    await ctx.wait_signal("opinion")


@pytest.fixture(params=[1, 3], ids=["one shard", "three shards"])
def client(request: pytest.FixtureRequest, url: str) -> Iterator[Client]:
    happened.clear()
    may_finish.clear()
    with coordq.connect(f"{url}&shards={request.param}") as client:
        with InProcessWorker(client, lead, parrot, queues=["default"]):
            yield client
            may_finish.set()
        assert Audit(client.engine).run().findings == []


def wait_for_all(*events: str) -> None:
    wait_until(lambda: set(events) <= set(happened), what=str(events))


def mark_as_cancelled(client: Client, job_id: str) -> None:
    """Leaves the job like a large one whose cancel has begun, and has reached no task yet."""
    for shard in range(client.engine.shards):
        key = job_cancelled(keys.root(client.namespace, shard), job_id)
        client.engine.execute(shard, "SET", key, "enough")


def is_bus_idle(client: Client) -> bool:
    return not any(group.lag or group.in_flight for group in client.bus.groups())


def test_cancel_stops_tasks_flows_and_listeners_after_the_first_task_has_ended(
    client: Client,
) -> None:
    handle = start_team.enqueue(client)
    handle.result(timeout=30)
    bystander = work.enqueue(client, name="bystander")
    wait_for_all("echo", *(f"{one} began" for one in ("task", "node", "listener", "detached")))
    job = client.jobs.get(handle.id)

    job.cancel("enough")

    wait_for_all("task stopped", "node stopped", "listener stopped")
    wait_until(lambda: job.status().unfinished == 0 and is_bus_idle(client))
    assert job.status().cancel_reason == "enough"
    (flow,) = client.flows.list()
    wait_until(lambda: client.flows.get(flow.id).state == "cancelled")
    assert client.bus.dead_letters.list() == []
    may_finish.set()
    assert bystander.result(timeout=30) == "bystander"
    assert not {"detached stopped", "second node", "later began"} & set(happened)


def test_clean_up_steps_and_what_they_start_still_run(client: Client) -> None:
    handle = tidy.enqueue(client)
    wait_for_all("tidy began")
    job = client.jobs.get(handle.id)

    job.cancel()

    wait_for_all("clean-up began")
    may_finish.set()
    wait_for_all("cleaned up", "farewell began")
    wait_until(lambda: client.tasks.get(handle.id).state == "cancelled")
    wait_until(lambda: job.status().unfinished == 0)
    states = {task.state for task in client.tasks.list(name="note") if task.job_id == job.id}
    assert states == {"succeeded", "cancelled"}
    assert "outside a step" not in happened


def test_a_retry_lifts_the_cancellation_and_continues_the_children(client: Client) -> None:
    handle = delegate.enqueue(client, name="work", args={"name": "child"})
    wait_for_all("child began")
    job = client.jobs.get(handle.id)
    job.cancel()
    wait_until(lambda: client.tasks.get(handle.id).state.ended and not job.status().unfinished)
    may_finish.set()

    client.tasks.retry(handle.id)

    assert handle.result(timeout=30) == "child"
    wait_until(lambda: job.status().cancel_reason is None)


def test_a_flow_from_outside_is_cancelled_with_its_job(client: Client) -> None:
    flow = Flow("outer")
    flow.task(note, {"text": "second node"}, after=flow.task(work, {"name": "node"}))
    handle = client.flows.run(flow)
    wait_for_all("node began")

    client.jobs.get(handle.id).cancel()

    wait_until(lambda: client.flows.get(handle.id).state == "cancelled")
    assert happened == ["node began", "node stopped"]


def test_cancelling_a_failed_task_reaches_its_descendants(client: Client) -> None:
    handle = give_up.enqueue(client)
    wait_until(lambda: client.tasks.get(handle.id).state == "failed")
    wait_for_all("grandchild began")

    assert handle.cancel().state == "failed"

    wait_for_all("grandchild stopped")


def test_a_large_job_is_cancelled_in_pages(client: Client) -> None:
    handle = fan_out.enqueue(client, amount=400)
    handle.result(timeout=30)
    job = client.jobs.get(handle.id)
    status = job.status(limit=5)
    assert (status.unfinished, len(status.tasks)) == (400, 5)

    job.cancel()

    assert job.status().unfinished == 0
    assert client.tasks.count(state="cancelled", queue="many").count == 400


def test_a_member_that_the_cancel_has_not_reached_yet_does_not_start(client: Client) -> None:
    handle = fan_out.enqueue(client, amount=60)
    handle.result(timeout=30)
    mark_as_cancelled(client, handle.id)

    with InProcessWorker(client, lead, queues=["many"]):
        wait_until(lambda: client.jobs.get(handle.id).status().unfinished == 0)

    assert happened == []


def test_a_member_that_the_cancel_has_not_reached_yet_starts_no_step(client: Client) -> None:
    handle = delegate.enqueue(client, name="think", args={})
    wait_for_all("call")
    (child,) = client.tasks.children(handle.id).values()

    mark_as_cancelled(client, handle.id)

    wait_until(lambda: client.tasks.get(child).state == "cancelled")


def test_why_names_the_member_that_is_stuck(client: Client) -> None:
    handle = manager.enqueue(client, name="translate")
    (stuck,) = wait_until(lambda: list(client.tasks.list(name="translate")))
    wait_until(lambda: client.tasks.count(state="suspended").count == 2)

    why = client.jobs.get(handle.id).why()

    assert f"Task {stuck.id} (translate): {client.tasks.why(stuck.id)[:30]}" in why
    assert "(delegate)" not in why


def test_why_says_that_the_job_of_an_ended_task_continues(client: Client) -> None:
    handle = fan_out.enqueue(client, amount=7)
    handle.result(timeout=30)

    why = client.tasks.why(handle.id)

    assert "Its job has 7 other unfinished tasks." in why
    assert why.count("(note)") == 3


def test_a_failed_member_is_shown_until_it_is_retried_or_purged(client: Client) -> None:
    handle = start_and_leave.enqueue(client)
    job = client.jobs.get(handle.id)
    (failed,) = wait_until(lambda: job.status().failed_tasks)
    wait_until(client.bus.dead_letters.list)
    handle.result(timeout=30)

    assert f"Its job has 1 failed task: see `coordq why {failed.id}`" in job.why()
    assert "no opinion" in job.why()
    client.queues.pause("default")
    client.tasks.retry(failed.id)
    assert (job.status().failed, job.status().unfinished) == (0, 1)
    client.queues.resume("default")
    wait_until(lambda: job.status().failed)
    client.dead_letters.purge(failed.id)
    assert job.status().failed == 0


def test_why_names_a_message_of_the_job_that_has_failed(client: Client) -> None:
    handle = ask_for_opinion.enqueue(client)
    (letter,) = wait_until(client.bus.dead_letters.list)
    wait_until(lambda: client.tasks.get(handle.id).state == "suspended")

    why = client.tasks.why(handle.id)

    assert "no opinion" in why
    assert f"`coordq bus dead-letter requeue {letter.id}`" in why


def test_the_approvals_of_a_first_task_are_those_of_its_job(client: Client) -> None:
    handle = manager.enqueue(client, name="pay")
    pay.enqueue(client)
    wait_until(lambda: len(client.tasks.approvals()) == 2)

    (request,) = client.jobs.get(handle.id).approvals()

    assert client.tasks.approvals(handle.id) == [request]
    wait_until(lambda: f"coordq approve {request.task_id}" in client.tasks.why(handle.id))
    client.tasks.approve(request.task_id, request=request.id)
    handle.result(timeout=30)


@pytest.mark.parametrize("action", ["cancel", "erase"])
def test_the_children_that_an_older_release_has_spawned_are_reached(
    client: Client, action: str
) -> None:
    handle = give_up.enqueue(client)
    wait_until(lambda: client.tasks.get(handle.id).state == "failed")
    wait_for_all("grandchild began")
    wait_until(lambda: client.tasks.count(state="suspended").count)
    job = client.jobs.get(handle.id)
    members = job.status().tasks
    for task in members:
        shard = shard_of(task.id)
        root = keys.root(client.namespace, shard)
        record = client.engine.execute(shard, "GET", keys.task(root, task.id))
        without_job = record.replace(f" j={job.id}".encode(), b"")
        client.engine.execute(shard, "SET", keys.task(root, task.id), without_job)
        client.engine.execute(shard, "DEL", job_members(root, job.id))

    getattr(job, action)()

    wait_for_all("grandchild stopped")
    assert len(members) == 2
    assert action == "cancel" or not list(client.tasks.list())
