"""Plans and performs a rewind (`coordq retry --from STEP`). README.md gives an overview."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from coordq.base.clock import monotonic
from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.base.names import check_is_text
from coordq.engine import keys
from coordq.engine.async_concurrency import sleep
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.scan import scan_pages
from coordq.errors import Conflict, TaskNotFound, UnrecognizedData
from coordq.work.journal.api import get_children, get_journal, get_open_waits
from coordq.work.journal.calls import reading_journal
from coordq.work.journal.model import SPAWN, STEP, WAIT, Entry
from coordq.work.journal.parsed import ParsedJournal, spawned_ids
from coordq.work.journal.resume.api import read_between_tries
from coordq.work.journal.rewind.calls import OTHERS_MAX, rewind_task
from coordq.work.journal.rewind.consumers import check_unused
from coordq.work.journal.rewind.model import (
    RewindPlan,
    RewindPreview,
    awaited_tasks,
    calls_beside,
    cannot_rewind,
    find_step,
    list_agent_steps,
    name_wait,
    rewind_advice,
    step_labels,
)
from coordq.work.tasks.blobs.api import read_records
from coordq.work.tasks.budgets import check_new_cap, set_budget
from coordq.work.tasks.calls.queries import TaskDetails, check_task_id, get_task
from coordq.work.tasks.dead_letters.calls import check_requeue
from coordq.work.tasks.dead_letters.requeue import raise_if_refused, requeue_one, warn_about_flow
from coordq.work.tasks.model import TERMINAL, Task, TaskState, read_task, step_name, task_not_found
from coordq.work.tasks.shards.api import find_room

if TYPE_CHECKING:
    from coordq.client import AsyncClient

STOP_S: Final = 10.0
"""How long a rewind waits for running children to stop."""
_POLL_S: Final = 0.1


async def read_advice(engine: AsyncEngine, task_id: str) -> str:
    """Returns a message that suggests a rewind, if a plain retry would fail in the same way.

    Returns "" otherwise, or if the task is neither failed nor cancelled.
    """
    with suppress(TaskNotFound, UnrecognizedData):
        task = (await engine.run(get_task(task_id))).task
        if task.state in {TaskState.FAILED, TaskState.CANCELLED}:
            return rewind_advice(task, await get_journal(engine, task_id))
    return ""


async def plan_rewind(client: AsyncClient, task_id: str, name: str) -> RewindPlan:
    """Works out what rewinding a task to the step `name` would do.

    Raises TaskNotFound, InvalidOption or Conflict.
    """
    engine = client.engine
    check_is_text("from_step", name)
    details = await read_between_tries(engine, check_task_id(task_id))
    task = details.task
    await _check_state(engine, details)
    journal = await get_journal(engine, task_id)
    if (await engine.run(get_task(task_id))).task.version != task.version:
        # The task changed while its journal was being read. Report that now, because a concurrent
        # rewind may have removed the step that `find_step` is about to look for.
        raise _has_changed(task)
    step = find_step(task_id, journal, name)
    # A held task has no outcome yet, so no other task can have used it.
    versions = {} if task.held else await check_unused(client, details)
    open_waits = await get_open_waits(engine, task_id)
    with reading_journal(task_id):
        names = step_labels(journal)
        targets = {row.retry_from: row for row in list_agent_steps(journal)}
        # `step` may be only the record of a tool's start.
        chosen_id = targets[step.id].step_id if step.id in targets else step.id
        chosen = next(entry for entry in journal.last_attempts() if entry.id == chosen_id)
        kept = calls_beside(journal, chosen, since=step.number)
        dropped = journal.rewind(step.id, step.number, set(kept))
        child_ids = spawned_ids(dropped) - spawned_ids(journal.outcomes.values())
        withdrawn_waits = tuple(name_wait(wait, is_held=task.held) for wait in open_waits)
    children = await _with_descendants(engine, task_id, child_ids)
    preview = RewindPreview(
        id=task_id,
        version=task.version,
        from_step=targets[step.id].label if step.id in targets else step_name(step.id),
        steps=tuple(
            names[entry.id] for entry in dropped if entry.kind == STEP and entry.id in names
        ),
        kept_steps=tuple(names[entry.id] for entry in journal.last_attempts() if entry.id in names),
        waits=tuple(name_wait(entry, is_held=task.held) for entry in dropped if entry.kind == WAIT),
        children=tuple(entry.id for entry in dropped if entry.kind == SPAWN),
        cancels=tuple(child.id for child in children if not child.state.ended),
        drops_checkpoint=await _entries_at_checkpoint(engine, task_id) >= step.number,
        withdrawn_waits=withdrawn_waits,
    )
    nodes = _unsuccessful_nodes(task, children)
    needed = await _needed_again(engine, task, journal, dropped)
    return RewindPlan(task, step, preview, children, nodes, needed, versions, journal.length, kept)


async def _check_state(engine: AsyncEngine, details: TaskDetails) -> None:
    """Raises an error unless the task's state allows a rewind."""
    task = details.task
    if task.held:
        if details.cleans_up:
            raise cannot_rewind(task, "it has to stop, and to clean up", "Wait until it has ended")
        if task.state is TaskState.RUNNING:
            raise cannot_rewind(task, "a worker is trying it", "Try again when that run has ended")
        # Skip the checks below, which decide whether an ended task may re-enter its queue. A held
        # task has not ended, so it still has its place in the queue and its unique key.
        return
    if not task.state.ended:
        raise cannot_rewind(task, f"it is {task.state}", "Cancel it, or wait until it has ended")
    if details.retention.outcome_only:
        raise cannot_rewind(task, "it was purged or has expired, and only its outcome is left")
    (answer,) = await engine.run(check_requeue([task.id], states=TERMINAL))
    # Ignore a full queue for now, because it may have room by the time of the actual rewind.
    # `rewind` checks again.
    if answer.status != "no-room":
        await raise_if_refused(engine, task.id, answer)


async def rewind(
    client: AsyncClient,
    task_id: str,
    name: str,
    *,
    version: int | None,
    budget: float | None,
    changes: str,
) -> None:
    """Runs a task again from a step. Raises QueueFull and the same errors as `plan_rewind`."""
    engine = client.engine
    plan = await plan_rewind(client, task_id, name)
    if version is not None and version != plan.task.version:
        raise _has_changed(plan.task)
    if budget is not None:
        check_new_cap(plan.task, budget)
    # Check again that the task can be requeued, before cancelling any children. The check in
    # `plan_rewind` ignores a full queue, and may be outdated by now.
    await requeue_one(engine, task_id, partial(check_requeue, states=TERMINAL))
    await _cancel_children(client, plan)
    if budget is not None:
        dropped = {child.id for child in plan.dropped_children}
        await set_budget(engine, plan.task, budget, leave=dropped)
    call = rewind_task(
        await _after_tries(engine, plan),
        plan.step,
        kept=plan.kept,
        emitters=await _read_emitters(engine, task_id),
        versions=plan.versions,
        dropped_nodes=plan.dropped_nodes,
        needed_again=plan.needed_again,
        changes=changes,
        # With a new budget, ignore the queue's limit. `set_budget` may have just filled the queue
        # by requeuing this task's descendants.
        on_full="wait" if budget is None else "force",
    )
    answer = await engine.run(call)
    while answer.status == "no-room" and not await find_room(engine, answer.room_needed(task_id)):
        answer = await engine.run(call)
    await raise_if_refused(engine, task_id, answer)
    if answer.status == "missing":
        raise await engine.explain_missing(shard_of(task_id), task_not_found(task_id))
    if answer.status != "ok":
        raise _has_changed(plan.task)
    if answer.detail:
        await warn_about_flow(engine, answer.detail)


async def _after_tries(engine: AsyncEngine, plan: RewindPlan) -> Task:
    """Returns the task with the version that the rewind script should expect.

    The script rejects a task whose version has changed. But a held task's version also changes
    harmlessly, whenever a worker tries to replay it. So if the task is still held and its journal
    has not grown, this function returns the current task. Otherwise it returns `plan.task`.
    """
    if not plan.task.held:
        return plan.task
    task = (await read_between_tries(engine, plan.task.id)).task
    journal = await get_journal(engine, task.id)
    return task if task.held and journal.length == plan.journal_length else plan.task


def _has_changed(task: Task) -> Conflict:
    reason = "it has changed meanwhile, or a task that waits for it has"
    return cannot_rewind(task, reason, f"See `coordq show {task.id}` before you try again")


async def _with_descendants(
    engine: AsyncEngine, task_id: str, child_ids: Collection[str]
) -> list[Task]:
    """Reads the given child tasks and all their descendants.

    A rewind must cancel each of them itself, because cancelling a child that has already ended does
    not cancel that child's descendants.
    """
    found: list[Task] = []
    unread = [(task_id, child_ids)]
    while unread:
        parent_id, ids = unread.pop()
        for child in await _read_tasks(engine, ids):
            # Keep only real children. If a spawn's unique key was already taken, the spawn returned
            # the existing task, which may have another parent.
            if child.spec.parent == parent_id:
                found.append(child)
                with suppress(TaskNotFound):
                    unread.append((child.id, set((await get_children(engine, child.id)).values())))
    return found


def _unsuccessful_nodes(task: Task, children: Sequence[Task]) -> list[str]:
    nodes = [child for child in children if child.spec.flow]
    ids = [node.id for node in nodes if node.state is not TaskState.SUCCEEDED]
    if len(ids) > OTHERS_MAX:
        reason = f"that would drop over {OTHERS_MAX} nodes of its flow that have not succeeded"
        raise cannot_rewind(task, reason, "Choose a later step, or start a new flow")
    return ids


async def _needed_again(
    engine: AsyncEngine, task: Task, journal: ParsedJournal, dropped: Sequence[Entry]
) -> list[str]:
    """Returns the IDs of the tasks whose results `task` will read again after the rewind.

    Returns [] unless `task` has succeeded. Raises Conflict if one of the results has expired.
    """
    if task.state is not TaskState.SUCCEEDED:
        return []
    with reading_journal(task.id):
        needed = {task_id for entry in dropped for task_id in awaited_tasks(entry)}
        needed &= spawned_ids(journal.outcomes.values())
        for entry in journal.outcomes.values():
            # Also include awaited tasks with large results. The journal has only a digest of such a
            # result, so a replay must read it from the awaited task.
            outcomes = awaited_tasks(entry)
            needed.update(task_id for task_id in outcomes if "digest" in outcomes[task_id])
    expired = needed - {other.id for other in await _read_tasks(engine, needed)}
    if expired:
        reason = f"it needs the result of task {min(expired)}, which has expired"
        raise cannot_rewind(task, reason, "Choose a step before that task was spawned")
    return sorted(needed)


async def _cancel_children(client: AsyncClient, plan: RewindPlan) -> None:
    """Cancels the child tasks that the rewind discards, and waits for running ones to stop."""
    task = plan.task
    reason = f"task {task.id}, which spawned it or an ancestor, was retried from an earlier step"
    for child_id in plan.preview.cancels:
        with suppress(TaskNotFound):
            await client.tasks.cancel(child_id, reason=reason)
    give_up_at = monotonic() + STOP_S
    running = await _still_unfinished(client.engine, plan.preview.cancels)
    while running and monotonic() < give_up_at:
        await sleep(_POLL_S)
        running = await _still_unfinished(client.engine, [child.id for child in running])
    for child in running:
        # Reject the rewind if a child still holds a unique key. The new run's spawn would count as
        # a duplicate of that cancelled child, and would create no task.
        if child.spec.unique:
            reason = f"its child {child.id} was cancelled, but still runs and holds its unique key"
            raise cannot_rewind(task, reason, "Try again when it has stopped")


async def _still_unfinished(engine: AsyncEngine, ids: Collection[str]) -> list[Task]:
    return [task for task in await _read_tasks(engine, ids) if not task.state.ended]


async def _read_tasks(engine: AsyncEngine, ids: Collection[str]) -> list[Task]:
    """Reads tasks by ID, skipping tasks that no longer exist."""
    records = await read_records(engine, ids)
    return [read_task(task_id, record) for task_id, record in records.items() if record]


async def _entries_at_checkpoint(engine: AsyncEngine, task_id: str) -> int:
    shard = shard_of(task_id)
    key = keys.checkpoint(keys.root(engine.namespace, shard), task_id)
    entries = await engine.execute(shard, "HGET", key, "entries")
    with reading_journal(task_id):
        return int(entries or 0)


async def _read_emitters(engine: AsyncEngine, task_id: str) -> list[str]:
    """Returns the IDs of the steps that emitted output.

    This scans the stored output fields. The task's checkpoint cannot be used, because it is deleted
    when the task succeeds.
    """
    shard = shard_of(task_id)
    root = keys.root(engine.namespace, shard)
    journal = keys.journal(root, task_id)
    has_continued = await engine.execute(shard, "HEXISTS", journal, "continued")
    key = journal if has_continued else keys.output_steps(root, task_id)
    emitters: set[str] = set()
    async for page in scan_pages(partial(engine.execute, shard), "HSCAN", key, match="n:*"):
        with reading_journal(task_id):
            emitters.update(read_json(field.removeprefix("n:")) for field in page[::2])
    return sorted(emitters)
