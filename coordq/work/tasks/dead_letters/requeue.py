"""Requeues tasks, such as dead letters, at an operator's request."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from coordq.base import features
from coordq.base.ids import created_ms, shard_of
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import SMALL_PAGE, Call
from coordq.errors import (
    Conflict,
    DuplicateTask,
    FlowNotFound,
    InvalidInput,
    NotFound,
    QueueFull,
    TaskNotFound,
    UnrecognizedData,
)
from coordq.work.tasks.calls.queries import by_shard, get_task
from coordq.work.tasks.catalog.declared_options import (
    Declaration,
    choose,
    get_declarations,
    routing_of,
)
from coordq.work.tasks.dead_letters import calls
from coordq.work.tasks.dead_letters.calls import RequeueAnswer
from coordq.work.tasks.listing.search import read_specs
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.shards.api import find_room, read_backlog
from coordq.work.tasks.shards.calls import full_error

if TYPE_CHECKING:
    from coordq.work.flows.status.view import FlowView

MakeRequeueCall = Callable[..., Call[list[RequeueAnswer]]]
"""A partial of `calls.requeue_tasks` or `calls.check_requeue`, taking IDs and `succeeded`."""
_log: Final = logging.getLogger("coordq.flows")


async def requeue(
    engine: AsyncEngine, ids: Sequence[str], make_call: MakeRequeueCall
) -> dict[str, RequeueAnswer]:
    """Requeues a page of tasks on one shard, and returns the result for each task ID.

    The script sees only its own shard. It may therefore reject a task although another shard has
    free queue capacity, or although a dependency on another shard has succeeded. This function
    checks for both cases and retries. It logs a warning for each flow that cannot resume
    immediately.
    """
    answers: dict[str, RequeueAnswer] = {}
    succeeded: set[str] = set()
    open_ids = list(ids)
    while open_ids:
        reply = await engine.run(make_call(open_ids, succeeded=succeeded))
        latest = dict(zip(open_ids, reply, strict=True))
        answers |= latest
        open_ids = await _ask_other_shards(engine, latest, succeeded) if engine.shards > 1 else []
    flow_ids = (answer.detail for answer in answers.values() if answer.status == "ok")
    for flow_id in dict.fromkeys(filter(None, flow_ids)):
        await warn_about_flow(engine, flow_id)
    return answers


async def _ask_other_shards(
    engine: AsyncEngine, answers: Mapping[str, RequeueAnswer], succeeded: set[str]
) -> list[str]:
    """Returns the IDs of the rejected tasks that can be requeued after consulting other shards.

    Dependencies that turn out to have succeeded on another shard are added to `succeeded`.
    """
    again = []
    has_room: dict[str, bool] = {}  # Keyed by queue name.
    for task_id, answer in answers.items():
        if answer.status == "no-room":
            needed = answer.room_needed(task_id)
            if needed.queue not in has_room:
                has_room[needed.queue] = await find_room(engine, needed) is None
            if has_room[needed.queue]:
                again.append(task_id)
        elif answer.status == "unfinished-parent" and answer.detail:
            is_remote = shard_of(answer.detail) != shard_of(task_id)
            if is_remote and await _has_succeeded(engine, answer.detail):
                succeeded.add(answer.detail)
                again.append(task_id)
    return again


async def _has_succeeded(engine: AsyncEngine, task_id: str) -> bool:
    """Returns whether a task, or the fallback that replaced it, has succeeded."""
    with suppress(TaskNotFound, UnrecognizedData):
        task = (await engine.run(get_task(task_id))).task
        if task.state is TaskState.FAILED and task.spec.fallback:
            return await _has_succeeded(engine, task.spec.fallback)
        return task.state is TaskState.SUCCEEDED
    return False


async def requeue_dead_letters(
    engine: AsyncEngine, ids: Sequence[str], *, current_options: bool
) -> dict[str, RequeueAnswer]:
    """Requeues dead letters in their original enqueue order. Returns each result by task ID."""
    tasks = await read_specs(engine, ids)
    changes = await read_option_changes(engine, tasks.values()) if current_options else {}
    answers: dict[str, RequeueAnswer] = {}
    no_room: dict[str, RequeueAnswer] = {}  # Keyed by queue name.
    in_order = [task.id for task in sorted(tasks.values(), key=_enqueue_order)]
    for page in by_shard(in_order, SMALL_PAGE):
        # Once a queue has rejected a task, skip its later tasks too, so that they cannot overtake
        # the rejected task if room frees up.
        for task_id in page:
            if tasks[task_id].queue in no_room:
                answers[task_id] = no_room[tasks[task_id].queue]
        open_ids = [task_id for task_id in page if task_id not in answers]
        make_call = partial(calls.requeue_tasks, states=calls.DEAD, changes=changes)
        for task_id, answer in (await requeue(engine, open_ids, make_call)).items():
            answers[task_id] = answer
            if answer.status == "no-room":
                no_room[tasks[task_id].queue] = answer
    return answers


def _enqueue_order(task: Task) -> tuple[int, str]:
    # Sort in enqueue order, using the timestamp in the task ID. A child task's ID contains its
    # parent's timestamp, so use the child's failure time instead. Order matters only under an
    # ordered limit, and there tasks run, and therefore fail, in the order they were enqueued.
    return task.since_ms if task.spec.parent else created_ms(task.id), task.id


async def requeue_one(engine: AsyncEngine, task_id: str, make_call: MakeRequeueCall) -> str:
    """Runs a requeue call for one task and returns its status. Raises if the task is rejected."""
    answers = await requeue(engine, [task_id], make_call)
    await raise_if_refused(engine, task_id, answers[task_id])
    return answers[task_id].status


async def raise_if_refused(engine: AsyncEngine, task_id: str, answer: RequeueAnswer) -> None:
    """Raises QueueFull, DuplicateTask, InvalidInput or Conflict if the requeue was rejected."""
    if not answer.is_refusal:
        return
    message = f"Task {task_id} cannot be retried: {calls.describe_refusal(answer)}."
    match answer.status:
        case "no-room":
            queue = answer.room_needed(task_id).queue
            raise QueueFull(message, **full_error(await read_backlog(engine, queue), queue).facts)
        case "duplicate":
            raise DuplicateTask(message, id=answer.detail)
        case "cannot-order":
            raise InvalidInput(message, code="cannot-order")
        case "unstarted":
            raise Conflict(message, id=task_id, flow=answer.detail)
    raise Conflict(message, id=task_id)


async def read_option_changes(engine: AsyncEngine, tasks: Iterable[Task]) -> dict[str, str]:
    """Returns each task's current timeout and retry options from the catalog, encoded for Redis.

    Raises:
        NotFound: No worker has declared one of the tasks (`unknown-task`).
    """
    changes = {}
    declarations: dict[str, list[Declaration]] = {}  # Bypass the catalog cache, which may be stale.
    for task in tasks:
        spec = task.spec
        if spec.name not in declarations:
            declarations[spec.name] = await engine.run(get_declarations(spec.name))
        if not declarations[spec.name]:
            raise NotFound(
                f"No worker has declared task {spec.name!r}, so {task.id} cannot get its current "
                "options. Start such a worker, or retry with the old options. Nothing was changed.",
                code="unknown-task",
            )
        routing = routing_of(spec) | {"queue": spec.queue}
        declared = choose(declarations[spec.name], routing).options
        changes[task.id] = calls.option_changes(spec.name, declared)
    return changes


async def warn_about_flow(engine: AsyncEngine, flow_id: str) -> None:
    """Warns that a flow will not resume immediately, although one of its nodes was requeued."""
    # Skip the warning if the flow is missing or damaged. Raising would be misleading, because the
    # requeue has already succeeded.
    with suppress(FlowNotFound, UnrecognizedData):
        with features.loading:
            from coordq.work.flows.lookup import get_flow_view
        flow = await get_flow_view(engine, flow_id, nodes=False)
        _log.warning("A node of flow %r runs again by itself. %s", flow.name, _advice(flow))


def _advice(flow: FlowView) -> str:
    command = f"`coordq flow retry {flow.id}`"
    if flow.state == TaskState.SUCCEEDED:
        return f"The flow {flow.id} has succeeded without it, and does not use its result."
    if flow.ended:
        return f"The flow stays {flow.state} until you run {command}."
    return f"Nodes that its failure stopped follow when the rest of flow {flow.id} has ended."
