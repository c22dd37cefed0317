"""Scenarios of tasks, queues, limits, schedules and flows."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any

import coordq
from benchmarks.calls.world import HOUR_S, World, agent, scenario, together, with_values
from coordq.engine.call import SMALL_PAGE, Call
from coordq.errors import FlowFailed, QueueFull
from coordq.testing import InProcessWorker
from coordq.work.claims.calls import list_external_claims
from coordq.work.tasks.audit import calls as audit
from coordq.work.tasks.audit.api import Audit
from coordq.work.tasks.blobs.api import SWEEP_PAGE
from coordq.work.tasks.calls import heartbeat
from coordq.work.tasks.calls.code_versions import list_code_versions, register_code_version
from coordq.work.tasks.calls.task_data import start_suspect
from coordq.work.tasks.events.model import add_event
from coordq.work.tasks.shards.api import flush_outboxes

durable = coordq.Agent("durable")


@durable.task
async def steps(ctx: coordq.Context[Any], amount: int, value: str, child: str) -> None:
    """Uses all that a task can store and wait for."""
    for at in range(amount // 2 if child == "echo" else 0):
        await ctx.step(f"step-{at}", str, f"{at}{value}")
        ctx.log(value[:8000])
        ctx.progress(at, amount)
        await ctx.emit(value[:60_000])
    ctx.spend(1)
    spawn = partial(ctx.spawn, child, {"value": value}, queue=ctx.queue)
    await ctx.wait_for([await spawn(key=f"child-{at}") for at in range(amount)])
    await ctx.wait_approval("go", proposal=value[:250_000])
    await ctx.wait_signal(ctx.queue)
    await ctx.checkpoint(value)


@durable.task
async def wait_for_last(ctx: coordq.Context[Any]) -> None:
    """Closes a cycle."""
    await ctx.wait_for([(await ctx.client.flows.get(ctx.flow_id or "")).steps[-1].id])


@with_values
async def tasks(w: World) -> None:
    """Batches of tasks, from their enqueue to their results."""
    handles = await w.client.tasks.enqueue_many(w.items(), queue=w.name)
    await w.client.tasks.list(queue=w.name, limit=1000)
    waiting = asyncio.ensure_future(together(one.result() for one in handles))
    await w.work()
    await waiting
    await together(w.client.tasks.result(one.id) for one in handles)
    await w.client.tasks.list(state="succeeded", queue=w.name, limit=1000)
    await w.client.tasks.get(handles[0].id)


@with_values
async def tasks_with_options(w: World) -> None:
    """Tasks that each have a name, a tenant, a key of a limit and a unique key of their own."""
    await w.client.limits.set(w.name, concurrency=1, rate="1000/s", budget="1000000/day")
    await w.client.limits.pause(w.name)
    options: Any = {"queue": w.name, "expires": HOUR_S, "headers": {"h": "x" * 3000}}
    await together(
        w.client.tasks.enqueue(
            *item, tenant=f"u{at}", limits=[f"{w.name}:{at}"], unique=f"{w.name}{at}", **options
        )
        for at, item in enumerate(w.items())
    )
    await w.work()
    await w.client.limits.get(w.name)
    await w.client.limits.resume(w.name)
    await w.work()
    await w.client.limits.delete(w.name)
    await w.client.tasks.enqueue_many(w.items(), queue=w.name, delay=0.001)
    await w.client.tasks.cancel_many(queue=w.name)


@with_values
async def dead_letters(w: World) -> None:
    """Tasks that fail, are requeued and fail again."""
    await w.client.tasks.enqueue_many(w.items("fail"), queue=w.name)
    await w.work()
    await w.client.dead_letters.list(queue=w.name, limit=1000)
    await w.client.dead_letters.groups()
    await w.client.dead_letters.requeue(everything=True, queue=w.name)
    await w.work()
    await w.client.dead_letters.purge(everything=True, queue=w.name)


@with_values
async def durable_task(w: World) -> None:
    """A task with steps, output, children, an approval and a signal."""
    args = {"amount": len(w.batch), "value": w.value(990_000), "child": "echo"}
    task = await w.client.tasks.enqueue("steps", args, queue=w.name, budget=1e6, tenant="t0")
    await w.work(durable)
    await w.client.tasks.steps(task.id)
    await w.client.tasks.children(task.id)
    await w.client.tasks.approvals()
    await w.client.tasks.why(task.id)
    await w.client.tasks.approve(task.id, value=w.value(60_000))
    await w.client.tasks.signal(w.name, w.value(60_000), ttl=60)
    await w.client.tasks.budgets(task.id)
    await w.work(durable)
    _ = [one async for one in task.stream(children=True)]
    await w.client.tasks.logs(task.id)
    task = await w.client.tasks.enqueue("steps", args | {"child": "other"}, queue=w.name)
    await w.work(durable)
    await task.cancel()


@with_values
async def lost_workers(w: World) -> None:
    """Claims of workers that stop or die."""
    claims = await w.claim(me := f"{w.name}/0.0:a")
    request = heartbeat.HeartbeatRequest(w.name, tuple(one.key for one in claims), b"{}")
    await w.run(heartbeat.heartbeat(0, request))
    await w.run(start_suspect(claims[0].key))
    await w.run(heartbeat.release(0, [one.key for one in claims[:SMALL_PAGE]], claimants=[me]))
    await w.claim(me)
    await w.run(heartbeat.release_worker_claims(0, w.name))
    await w.run(heartbeat.unregister_worker(0, w.name))
    await w.client.queues.purge(w.name)
    await w.client.tasks.cancel_many(queue=w.name)
    await w.run(add_event(0, w.name, "stalled"))
    await w.run(register_code_version(w.name, [w.name], []))
    await w.run(list_code_versions())


@with_values
async def claims(w: World) -> None:
    """An agent without a worker claims tasks, and looks for them in large queues."""
    task = await w.client.tasks.enqueue(w.name, {"value": w.value()}, queue=w.name)
    await w.client.tasks.claim(task.id, me="outsider")
    await w.client.tasks.enqueue(w.name, {"value": w.value()}, queue=w.name)
    held = await w.client.tasks.claim(me="outsider", names=[w.name], queues=[w.name])
    assert held is not None
    await held.beat()
    await w.client.memory.assignments()
    await w.run(list_external_claims(0))
    await held.finish(w.value(), cost=1)
    await w.client.tasks.claim(me="outsider", names=["missing"], queues=["names", "tenants"])
    await w.client.tasks.claim(me="outsider", role="missing", queues=[w.name])


@scenario
async def idle_worker(w: World) -> None:
    """A worker of all queues, which has a handler for none of their tasks."""
    queues = ["names", "tenants", *(f"queue-{at}" for at in range(w.sizes.queues)), w.name]
    async with InProcessWorker(w.client, agent, queues=queues):
        await w.client.tasks.run("echo", queue=w.name)


@scenario
async def large_queues(w: World) -> None:
    """Operations on the queues with many tasks, names, tenants and keys of limits."""
    for queue in ("backlog", "default", "names", "tenants", "limited"):
        task = await w.client.tasks.enqueue("other", queue=queue)
        await w.client.tasks.why(task.id)
        await task.cancel()
        await w.client.queues.get(queue)
        await w.client.queues.pause(queue)
        await w.client.queues.resume(queue)
        await w.client.queues.set(queue, fair=False, strict_priority=True)
        await w.client.queues.set(queue, fair=True, strict_priority=False)
        await w.client.tasks.list(queue=queue, limit=1000, max_scanned=5000)
    await w.client.tasks.enqueue_many(w.items(), queue=w.name, delay=48 * HOUR_S)
    await w.client.queues.purge(w.name)
    await w.client.fleet.set_read_only(on=True)
    await w.client.fleet.set_read_only(on=False)


@scenario
async def shedding(w: World) -> None:
    """Urgent tasks for a full queue of many names, and for one far above its bound."""
    names: Any = [(f"name-{at}", {}) for at in range(max(w.sizes.queues, len(w.batch)))]
    await w.client.tasks.enqueue_many(names, queue=w.name, priority="low")
    for bound, items in ((len(names), w.items()), (len(names) // 2, w.items()[:1])):
        await w.client.queues.set(w.name, max_backlog=bound)
        with suppress(QueueFull):
            await w.client.tasks.enqueue_many(items, queue=w.name, priority="high", on_full="shed")
    await w.client.queues.purge(w.name)


@scenario
async def overviews(w: World) -> None:
    """What `stats`, `top`, the lists and a scrape of the metrics read."""
    await w.client.stats()
    await w.client.queues.list()
    await w.client.queues.history(1440)
    await w.client.workers.list()
    await w.client.limits.list()
    await w.client.limits.get("keyed")
    await w.client.tenants.set_weight("t0", 2)
    await w.client.tenants.delete("t0")
    await w.client.tenants.list()
    await w.client.flows.list(limit=1000)
    for state in coordq.TaskState:
        await w.client.tasks.list(state=state, limit=1000, max_scanned=5000)
        await w.client.tasks.count(state=state, name="missing")
    _ = [one async for one in w.client.events()]
    await w.client.agents.stats()


@scenario
async def whole_audit(w: World) -> None:
    """The supervisor's audit, which reads all data."""
    await Audit(w.client.engine).run()


@scenario
async def repairs(w: World) -> None:
    """One page of each script of the audit, which calls some only for large or damaged data."""
    await w.run(audit.recount_queue(0, [f"queue-{at}" for at in range(SMALL_PAGE)]))
    ids = [one.id for one in await w.client.tasks.list(queue="backlog", limit=SMALL_PAGE)]
    await w.run(audit.repair_inconsistency(0, [("task", one) for one in ids]))
    await w.run(audit.set_queue_counters(0, "backlog", "outdated", Counter()))
    await w.run(audit.count_queue_page(0, "default", "due", "", "0"))


@with_values
async def flows(w: World) -> None:
    """A wide flow with conditions and a join, which is cancelled, retried and run."""
    flow, width = coordq.Flow(w.name, queue=w.name), len(w.batch) if w.large else w.sizes.steps
    first = flow.task("echo", {"value": {"a": w.value(490_000), "b": [1] * 1000}})
    wide = [
        flow.task("echo", {"value": w.value()}, key=f"s{at}", after=first, when="a != b")
        for at in range(width - 2)
    ]
    flow.task("fail", after=wide)
    handle = await w.client.flows.run(flow)
    await w.run(audit.count_unfinished_page(0, handle.id, "0"))
    added = coordq.Flow("added", queue=w.name)
    added.map("echo", [w.value() for _ in w.batch], into="value", key="added")
    await w.client.flows.add_tasks(handle.id, added)
    await handle.cancel()
    await handle.retry()
    await w.work()
    await handle.get()
    await w.client.flows.progress(handle.id)
    await handle.retry()
    await handle.cancel()
    await w.client.flows.delete(handle.id)


@scenario
async def growing_flow(w: World) -> None:
    """Many steps are added at once: after running, failed and requeued steps, and by a map."""
    flow, width = coordq.Flow(w.name, queue=w.name), w.sizes.steps
    flow.approval("open")
    flow.task("fail")
    items = flow.task("echo", {"value": list(range(width))}, key="items")
    flow.task("other", after=flow.map("other", items, into="value", key="mapped"), key="join")
    handle = await w.client.flows.run(flow)
    await w.work()
    for after in ("open", "fail", "items"):
        added = coordq.Flow("added", queue=w.name)
        added.map("other", list(range(width)), into="value", key=f"after-{after}")
        await w.client.flows.add_tasks(handle.id, added, after=after)
    await handle.cancel()
    await w.client.flows.delete(handle.id)


@with_values
async def conditions(w: World) -> None:
    """Conditions on a result that consists of many small values."""
    flow, rows = coordq.Flow(w.name, queue=w.name), range(len(w.value()) // 30)
    first = flow.task("echo", {"value": [{"id": at, "name": f"n{at}"} for at in rows]})
    for at in range(w.sizes.batch):
        flow.task("echo", key=f"s{at}", after=first, when="len(result) == 0")
    handle = await w.client.flows.run(flow)
    await w.work()
    await w.client.flows.delete(handle.id)


@scenario
async def cycle_search(w: World) -> None:
    """A step waits for one that comes after it, with many waiting steps between them."""
    flow = coordq.Flow(w.name, queue=w.name)
    first = flow.task("wait_for_last")
    wide = [flow.task("other", key=f"s{at}", after=first) for at in range(w.sizes.steps)]
    flow.task("other", key="last", after=wide)
    handle = await w.client.flows.run(flow)
    async with InProcessWorker(w.client, durable, queues=[w.name]):
        with suppress(FlowFailed):
            await handle.result()
    await w.client.flows.delete(handle.id)


@with_values
async def schedules(w: World) -> None:
    """A schedule among many others."""
    await w.client.schedules.add(w.name, "echo", {"value": w.value()}, every=60, queue=w.name)
    await w.client.schedules.trigger(w.name)
    await w.client.schedules.list()
    await w.client.schedules.delete(w.name)


@scenario
async def shards(w: World) -> None:
    """What crosses the shards of a second namespace: limits and a queue's bound."""
    url = f"{w.client.engine.address.url}?shards=2"
    async with coordq.connect_async(url, namespace=f"{w.client.namespace}-shards") as client:
        await client.limits.set(w.name, concurrency=len(w.batch))
        options: Any = {"queue": w.name, "limits": [w.name]}
        await together(
            client.tasks.enqueue("echo", unique=f"{w.name}{at}", **options) for at in w.batch
        )
        await World(client, w.sizes).work(queue=w.name)
        await flush_outboxes(client.engine, 0)
        await client.queues.set(full := f"full-{w.name}", max_backlog=len(w.batch))
        await client.tasks.enqueue_many(w.items(), queue=full, priority="low")
        await client.tasks.enqueue("echo", queue=full, priority="high", on_full="shed")
        await client.queues.purge(full)


@scenario
async def blobs(w: World) -> None:
    """The notes about values in a blob store; the store itself is not needed for them."""
    names = [f"{coordq.new_id()}-args" for _ in range(SWEEP_PAGE)]
    await together(w.run(Call("blobs/track", 0, (name, 0), bool)) for name in names)
    await w.run(Call("blobs/sweep", 0, (SWEEP_PAGE,), tuple))
    await together(w.run(Call("blobs/forget", 0, (name,), bool)) for name in names)
