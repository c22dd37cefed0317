"""Operations on dead letters of more than one step, shared by both clients."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from coordq.client.across_shards import by_shard
from coordq.client.operations import flow_lookup
from coordq.client.operations.operation import Operation, RedisCommand
from coordq.client.operations.tasks import get_task, list_tasks
from coordq.errors import Conflict, FlowNotFound, TaskNotFound, UnrecognizedData
from coordq.wording import pluralize
from coordq.work import dead_letters, queries
from coordq.work.flow.status.view import FlowView
from coordq.work.task import Task, TaskState

_log = logging.getLogger("coordq.flows")


def find_ids(
    shards: int, *, queue: str, name: str, older_than_ms: int, limit: int
) -> Operation[list[str]]:
    """Finds dead letters by queue, task name and the time since they failed for good."""
    tasks = yield from list_tasks(
        shards, state=TaskState.FAILED, queue=queue, name=name, limit=limit
    )
    if not older_than_ms or not tasks:
        return [task.id for task in tasks]
    clock: list[bytes] = yield RedisCommand(0, ("TIME",))
    horizon = int(clock[0]) * 1000 - older_than_ms
    return [task.id for task in tasks if task.since_ms <= horizon]


def requeue(ids: Sequence[str]) -> Operation[int]:
    """Makes those of `ids` ready again that are dead letters. Returns their number."""
    done = 0
    for group in by_shard(ids):
        answers = yield from requeue_and_warn(group, states=frozenset({TaskState.FAILED}))
        done += answers.count("ok")
    return done


def retry_task(task_id: str) -> Operation[Task]:
    """Makes a failed, cancelled or scheduled task ready. Raises TaskNotFound, Conflict."""
    queries.check_task_id(task_id)
    (answer,) = yield from requeue_and_warn([task_id], dead_letters.RETRYABLE)
    if answer in {"missing", "foreign"}:
        with suppress(FlowNotFound):
            flow = yield from flow_lookup.get(task_id, steps=False)
            raise TaskNotFound(
                f"{task_id} is flow {flow.name!r}, not a task: use `client.flows.retry`.",
                id=task_id,
                flow=flow.name,
            )
        raise TaskNotFound(f"There is no task {task_id} that could be retried.", id=task_id)
    if answer != "ok":
        raise Conflict(
            f"Task {task_id} is {answer}: only failed, cancelled or scheduled ones can be retried.",
            id=task_id,
            state=answer,
        )
    return (yield from get_task(task_id))


def requeue_and_warn(ids: Sequence[str], states: frozenset[TaskState]) -> Operation[list[str]]:
    """Requeues like `requeue_tasks`, and logs a warning for each flow that does not go on now."""
    answers: list[tuple[str, str]] = yield dead_letters.requeue_with_flows(ids, states=states)
    for flow_id in dict.fromkeys(flow_id for _, flow_id in answers if flow_id):
        with suppress(FlowNotFound, UnrecognizedData):  # the tasks are requeued all the same
            flow = yield from flow_lookup.get(flow_id, steps=False)
            _log.warning("A step of flow %r runs again by itself. %s", flow.name, _advice(flow))
    return [answer for answer, _ in answers]


def _advice(flow: FlowView) -> str:
    command = f"`coordq flow retry {flow.id}`"
    if flow.state == TaskState.SUCCEEDED:
        return f"The flow {flow.id} has succeeded without it, and does not use its result."
    if flow.ended:
        return f"The flow stays {flow.state} until you run {command}."
    return f"Steps that its failure stopped follow when the rest of flow {flow.id} has ended."


def purge(ids: Sequence[str], on_kept: Callable[[str, str], object] | None) -> Operation[int]:
    """Deletes ended tasks. Returns their number. Without `on_kept`, those kept are logged."""
    done = 0
    kept: dict[str, str] = {}
    for group in by_shard(ids):
        page: tuple[int, dict[str, str]] = yield dead_letters.delete_tasks(group)
        done += page[0]
        kept |= page[1]
    if on_kept:
        for task_id, holder in kept.items():
            on_kept(task_id, holder)
    elif kept:
        _log.warning("The purge %s.", describe_kept(kept))
    return done


def describe_kept(kept: Mapping[str, str]) -> str:
    """Says how many dead letters a purge has kept, for what, and what becomes of them."""
    first, *others = dict.fromkeys(kept.values())
    holders = f"{first} and {len(others)} more" if others else first
    return (
        f"kept {pluralize(len(kept), 'dead letter')} for unfinished work ({holders}), "
        "to be deleted when no longer needed"
    )
