"""Scenarios of tasks, queues, limits, schedules and flows."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any

import coordq
from benchmarks.calls.scenarios import (
    HOUR_S,
    ScenarioRun,
    add_history,
    agent,
    run_concurrently,
    scenario,
    with_values,
)
from coordq.base.clock import redis_now_ms
from coordq.engine import keys
from coordq.engine.call import SMALL_PAGE, Call, make_room
from coordq.engine.codes import JOBS
from coordq.engine.data_loss import ClockStep, LossDetector
from coordq.engine.tick import run_checks
from coordq.errors import FlowFailed, QueueFull
from coordq.interfaces.checks.memory_parts import read_memory_parts
from coordq.testing import InProcessWorker
from coordq.work.claims.calls import list_external_claims
from coordq.work.jobs.calls import BILLS_PAGE, delete_bill, expire_logs, get_activity
from coordq.work.jobs.spending import MODELS_MAX, Amount, RunSpending
from coordq.work.journal import run_cache_calls as run_cache
from coordq.work.limits import step_calls
from coordq.work.process.redis_monitor import move_timers
from coordq.work.replay.spawn_calls import SPAWNS_PER_CALL
from coordq.work.replay.writer import BUFFER_CHUNKS
from coordq.work.tasks.audit import calls as audit
from coordq.work.tasks.audit.api import Audit
from coordq.work.tasks.blobs.api import SWEEP_PAGE
from coordq.work.tasks.calls import heartbeat, held
from coordq.work.tasks.calls.budgets import add_to_bills, set_cap
from coordq.work.tasks.calls.code_versions import (
    add_deploy,
    list_code_versions,
    register_code_version,
)
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from coordq.work.tasks.calls.maintenance import trim_results
from coordq.work.tasks.calls.task_data import get_suspicion, start_suspect
from coordq.work.tasks.catalog import calls as catalog
from coordq.work.tasks.catalog import late_declarations
from coordq.work.tasks.catalog.declared_options import get_declarations
from coordq.work.tasks.dead_letters.calls import DEAD, check_requeue
from coordq.work.tasks.events.model import add_event
from coordq.work.tasks.shards.api import flush_outboxes
from coordq.work.tasks.stored_waits import CONDITIONS_MAX
from coordq.work.worker.schedule_registrar import declare_schedules
from coordq.work.worker.schedule_watcher import take_turn

durable = coordq.Agent("durable")


@durable.task
async def steps(ctx: coordq.Context[Any], amount: int, value: str, child: str) -> None:
    """Uses all that a task can store and wait for."""
    for index in range(amount // 2 if child == "echo" else 0):
        await ctx.step(f"step-{index}", str, f"{index}{value}")
        ctx.log(value[:8000])
        ctx.progress(index, amount)
        await ctx.emit(value[:60_000])
    ctx.spend(1)
    spawn = partial(ctx.spawn, child, {"value": value}, queue=ctx.queue)
    await ctx.wait_for([await spawn(key=f"child-{index}") for index in range(amount)])
    await ctx.wait_approval("go", proposal=value[:250_000])
    await ctx.wait_signal(ctx.queue)
    await ctx.checkpoint(value)


@durable.task
async def fan_out(ctx: coordq.Context[Any], value: str) -> None:
    """Emits and spawns as much as shared calls take."""
    await asyncio.gather(*[ctx.emit(value[:300]) for _ in range(BUFFER_CHUNKS)])
    spawn = partial(ctx.spawn, "echo", {"value": value}, queue=ctx.queue)
    await asyncio.gather(*[spawn() for _ in range(SPAWNS_PER_CALL + 1)])


@durable.task
async def first_of(ctx: coordq.Context[Any], things: dict[str, Any]) -> None:
    """Waits for the first of several things."""
    await ctx.wait_first(**things, timeout=HOUR_S)


@durable.task
async def long_round(ctx: coordq.Context[Any], amount: int, value: str) -> None:
    """Continues as new after many steps and children."""
    if not amount:
        return
    children = []
    for _ in range(amount):
        await ctx.step("step", ctx.spend, 1)
        children.append(await ctx.spawn("echo", queue=ctx.queue))
    await ctx.wait_for(children)
    await ctx.continue_as_new({"amount": 0, "value": value})


@durable.task
async def wait_for_last(ctx: coordq.Context[Any]) -> None:
    """Closes a cycle."""
    await ctx.wait_for([(await ctx.client.flows.get(ctx.flow_id or "")).nodes[-1].id])


@with_values
async def tasks(run: ScenarioRun) -> None:
    """Batches of tasks, from their enqueue to their results."""
    handles = await run.client.tasks.enqueue_many(run.items(), queue=run.name)
    await run.client.tasks.list(queue=run.name, limit=1000)
    waiting = asyncio.ensure_future(run_concurrently(handle.result() for handle in handles))
    await run.work()
    await waiting
    await run_concurrently(run.client.tasks.result(handle.id) for handle in handles)
    await run.client.tasks.list(state="succeeded", queue=run.name, limit=1000)
    await run.client.tasks.get(handles[0].id)


@with_values
async def tasks_with_ordered_keys(run: ScenarioRun) -> None:
    """Tasks that are older than their order, that share a key, and that have one each."""
    await run.client.tasks.enqueue_many(run.items(), queue=run.name, limits=[f"{run.name}:old"])
    await run.client.limits.set(run.name, ordered=True)
    await run.client.tasks.enqueue_many(run.items(), queue=run.name, limits=[f"{run.name}:new"])
    await run_concurrently(
        run.client.tasks.enqueue(*item, queue=run.name, limits=[f"{run.name}:{index}"])
        for index, item in enumerate(run.items())
    )
    await run.work()
    await run.client.limits.delete(run.name)
    await run.client.tasks.cancel_many(queue=run.name)


@with_values
async def tasks_with_options(run: ScenarioRun) -> None:
    """Tasks that each have a name, a tenant, a key of a limit and a unique key of their own."""
    await run.client.limits.set(run.name, concurrency=1, rate="1000/s", quota="1000000/day")
    await run.client.limits.pause(run.name)
    options: Any = {"queue": run.name, "expires": HOUR_S, "headers": {"h": "x" * 3000}}
    await run_concurrently(
        run.client.tasks.enqueue(
            *item,
            tenant=f"u{index}",
            limits=[f"{run.name}:{index}"],
            unique=f"{run.name}{index}",
            **options,
        )
        for index, item in enumerate(run.items())
    )
    await run.work()
    await run.client.limits.get(run.name)
    await run.client.limits.resume(run.name)
    await run.work()
    await run.client.limits.delete(run.name)
    await run.client.tasks.enqueue_many(run.items(), queue=run.name, delay=0.001)
    await run.client.tasks.cancel_many(queue=run.name)


@with_values
async def dead_letters(run: ScenarioRun) -> None:
    """Tasks that fail, are requeued and fail again."""
    await run.client.tasks.enqueue_many(run.items("fail"), queue=run.name)
    await run.work()
    await run.client.dead_letters.list(queue=run.name, limit=1000)
    await run.client.dead_letters.groups()
    (newest,) = await run.client.dead_letters.list(queue=run.name, limit=1)
    await run.client.engine.run(check_requeue([newest.id], states=DEAD))
    await run.client.dead_letters.requeue(everything=True, queue=run.name)
    await run.work()
    await run.client.dead_letters.purge(everything=True, queue=run.name)


@with_values
async def durable_task(run: ScenarioRun) -> None:
    """A task with steps, output, children, an approval and a signal."""
    args = {"amount": len(run.batch), "value": run.value(990_000), "child": "echo"}
    task = await run.client.tasks.enqueue("steps", args, queue=run.name, budget=1e6, tenant="t0")
    await run.work(durable)
    await run.client.tasks.steps(task.id)
    await run.client.tasks.children(task.id)
    await run.client.tasks.approvals()
    await run.client.tasks.why(task.id)
    await run.client.tasks.approve(task.id, value=run.value(60_000))
    await run.client.tasks.signal(run.name, run.value(60_000), ttl=60)
    await run.client.tasks.budgets(task.id)
    await run.client.engine.run(set_cap(task.id, 2e6))
    await run.work(durable)
    _ = [item async for item in task.stream(children=True)]
    _ = [item async for item in (await run.client.jobs.get(task.id)).stream()]
    await run.client.tasks.logs(task.id)
    await run.client.tasks.preview_retry(task.id, from_step="step-0")
    await run.client.tasks.retry(task.id, from_step="step-0")
    await task.cancel()
    task = await run.client.tasks.enqueue("steps", args | {"child": "other"}, queue=run.name)
    await run.work(durable)
    await task.cancel()


@durable.task
async def cause_many(ctx: coordq.Context, amount: int) -> None:
    """Gives its job this many members, which no worker runs."""
    items: Any = [("other", {})] * amount
    await ctx.client.tasks.enqueue_many(items, queue=ctx.queue)


@scenario
async def large_job(run: ScenarioRun) -> None:
    """A job with as many members as the largest flow has nodes, which is read and cancelled."""
    task = await run.client.tasks.enqueue("cause_many", {"amount": run.sizes.nodes}, queue=run.name)
    await run.work(durable)
    job = await run.client.jobs.get(task.id)
    await job.why()
    await job.approvals()
    await run.call(get_activity(0, job.id))
    await job.cancel()
    await job.erase(timeout=0)


@durable.task
async def leave_traces(ctx: coordq.Context, name: str, value: str) -> None:
    """Stores a value in a session and in a plan that it has not created."""
    session = await ctx.client.sessions.open(participants=[name], agent=name)
    await session.say(value[:100_000])
    async with await ctx.client.plans.open(name, me=name) as plan:
        plan.add("item", title=value[:100])


@with_values
async def erased_tenant(run: ScenarioRun) -> None:
    """A tenant with ended and ready tasks, messages, a session and a plan item."""
    client, name = run.client, run.name
    await (await client.plans.open(name, me=name)).close()
    async with client.bus.subscribe(f"@{name}") as mailbox:
        for _ in run.batch:
            await client.bus.send(name, run.value(), tenant=name)
        delivery = await mailbox.receive(HOUR_S)
        assert delivery is not None
        await delivery.reject("a reason for the delivery log")
    args = {"name": name, "value": run.value()}
    await client.tasks.enqueue("leave_traces", args, queue=name, tenant=name)
    await client.tasks.enqueue_many(run.items(), queue=name, tenant=name)
    await run.work(durable)
    await client.tasks.enqueue_many(run.items(), queue=name, tenant=name)
    await client.tenants.erase(name, timeout=0)


@with_values
async def shared_calls(run: ScenarioRun) -> None:
    """Tasks whose chunks and spawns share their calls."""
    items = [("fan_out", {"value": run.value(12_000)})] * 8
    await run.client.tasks.enqueue_many(items, queue=run.name)
    await run.work(durable)


@with_values
async def wait_first(run: ScenarioRun) -> None:
    """Many tasks that each wait for the most signals, approvals or tasks that one call takes."""
    tasks = run.client.tasks
    names = [f"{run.name}.{index}" for index in range(CONDITIONS_MAX)]
    others = await tasks.enqueue_many([("other", {}) for _ in names], queue=run.name)

    async def suspend(**things: Any) -> list[Any]:
        items: Any = [("first_of", {"things": things}) for _ in run.batch[:SMALL_PAGE]]
        handles = await tasks.enqueue_many(items, queue=run.name)
        await run.work(durable)
        return list(handles)

    await suspend(signals=names)
    await tasks.signal(names[-1], run.value(60_000))
    await suspend(tasks=[other.id for other in others])
    await others[-1].cancel()
    waiting = await suspend(approvals={name: run.value(2500) for name in names})
    await tasks.approvals()
    await tasks.approve(waiting[0].id, key=names[-1])
    await tasks.cancel_many(queue=run.name)
    # Those whose winner was the cancelled task have failed.
    await run.client.dead_letters.purge(everything=True, queue=run.name)


@with_values
async def own_signals(run: ScenarioRun) -> None:
    """A task that reads many signals to its unique key, and returns after each of them."""
    task = "first_of", {"things": {"signals": "message"}}, {"queue": run.name, "unique": run.name}
    for _ in run.batch[:SMALL_PAGE]:
        await run.client.tasks.signal_with_start(task, "message", run.value(60_000))
    await run.work(durable)


@with_values
async def continue_as_new(run: ScenarioRun) -> None:
    """A task with a budget that leaves a long journal and many children behind."""
    args = {"amount": len(run.batch), "value": run.value(990_000)}
    task = await run.client.tasks.enqueue("long_round", args, queue=run.name, budget=1e6)
    await run.work(durable)
    await task.result()


@with_values
async def full_redis(run: ScenarioRun) -> None:
    """Arguments make room, and an operator looks at the memory and deletes results."""
    engine = run.client.engine
    for one in await run.claim(f"{run.name}/0.0:a"):
        await run.call(finish(0, [TaskOutcome("succeeded", one.id, one.fence, b"1")]))
    await engine.run(trim_results(0))
    await engine.run(expire_logs(0))
    await engine.execute(0, "CONFIG", "SET", "maxmemory", "1")
    try:
        while (await engine.run(make_room(0))).has_deleted:
            pass
    finally:
        await engine.execute(0, "CONFIG", "SET", "maxmemory", "0")
    await read_memory_parts(engine, [0], used_bytes=0)
    await run.client.tasks.purge_results(queue=run.name)


@with_values
async def held_tasks(run: ScenarioRun) -> None:
    """Tasks whose journal the code does not fit, and what an operator does with them."""
    claims = await run.claim(f"{run.name}/0.0:a")
    error = b'{"problem":"","pass_over":{"from":1}}'
    for one in claims:
        await run.call(finish(0, [TaskOutcome("hold", one.id, one.fence, error)]))
    await run.client.tasks.list(state="held")
    await run.client.tasks.retry(claims[0].id)
    await run.client.tasks.resume(claims[-1].id)
    await run.client.queues.purge(run.name)


@with_values
async def cached_runs(run: ScenarioRun) -> None:
    """Runs that wait in a worker's memory."""
    claims = await run.claim(f"{run.name}/0.0:a")
    wait = b'{"kind":"approval","key":"go"}'
    for one in claims:
        await run.call(finish(0, [TaskOutcome("suspend", one.id, one.fence, wait, is_cached=True)]))
    await run.call(run_cache.renew([claim.key for claim in claims[-SMALL_PAGE:]]))
    await run.call(run_cache.read_answer(claims[-1].key))
    await run.call(run_cache.evict(claims[-1].key, has_clean_up=True))
    await run.client.tasks.cancel_many(queue=run.name, force=True)


@with_values
async def limited_steps(run: ScenarioRun) -> None:
    """Many steps that wait for a limit, and then all have room at once."""
    claim, *_ = await run.claim(f"{run.name}/0.0:a")
    await run.client.limits.set(run.name, rate="100000/s", quota="1000/h", concurrency=1000)
    needs = [step_calls.StepNeed(run.name, 1000)]
    first, *others = requests = [
        step_calls.StepRequest(
            f"t{index}{claim.id}",
            f"p{index}{claim.id}",
            "ask",
            1000,
            run.name,
            2,
            claim.fence,
            needs,
        )
        for index in range(SMALL_PAGE)
    ]
    for request in requests:
        await run.call(step_calls.start_step(request, run.name))
    await run.call(step_calls.get_waiting_steps(claim.id))
    parked = [request.ticket for request in others[: step_calls.PARK_PAGE]]
    await run.call(step_calls.park_steps(claim.fence, parked))
    await run.client.limits.set(run.name, quota="1000000/h")
    await run.call(step_calls.poll_steps(run.name))
    await run.call(step_calls.end_step(first, {run.name: 1}, step_calls.Pause()))
    for request in others:
        await run.call(step_calls.withdraw_step(request))
    await run.client.limits.delete(run.name)
    await run.client.tasks.cancel_many(queue=run.name, force=True)


@with_values
async def lost_workers(run: ScenarioRun) -> None:
    """Claims of workers that stop or die."""
    claims = await run.claim(me := f"{run.name}/0.0:a")
    await run.call(heartbeat.heartbeat(0, heartbeat.HeartbeatRequest(run.name, b"{}")))
    await run.call(heartbeat.list_worker_claims(0, run.name))
    await run.call(heartbeat.count_claims(0))
    await run.call(heartbeat.watch_leases(0))
    await run.call(get_suspicion(claims[0].id))
    await run.call(start_suspect(claims[0].key))
    await run.call(held.end_hold(claims[0].key))
    await run.call(held.offer_held(0, run.name, "-", 0, [claim.id for claim in claims[:100]]))
    await run.call(
        heartbeat.release(0, [claim.key for claim in claims[:SMALL_PAGE]], claimants=[me])
    )
    await run.claim(me)
    await run.call(heartbeat.release_worker_claims(0, run.name))
    await run.call(heartbeat.unregister_worker(0, run.name))
    await run.client.queues.purge(run.name)
    await run.client.tasks.cancel_many(queue=run.name)
    await run.call(add_event(0, run.name, "stalled"))
    await run.call(LossDetector("plain").check(0, durable=False, marking=True))
    await _move_timers(run)
    await run.call(register_code_version(run.name, [run.name], []))
    await run.call(list_code_versions())
    await _publish_tasks(run)


async def _move_timers(run: ScenarioRun) -> None:
    """Visits the delayed tasks, but leaves alone the leases that other scenarios need."""
    step = ClockStep(redis_now_ms() + 36 * HOUR_S * 1000, -24 * HOUR_S * 1000)
    key = f"{keys.root(run.client.namespace, 0)}marks:server"
    await run.client.engine.execute(0, "HSET", key, "step_from", step.from_ms, "step_pending", 1)
    await run.call(move_timers(0, step))


async def _publish_tasks(run: ScenarioRun) -> None:
    names = [f"{run.name}-{number}" for number in range(100)]
    declaration = f'{{"agent":"{run.name}"}}'
    entries = [catalog.CatalogEntry(name, declaration, "x" * 5000) for name in names]
    await run.call(catalog.register_worker("ab", run.name, run.name))
    for adding in catalog.add_tasks("ab", entries):
        await run.call(adding)
    await run.call(get_declarations(names[0]))
    for removing in catalog.remove_tasks("ab", names):
        await run.call(removing)


@scenario
async def late_options(run: ScenarioRun) -> None:
    """A backlog gets its queue and timeouts from a declaration that comes later."""
    await run.client.tasks.enqueue_many([(run.name, {})] * 1000)
    options = {"queue": run.name, "tenant": "late", "expires": 3600, "total_timeout": 3600}
    declaration = late_declarations.make_declaration(run.name, options, agent=run.name)
    await run.call(late_declarations.declare(0, [declaration] * SMALL_PAGE))
    while await run.call(late_declarations.sweep(0)) != "done":
        pass
    await run.client.queues.purge(run.name)


@with_values
async def claims(run: ScenarioRun) -> None:
    """An agent without a worker claims tasks, and looks for them in large queues."""
    task = await run.client.tasks.enqueue(run.name, {"value": run.value()}, queue=run.name)
    await run.client.tasks.claim(task.id, me="outsider")
    await run.client.tasks.enqueue(run.name, {"value": run.value()}, queue=run.name)
    held = await run.client.tasks.claim(me="outsider", names=[run.name], queues=[run.name])
    assert held is not None
    await held.beat()
    await run.client.memory.assignments()
    await run.call(list_external_claims(0))
    await held.finish(run.value(), cost=1)
    await run.client.tasks.claim(me="outsider", names=["missing"], queues=["names", "tenants"])
    await run.client.tasks.claim(me="outsider", role="missing", queues=[run.name])


@scenario
async def idle_worker(run: ScenarioRun) -> None:
    """A worker of all queues, which has a handler for none of their tasks."""
    queues = [
        "names",
        "tenants",
        *(f"queue-{index}" for index in range(run.sizes.queues)),
        run.name,
    ]
    async with InProcessWorker(run.client, agent, queues=queues):
        await run.client.tasks.run("echo", queue=run.name)


@scenario
async def large_queues(run: ScenarioRun) -> None:
    """Operations on the queues with many tasks, names, tenants and keys of limits."""
    for queue in ("backlog", "default", "names", "tenants", "limited"):
        task = await run.client.tasks.enqueue("other", queue=queue)
        await run.client.tasks.why(task.id)
        await task.cancel()
        await run.client.queues.get(queue)
        await run.client.queues.pause(queue)
        await run.client.queues.resume(queue)
        await run.client.queues.set(queue, fair=False, strict_priority=True)
        await run.client.queues.set(queue, fair=True, strict_priority=False)
        await run.client.tasks.list(queue=queue, limit=1000, max_scanned=5000)
    await run.client.tasks.enqueue_many(run.items(), queue=run.name, delay=48 * HOUR_S)
    await run.client.queues.purge(run.name)
    await run.client.fleet.set_read_only(on=True)
    await run.client.fleet.set_read_only(on=False)


@with_values
async def search(run: ScenarioRun) -> None:
    """Searches the arguments of tasks in all states, and looks for retries."""
    tasks = run.client.tasks
    wanted = await tasks.enqueue("other", {"order": run.name}, queue=run.name)
    await tasks.enqueue_many(run.items(), queue=run.name)

    def is_wanted(task: coordq.Task) -> bool:
        return task.args == {"order": run.name}

    # Read a few of the dashboard's pages. Measuring a search to its end takes many minutes.
    await tasks.list(where=is_wanted, max_scanned=30_000)
    page = await tasks.list(where=is_wanted, queue=run.name)
    if [task.id for task in page] != [wanted.id]:
        raise AssertionError(f"the search found {len(page)} tasks instead of one")
    await tasks.list(state="retrying", max_scanned=10_000)
    await run.client.queues.purge(run.name)


@scenario
async def shedding(run: ScenarioRun) -> None:
    """Urgent tasks for a full queue of many names, and for one far above its bound."""
    names: Any = [(f"name-{index}", {}) for index in range(max(run.sizes.queues, len(run.batch)))]
    await run.client.tasks.enqueue_many(names, queue=run.name, priority="low")
    for bound, items in ((len(names), run.items()), (len(names) // 2, run.items()[:1])):
        await run.client.queues.set(run.name, max_backlog=bound)
        with suppress(QueueFull):
            await run.client.tasks.enqueue_many(
                items, queue=run.name, priority="high", on_full="shed"
            )
    await run.client.queues.purge(run.name)


@scenario
async def overviews(run: ScenarioRun) -> None:
    """What `stats`, `top`, the lists and a scrape of the metrics read."""
    await run.client.stats()
    await run.client.queues.list()
    await run.client.queues.minute_counts(1440)
    await run.client.workers.list()
    await run.client.workers.dump_stacks("member-0")
    await run.client.limits.list()
    await run.client.limits.get("keyed")
    await run.client.tenants.set_weight("t0", 2)
    await run.client.tenants.delete("t0")
    await run.client.tenants.list()
    await run.client.flows.list(limit=1000)
    for state in coordq.TaskState:
        await run.client.tasks.list(state=state, limit=1000, max_scanned=5000)
        await run.client.tasks.count(state=state, name="missing")
    _ = [event async for event in run.client.events()]
    await run.client.agents.stats()


@scenario
async def job_costs(run: ScenarioRun) -> None:
    """Bills with the most groups, from runs with the most models."""
    totals = {f"model-{number}": Amount(1, 1) for number in range(MODELS_MAX)}
    for tenant in range(BILLS_PAGE):
        job = coordq.new_id()
        for task in range(JOBS.COST_GROUPS_MAX // MODELS_MAX):
            spending = RunSpending(job, f"{run.name}-{tenant}", run.name, f"task-{task}")
            await run.call(add_to_bills(0, spending.report(totals)))
    await run.client.jobs.cost(by=["model"])
    await run.call(delete_bill(0, job))


@scenario
async def history(run: ScenarioRun) -> None:
    """Searches the whole history, reads its statistics, and deletes most of it."""
    await run.call(add_deploy(coordq.new_id(), [run.name]))
    await run.client.history.errors(coordq.new_id())
    await run.client.tasks.count(state="succeeded", max_scanned=None)
    await run.client.tasks.count(state="cancelled", name="remembered", max_scanned=None)
    await run.client.history.stats("hour")
    await run.client.history.info()
    await run.client.history.set(max_tasks=0)
    await run.client.history.set(max_tasks=100_000)
    await add_history(run.client, run.sizes)


@scenario
async def whole_audit(run: ScenarioRun) -> None:
    """The supervisor's audit, which reads all data."""
    await Audit(run.client.engine).run()


@scenario
async def repairs(run: ScenarioRun) -> None:
    """One page of each script of the audit, which calls some only for large or damaged data."""
    await run.call(audit.recount_queue(0, [f"queue-{index}" for index in range(SMALL_PAGE)]))
    ids = [task.id for task in await run.client.tasks.list(queue="backlog", limit=SMALL_PAGE)]
    await run.call(audit.repair_inconsistency(0, [("task", task_id) for task_id in ids]))
    await run.call(audit.set_queue_counters(0, "backlog", "outdated", Counter()))
    await run.call(audit.count_queue_page(0, "default", "due", "", "0"))


@with_values
async def flows(run: ScenarioRun) -> None:
    """A wide flow with conditions and a join, which is cancelled, retried and run."""
    flow = coordq.Flow(run.name, queue=run.name)
    width = len(run.batch) if run.large else run.sizes.nodes
    first = flow.task("echo", {"value": {"a": run.value(490_000), "b": [1] * 1000}})
    wide = [
        flow.task("echo", {"value": run.value()}, key=f"s{index}", after=first, when="a != b")
        for index in range(width - 2)
    ]
    flow.task("fail", after=wide)
    handle = await run.client.flows.run(flow)
    await run.call(audit.count_unfinished_page(0, handle.id, "0"))
    added = coordq.Flow("added", queue=run.name)
    added.map("echo", [run.value() for _ in run.batch], into="value", key="added")
    await run.client.flows.add_tasks(handle.id, added)
    await handle.cancel()
    await handle.retry()
    await run.work()
    await handle.describe()
    await run.client.flows.progress(handle.id)
    await handle.retry()
    await handle.cancel()
    await run.client.flows.delete(handle.id)


@scenario
async def growing_flow(run: ScenarioRun) -> None:
    """Many nodes are added at once: after running, failed and requeued nodes, and by a map."""
    flow = coordq.Flow(run.name, queue=run.name)
    width = run.sizes.nodes
    flow.approval("open")
    flow.task("fail")
    items = flow.task("echo", {"value": list(range(width))}, key="items")
    flow.task("other", after=flow.map("other", items, into="value", key="mapped"), key="join")
    handle = await run.client.flows.run(flow)
    await run.work()
    for after in ("open", "fail", "items"):
        added = coordq.Flow("added", queue=run.name)
        added.map("other", list(range(width)), into="value", key=f"after-{after}")
        await run.client.flows.add_tasks(handle.id, added, after=after)
    await handle.cancel()
    await run.client.flows.delete(handle.id)


@with_values
async def conditions(run: ScenarioRun) -> None:
    """Conditions on a result that consists of many small values."""
    flow = coordq.Flow(run.name, queue=run.name)
    rows = range(len(run.value()) // 30)
    first = flow.task("echo", {"value": [{"id": index, "name": f"n{index}"} for index in rows]})
    for index in range(run.sizes.batch):
        flow.task("echo", key=f"s{index}", after=first, when="len(result) == 0")
    handle = await run.client.flows.run(flow)
    await run.work()
    await run.client.flows.delete(handle.id)


@scenario
async def cycle_search(run: ScenarioRun) -> None:
    """A step waits for one that comes after it, with many waiting steps between them."""
    flow = coordq.Flow(run.name, queue=run.name)
    first = flow.task("wait_for_last")
    wide = [flow.task("other", key=f"s{index}", after=first) for index in range(run.sizes.nodes)]
    flow.task("other", key="last", after=wide)
    handle = await run.client.flows.run(flow)
    async with InProcessWorker(run.client, durable, queues=[run.name]):
        with suppress(FlowFailed):
            await handle.result()
    await run.client.flows.delete(handle.id)


@with_values
async def schedules(run: ScenarioRun) -> None:
    """A schedule among many others."""
    await run.client.schedules.add(
        run.name, "echo", {"value": run.value()}, every=60, queue=run.name
    )
    await run.client.schedules.trigger(run.name)
    await run.client.schedules.list()
    turn = take_turn(0, run.name)
    declaration = declare_schedules(0, run.name, [run.name])
    await run.call(turn)
    await run.call(declaration)
    await run.call(run_checks(0, [(call.script, *call.args) for call in (turn, declaration)]))
    await run.client.schedules.delete(run.name)


@scenario
async def shards(run: ScenarioRun) -> None:
    """What crosses the shards of a second namespace: limits and a queue's bound."""
    url = f"{run.client.engine.address.url}?shards=2"
    async with coordq.connect_async(url, namespace=f"{run.client.namespace}-shards") as client:
        await client.limits.set(run.name, concurrency=len(run.batch))
        options: Any = {"queue": run.name, "limits": [run.name]}
        await run_concurrently(
            client.tasks.enqueue("echo", unique=f"{run.name}{index}", **options)
            for index in run.batch
        )
        await ScenarioRun(client, run.sizes).work(queue=run.name)
        await flush_outboxes(client.engine, 0)
        await client.queues.set(full := f"full-{run.name}", max_backlog=len(run.batch))
        await client.tasks.enqueue_many(run.items(), queue=full, priority="low")
        await client.tasks.enqueue("echo", queue=full, priority="high", on_full="shed")
        await client.queues.purge(full)


@scenario
async def blobs(run: ScenarioRun) -> None:
    """The notes about values in a blob store; the store itself is not needed for them."""
    names = [f"{coordq.new_id()}-args" for _ in range(SWEEP_PAGE)]
    await run_concurrently(run.call(Call("blobs/track", 0, (name, 0), bool)) for name in names)
    await run.client.queues.set_blob_retention(await run.client.queues.blob_retention())
    await run.call(Call("blobs/sweep", 0, (SWEEP_PAGE,), tuple))
    await run_concurrently(run.call(Call("blobs/forget", 0, (name,), bool)) for name in names)
