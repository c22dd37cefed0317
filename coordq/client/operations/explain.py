"""Explains why a task is not running, for both clients."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from coordq import clock
from coordq.client.claims.external_agents import active_claimants
from coordq.client.operations.flow_lookup import get
from coordq.client.operations.limits import list_limits
from coordq.client.operations.operation import Operation, RedisCommand
from coordq.client.operations.queues import read_stats
from coordq.engine import keys
from coordq.errors import FlowNotFound, TaskNotFound
from coordq.fleet.read_only import parse_read_only
from coordq.ids import shard_of
from coordq.work import queries
from coordq.work.checkpoints import get_checkpoints
from coordq.work.explain_dependencies import explain_suspended, explain_waiting
from coordq.work.explain_task import explain_task as explain
from coordq.work.limits.limit import encode_limit_name
from coordq.work.limits.store import LimitWait
from coordq.work.task import Task, TaskState, read_task


def explain_task(namespace: str, shards: int, task_id: str) -> Operation[str]:
    """Explains in a sentence why a task is not running. Raises TaskNotFound, UnrecognizedData."""
    try:
        details: queries.TaskDetails = yield queries.get_task(task_id)
    except TaskNotFound:
        with suppress(FlowNotFound):
            return (yield from _explain_flow(namespace, shards, task_id))
        raise
    if details.task.state is TaskState.WAITING:
        return (yield from _waiting(namespace, details.task))
    if details.task.state is TaskState.SUSPENDED:
        (fields,) = yield get_checkpoints(shard_of(task_id), [task_id])
        return explain_suspended(details.task, fields, now_ms=clock.redis_now_ms())
    if shards > 1 and (wait := details.limit_wait):
        wait = yield from _among_all_shards(namespace, shards, shard_of(task_id), wait)
        details = replace(details, limit_wait=wait)
    seen = yield from read_stats(shards)
    shard = shard_of(task_id)
    stopped: bytes | None = yield RedisCommand(
        shard, ("GET", keys.read_only(keys.root(namespace, shard)))
    )
    is_ready = details.task.state is TaskState.READY
    claimants = (yield from active_claimants(namespace, shards)) if is_ready else set()
    return explain(details, seen.workers, claimants=claimants, stopped=parse_read_only(stopped))


def _explain_flow(namespace: str, shards: int, flow_id: str) -> Operation[str]:
    """Names the cause of a flow's end, or explains the step that has been unchanged longest."""
    view = yield from get(flow_id, steps=True)
    if view.state == TaskState.SUCCEEDED:
        return f"Flow {view.name!r} has succeeded."
    if view.ended:
        cause = (view.cause or "no reason was recorded").removesuffix(".")
        return (
            f"Flow {view.name!r} ended as {view.state}: {cause}. "
            f"Continue it with `coordq flow retry {view.id}`."
        )
    active = [one for one in view.steps if not one.ended and one.state not in ("waiting", "gone")]
    if not active:
        return f"Flow {view.name!r} is {view.state}. See `coordq flow show {view.id}`."
    oldest = min(active, key=lambda one: one.since_ms)
    reason = yield from explain_task(namespace, shards, oldest.id)
    return f"Flow {view.name!r} waits for its step {oldest.key}: {reason}"


def _among_all_shards(
    namespace: str, shards: int, own: int, wait: LimitWait
) -> Operation[LimitWait]:
    """Adds the state of the limit, and the tasks of other shards that are before this one."""
    slot, position = wait.view.slot, wait.position
    (view,) = yield from list_limits(shards, encode_limit_name(slot))
    lists = [keys.limit_waiting(keys.root(namespace, shard), slot) for shard in range(shards)]
    entries = yield RedisCommand(own, ("ZRANGE", lists[own], position, position))
    rank = (yield RedisCommand(own, ("ZSCORE", lists[own], entries[0]))) if entries else None
    for shard in range(shards):
        if shard != own and rank is not None:
            position += yield RedisCommand(
                shard, ("ZCOUNT", lists[shard], "-inf", f"({float(rank):.0f}")
            )
    return LimitWait(position, view)


def _waiting(namespace: str, task: Task) -> Operation[str]:
    """Names the tasks that a waiting task waits for; in a flow by their keys."""
    shard = shard_of(task.id)
    key = keys.pending_parents(keys.root(namespace, shard), task.id)
    counts: list[bytes | None] = yield RedisCommand(shard, ("HMGET", key, "left", "of"))
    left, of = (int(one or 1) for one in counts)
    if not task.spec.flow:
        return explain_waiting(task, (yield from _behind(namespace, task)), left=left, of=of)
    try:
        view = yield from get(task.spec.flow, steps=True)
    except FlowNotFound:
        return explain_waiting(task, (), left=left, of=of)
    if view.state == "building":
        return f"Its flow {view.id} has not been launched yet."
    if task.id in view.by_id and view.by_id[task.id].is_callback and not view.outcome:
        return f"It is a callback, and waits until all other tasks of flow {view.id} have ended."
    before = [(step.key, step.state) for step in view.parents_of(task.id) if not step.ended]
    return explain_waiting(task, before, left=left, of=of)


def _behind(namespace: str, task: Task) -> Operation[list[tuple[str, str]]]:
    """Returns the unfinished tasks that a task outside of flows waits for.

    Each is name with id, and state.
    """
    if not task.spec.depends_on:
        return []
    records: dict[str, bytes | None] = {}
    for shard in set(map(shard_of, task.spec.depends_on)):
        ids = [one for one in task.spec.depends_on if shard_of(one) == shard]
        wanted = [keys.task(keys.root(namespace, shard), one) for one in ids]
        records |= zip(ids, (yield RedisCommand(shard, ("MGET", *wanted))), strict=True)
    found: list[tuple[str, str]] = []
    for task_id in task.spec.depends_on:
        record = records[task_id]
        if record is not None:
            before = read_task(task_id, record)
            found += [] if before.state.ended else [(f"{before.name} {task_id}", before.state)]
    return found
