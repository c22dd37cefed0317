"""Collects from Redis the facts that explain why a task is not running.

`sentences.py` turns the facts into English. An explanation starts with the task's state. Helpers
that add sentences to it return a string with a leading space, or "" if they have nothing to add.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Final

from coordq.base import clock, features
from coordq.base.ids import is_id, shard_of
from coordq.base.wording import one_line, pluralize
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import FlowNotFound, TaskNotFound, UnrecognizedData
from coordq.work.claims.calls import Claimant
from coordq.work.claims.claim_next import active_claimants, is_left_to_workers
from coordq.work.explain.sentences import (
    SHOWN_MAX,
    Obstacle,
    explain_awaited_held_task,
    explain_expired,
    explain_handed_over,
    explain_kept_key,
    explain_place,
    explain_step_retries,
    explain_suspended,
    explain_unread_signals,
    explain_waiting,
    explain_waiting_steps,
    obstacle_of,
    read_wait,
)
from coordq.work.explain.sentences import explain_task as explain
from coordq.work.explain.wait_graph import (
    explain_deadlock,
    find_awaited_held_tasks,
    find_awaited_ids,
)
from coordq.work.flows.lookup import get_flow_view
from coordq.work.jobs.members import read_status
from coordq.work.journal.api import get_children, get_steps
from coordq.work.journal.rewind.api import read_advice
from coordq.work.limits.api import list_limits
from coordq.work.limits.calls import LimitWait, OrderedPlace
from coordq.work.limits.model import encode_limit_name
from coordq.work.limits.step_calls import get_waiting_steps
from coordq.work.tasks.blobs.api import read_records
from coordq.work.tasks.calls import queries
from coordq.work.tasks.calls.read_only import ReadOnlyMode, parse_read_only
from coordq.work.tasks.calls.task_data import get_checkpoints
from coordq.work.tasks.history.api import find_summary
from coordq.work.tasks.history.model import summary_as_task
from coordq.work.tasks.listing.search import read_specs
from coordq.work.tasks.model import Task, TaskState, format_failed_step, read_task
from coordq.work.tasks.options.builtin_names import PLAN
from coordq.work.tasks.progress import read_progress
from coordq.work.tasks.queues.stats import read_workers

MEMBERS_MAX: Final = 200
"""The maximum number of a job's tasks, and of awaited tasks, that an explanation reads."""
MEMBERS_SHOWN: Final = 3
_CAUSES: Final = (TaskState.SUSPENDED, TaskState.READY, TaskState.SCHEDULED, TaskState.RUNNING)
"""The states of the tasks that can hold up others. Those that may need a person come first."""


async def explain_task(engine: AsyncEngine, task_id: str) -> str:
    """Explains in a sentence why a task is not running. Raises TaskNotFound, UnrecognizedData."""
    try:
        details = await engine.run(queries.get_task(task_id))
    except TaskNotFound:
        with suppress(FlowNotFound):
            return await _explain_flow(engine, task_id)
        if summary := await find_summary(engine, task_id):
            members = await _explain_members(engine, summary_as_task(summary))
            return (
                explain_expired(summary) + members + await _explain_dead_messages(engine, task_id)
            )
        raise
    deadlock = "" if details.task.state.ended else await explain_deadlock(engine, details.task.id)
    if deadlock:
        return deadlock
    sentence = await _explain_state_and_place(engine, details)
    sentence += explain_unread_signals(details.task)
    task = details.task
    sentence += await _explain_members(engine, task)
    if task.state is TaskState.SUSPENDED or (task.state.ended and task.job_id == task.id):
        sentence += await _explain_dead_messages(engine, task.job_id)
    return sentence + await _explain_awaited_held_tasks(engine, task)


async def find_obstacle(engine: AsyncEngine, task_id: str) -> Obstacle | None:
    """Returns why a ready task has not started, or None if the task is not ready.

    Raises TaskNotFound, UnrecognizedData.
    """
    details = await engine.run(queries.get_task(task_id))
    if details.task.state is not TaskState.READY:
        return None
    workers = await read_workers(engine)
    claimants = await _read_claimants(engine, details)
    read_only = await _read_read_only(engine, shard_of(task_id))
    return obstacle_of(details, workers, claimants, read_only)


async def _read_claimants(engine: AsyncEngine, details: queries.TaskDetails) -> list[Claimant]:
    """Returns the active outside agents that may claim the task, if the task is ready."""
    if details.task.state is not TaskState.READY or details.is_begun:
        return []
    route = details.task.spec.route
    active = await active_claimants(engine)
    return [one for one in active if not await is_left_to_workers(engine, one, route)]


async def _read_read_only(engine: AsyncEngine, shard: int) -> ReadOnlyMode | None:
    key = keys.read_only(keys.root(engine.namespace, shard))
    return parse_read_only(await engine.execute_text(shard, "GET", key))


async def _explain_members(engine: AsyncEngine, subject: Task) -> str:
    """Returns extra sentences about the tasks that hold up a task, or the job that it has begun.

    Tasks that only wait for other tasks are left out, since those others are the cause.
    """
    job = await read_status(engine, subject.id, MEMBERS_MAX)
    is_waiting = subject.state is TaskState.SUSPENDED
    awaited = sorted(await find_awaited_ids(engine, subject.id))[:MEMBERS_MAX] if is_waiting else []
    tasks = await read_specs(engine, awaited) | {task.id: task for task in job.tasks}
    for driver in [task for task in (subject, *tasks.values()) if task.name == PLAN]:
        tasks |= await _read_awaited_items(engine, driver.id)
    text = f" Its job was cancelled: {job.cancel_reason}." if job.cancel_reason else ""
    if job.unfinished and subject.state.ended:
        text += f" Its job has {pluralize(job.unfinished, 'other unfinished task')}."
    if job.failed_tasks:
        first = job.failed_tasks[0]
        text += (
            f" Its job has {pluralize(job.failed, 'failed task')}: "
            f"see `coordq why {first.id}` ({first.name})."
        )
    candidates = [one for one in tasks.values() if one.state in _CAUSES and one.id != subject.id]
    explained = 0
    for task in sorted(candidates, key=lambda one: (_CAUSES.index(one.state), one.since_ms)):
        if explained == MEMBERS_SHOWN:
            break
        if sentence := await _explain_if_cause(engine, task, is_awaited=task.id in awaited):
            text += f" Task {task.id} ({task.name}): {sentence}"
            explained += 1
    return text


async def _explain_if_cause(engine: AsyncEngine, task: Task, *, is_awaited: bool) -> str:
    """Explains a task's state, or returns "" if other sentences say what it waits for."""
    if task.name == PLAN or (task.held and is_awaited):
        return ""
    with suppress(TaskNotFound, UnrecognizedData):
        if task.state is TaskState.SUSPENDED:
            (fields,) = await engine.run(get_checkpoints(shard_of(task.id), [task.id]))
            if read_wait(task, fields).get("kind") == "tasks":
                return ""
        return await _explain_state_and_place(engine, await engine.run(queries.get_task(task.id)))
    return ""


async def _read_awaited_items(engine: AsyncEngine, driver_id: str) -> dict[str, Task]:
    """Reads the tasks of the plan items that a running plan is waiting for.

    `driver_id` is the task that runs the plan. It lists those tasks in its progress report.
    """
    with suppress(TaskNotFound, UnrecognizedData):
        progress = read_progress((await engine.run(queries.get_task(driver_id))).task.progress)
        ids = list(filter(is_id, progress.awaited_tasks)) if progress else []
        return await read_specs(engine, ids)
    return {}


async def _explain_dead_messages(engine: AsyncEngine, job_id: str) -> str:
    """Returns an extra sentence if one of a job's messages has become a dead letter."""
    with features.loading:
        from coordq.fleet.bus.dead_letters.api import find_dead_letter_of_job
    letter = await find_dead_letter_of_job(engine, job_id)
    if letter is None:
        return ""
    return (
        f" A message of its job to {letter.group or letter.channel} is a dead letter "
        f"({one_line(letter.reason)}): `coordq bus dead-letter requeue {letter.id}`."
    )


async def _explain_awaited_held_tasks(engine: AsyncEngine, task: Task) -> str:
    """Returns extra sentences if the task waits for a held task, which may never resume."""
    if task.state not in {TaskState.WAITING, TaskState.SUSPENDED}:
        return ""
    ids = await find_awaited_held_tasks(engine, task.id)
    if ids:
        with suppress(TaskNotFound, UnrecognizedData):
            first = await engine.run(queries.get_task(ids[0]))
            return explain_awaited_held_task(first, len(ids))
    return ""


async def _explain_state_and_place(engine: AsyncEngine, details: queries.TaskDetails) -> str:
    place = details.place
    if place is None:
        return await _explain_state(engine, details)
    if place.before == 0:
        return await _explain_state(engine, details) + explain_kept_key(place)
    if details.task.state is TaskState.READY:
        return await _explain_place(engine, place)
    return f"{await _explain_state(engine, details)} {await _explain_place(engine, place)}"


async def _explain_place(engine: AsyncEngine, place: OrderedPlace) -> str:
    """Explains why a task waits behind earlier tasks that have the same `ordered` key.

    The text names the first of those tasks, and says why it has not ended.
    """
    try:
        first = await engine.run(queries.get_task(place.first_id))
    except TaskNotFound, UnrecognizedData:
        advice = "Its record cannot be read. Free the key with `coordq queue audit --repair`."
        return explain_place(place, "unknown", advice)
    return explain_place(place, first.task.name, await _explain_state(engine, first))


async def _explain_state(engine: AsyncEngine, details: queries.TaskDetails) -> str:
    task_id = details.task.id
    if details.task.state is TaskState.WAITING:
        return await _explain_waiting(engine, details.task)
    if details.task.state is TaskState.SUSPENDED:
        (fields,) = await engine.run(get_checkpoints(shard_of(task_id), [task_id]))
        sentence = explain_suspended(details.task, fields, now_ms=clock.redis_now_ms())
        return sentence + await _explain_plans(engine, task_id)
    if process := await _handed_over_to(engine, details.task):
        return explain_handed_over(process)
    waiting_steps = await _explain_waiting_steps(engine, details.task)
    if waiting_steps and details.task.state is TaskState.SCHEDULED:
        return f"It holds no worker while it waits.{waiting_steps}"
    if engine.shards > 1 and details.limit_wait:
        wait = await _wait_across_shards(engine, shard_of(task_id), details.limit_wait)
        details = replace(details, limit_wait=wait)
    workers = await read_workers(engine)
    read_only = await _read_read_only(engine, shard_of(task_id))
    claimants = await _read_claimants(engine, details)
    advice = await read_advice(engine, task_id) if details.task.state.ended else ""
    sentence = explain(details, workers, claimants=claimants, stopped=read_only, advice=advice)
    return sentence + waiting_steps + await _explain_step_retries(engine, details.task)


async def _explain_plans(engine: AsyncEngine, task_id: str) -> str:
    """Returns extra sentences about the plan items that `ctx.run_plan` is waiting for."""
    text = ""
    with suppress(TaskNotFound, UnrecognizedData):
        children = await get_children(engine, task_id)
        driver_ids = [child_id for key, child_id in children.items() if key.startswith("plan.")]
        for child_id in driver_ids[-SHOWN_MAX:]:
            child = (await engine.run(queries.get_task(child_id))).task
            if child.name == PLAN and child.progress and not child.state.ended:
                text += f" Task {child_id} runs a plan. {child.progress.get('message', '')}"
    return text


async def _explain_waiting_steps(engine: AsyncEngine, task: Task) -> str:
    if task.state not in {TaskState.RUNNING, TaskState.SCHEDULED} or task.held:
        return ""
    return explain_waiting_steps(await engine.run(get_waiting_steps(task.id)))


async def _handed_over_to(engine: AsyncEngine, task: Task) -> str | None:
    """Returns the worker process that a resuming task is reserved for, or None.

    A task is reserved for the process that still has its handler in the run cache. See
    lua/run_cache/lib/reservation.lua.
    """
    if task.state is not TaskState.SCHEDULED:
        return None
    shard = shard_of(task.id)
    root = keys.root(engine.namespace, shard)
    reservation = await engine.execute_text(shard, "GET", keys.reservation(root, task.id))
    if reservation is None:
        return None
    process, _, _ = reservation.partition(" ")
    offer = await engine.execute(shard, "ZSCORE", keys.reroute(root, process), task.id)
    return None if offer is None else process


async def _explain_step_retries(engine: AsyncEngine, task: Task) -> str:
    """Returns extra sentences about the steps that are waiting for another attempt.

    The task's last error names a failed step, but that step may have succeeded since. So this
    function reads the current state of the steps from Redis.
    """
    if task.state.ended or not format_failed_step(task):
        return ""
    try:
        steps = await get_steps(engine, task.id, load_blobs=False)
    except TaskNotFound, UnrecognizedData:
        return ""
    return explain_step_retries(task, steps)


async def _explain_flow(engine: AsyncEngine, flow_id: str) -> str:
    """Explains why a flow ended, or which node the flow is waiting for.

    If several nodes are active, only one is explained: a held task if there is any, or else the
    node that has been in its state the longest.
    """
    view = await get_flow_view(engine, flow_id, nodes=True)
    if view.state == TaskState.SUCCEEDED:
        return f"Flow {view.name!r} has succeeded."
    if view.ended:
        cause = (view.cause or "no reason was recorded").removesuffix(".")
        return (
            f"Flow {view.name!r} ended as {view.state}: {cause}. "
            f"Continue it with `coordq flow retry {view.id}`."
        )
    active = [
        node for node in view.nodes if not node.ended and node.state not in ("waiting", "gone")
    ]
    if not active:
        return f"Flow {view.name!r} is {view.state}. See `coordq flow show {view.id}`."
    held = set(await find_awaited_held_tasks(engine, flow_id))
    oldest = min(active, key=lambda node: (node.id not in held, node.since_ms))
    reason = await explain_task(engine, oldest.id)
    return f"Flow {view.name!r} waits for its node {oldest.key}: {reason}"


async def _wait_across_shards(engine: AsyncEngine, own_shard: int, wait: LimitWait) -> LimitWait:
    """Recomputes a task's position in a limiter's waiting line, counting all shards.

    `wait` describes only the task's own shard. The result also has the limiter's combined state.
    """
    limiter = wait.view.limiter
    position = wait.position
    (view,) = await list_limits(engine, encode_limit_name(limiter))
    lists = [
        keys.limit_waiting(keys.root(engine.namespace, shard), limiter)
        for shard in range(engine.shards)
    ]
    entries = await engine.execute(own_shard, "ZRANGE", lists[own_shard], position, position)
    score = (
        await engine.execute(own_shard, "ZSCORE", lists[own_shard], entries[0]) if entries else None
    )
    if score is None:  # The waiting list has changed since the position was read.
        return LimitWait(position, view)
    below_score = f"({float(score):.0f}"  # "(" excludes the bound
    for shard in range(engine.shards):
        if shard != own_shard:
            position += await engine.execute(shard, "ZCOUNT", lists[shard], "-inf", below_score)
    return LimitWait(position, view)


async def _explain_waiting(engine: AsyncEngine, task: Task) -> str:
    """Names the parents that a waiting task depends on. Flow nodes are named by their keys."""
    shard = shard_of(task.id)
    key = keys.pending_parents(keys.root(engine.namespace, shard), task.id)
    counts: list[bytes | None] = await engine.execute(shard, "HMGET", key, "left", "of")
    # A task with a single parent has no stored counts of its parents, so both default to 1.
    left, total = (int(count or 1) for count in counts)
    if not task.spec.flow:
        return explain_waiting(task, await _unfinished_parents(engine, task), left=left, of=total)
    try:
        view = await get_flow_view(engine, task.spec.flow, nodes=True)
    except FlowNotFound:
        return explain_waiting(task, (), left=left, of=total)
    if view.state == "building":
        return f"Its flow {view.id} has not been started yet."
    if task.id in view.by_id and view.by_id[task.id].is_callback and not view.outcome:
        return f"It is a callback, and waits until all other tasks of flow {view.id} have ended."
    before = [(node.key, node.state) for node in view.parents_of(task.id) if not node.ended]
    return explain_waiting(task, before, left=left, of=total)


async def _unfinished_parents(engine: AsyncEngine, task: Task) -> list[tuple[str, str]]:
    """Returns ("<name> <id>", state) for each unfinished parent of a task outside of flows."""
    records = await read_records(engine, task.spec.depends_on)
    unfinished: list[tuple[str, str]] = []
    for task_id in task.spec.depends_on:
        record = records[task_id]
        if record is None:
            continue
        parent = read_task(task_id, record)
        if not parent.state.ended:
            unfinished.append((f"{parent.name} {task_id}", parent.state))
    return unfinished
