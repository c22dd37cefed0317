"""Rejects a rewind if another task or a flow has already acted on the task's outcome.

A rewind runs a task again from one of its steps, which may change the outcome. It is still allowed
if the task's failure merely made other tasks fail, because those tasks read the outcome again when
they are retried.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING

from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import NEEDED_AS
from coordq.engine.scan import scan_pairs
from coordq.errors import FlowNotFound, TaskNotFound
from coordq.work.journal.api import get_journal
from coordq.work.journal.calls import reading_journal
from coordq.work.journal.model import FAILED
from coordq.work.journal.rewind.model import awaited_tasks, cannot_rewind
from coordq.work.tasks.calls.queries import TaskDetails, get_task
from coordq.work.tasks.model import Task, TaskState

if TYPE_CHECKING:
    from coordq.client import AsyncClient
    from coordq.work.flows.status.view import FlowView


async def check_unused(client: AsyncClient, details: TaskDetails) -> dict[str, int]:
    """Raises Conflict if another task or a flow has already used this task's outcome.

    Otherwise returns the `Task.version` of each task that might still use the outcome, by ID.
    """
    task = details.task
    if task.spec.flow:
        with suppress(FlowNotFound):
            _check_flow(task, await client.flows.get(task.spec.flow))
    others = await _interested_tasks(client.engine, task)
    for other in others:
        with suppress(TaskNotFound):
            await _check_task(client.engine, task, other)
    if details.retention.was_used:
        reason = "a plan or another task has used its outcome, or may have"
        raise cannot_rewind(task, reason)
    # A task or flow once waited for this task, but can no longer be found to be checked. Assume
    # that it used the outcome and was then deleted.
    if task.state is TaskState.SUCCEEDED and details.retention.was_awaited and not others:
        raise cannot_rewind(task, "a task or flow that waited for it has used its outcome")
    return {other.id: other.version for other in others if not other.state.ended}


async def _interested_tasks(engine: AsyncEngine, task: Task) -> list[Task]:
    """Reads a task's parent and the other tasks that need its outcome."""
    shard = shard_of(task.id)
    key = keys.needed_by(keys.root(engine.namespace, shard), task.id)
    holders = await scan_pairs(engine, shard, "ZSCAN", key)
    ids = {holder for holder, score in holders.items() if float(score) != NEEDED_AS.RECORD_ONLY}
    if task.spec.parent:
        ids.add(task.spec.parent)
    tasks = []
    for task_id in sorted(ids):
        with suppress(TaskNotFound):
            tasks.append((await engine.run(get_task(task_id))).task)
    return tasks


async def _check_task(engine: AsyncEngine, task: Task, other: Task) -> None:
    is_parent = other.id == task.spec.parent
    who = f"its parent {other.id}" if is_parent else f"task {other.id}"
    is_dependent = task.id in other.spec.depends_on or (other.spec.flow and not is_parent)
    if is_dependent and task.state is TaskState.SUCCEEDED:
        raise cannot_rewind(task, f"{who}, which depends on it, has used its outcome")
    if other.journal_deleted:
        raise cannot_rewind(task, f"{who} has succeeded, and may have used its outcome")
    journal = await get_journal(engine, other.id)
    with reading_journal(other.id):
        waits = [entry for entry in journal.outcomes.values() if task.id in awaited_tasks(entry)]
    can_be_retried = other.state in {TaskState.FAILED, TaskState.CANCELLED}
    for wait in waits:
        if not can_be_retried or wait.status != FAILED or wait.call in journal.handled:
            advice = "Retry that task from an earlier step, or enqueue a new one"
            raise cannot_rewind(task, f"{who} has used its outcome", advice)
    if other.state is TaskState.RUNNING:
        advice = "Try again when that task waits or has ended"
        raise cannot_rewind(task, f"{who} is running, and may be using its outcome", advice)


def _check_flow(task: Task, flow: FlowView) -> None:
    advice = "Start a new flow instead"
    if TaskState.SUCCEEDED in {task.state, flow.outcome, flow.state}:
        raise cannot_rewind(task, f"its flow {flow.id} has used its outcome", advice)
    followers = defaultdict(list)
    for edge in flow.edges:
        followers[edge.parent].append(edge.child)
    for node in flow.nodes:
        if node.fallback:
            followers[node.id].append(node.fallback)
            # A fallback replaces its failed node, so that node's dependents also depend on the
            # fallback.
            followers[node.fallback] += followers[node.id][:-1]
    # Check all downstream nodes, not only the direct dependents. This task's failure may have
    # cancelled a dependent, and a node further down may have acted on that cancellation.
    unvisited = followers.pop(task.id, [])
    while unvisited:
        node = flow.by_id[unvisited.pop()]
        if node.attempt or node.state not in {"waiting", "cancelled", "skipped"}:
            reason = f"node {node.key!r} of its flow {flow.id} has used its outcome"
            raise cannot_rewind(task, reason, advice)
        unvisited += followers.pop(node.id, [])
