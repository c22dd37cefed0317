"""Reads the tasks and flows that are followed, many at once, for both clients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from coordq.client.operations import flow_lookup
from coordq.client.operations.operation import Operation, RedisCommand, chunks
from coordq.engine import keys
from coordq.errors import CoordqError, RedisUnreachable
from coordq.ids import shard_of
from coordq.progress import parse_progress
from coordq.work.task import Task, read_task, task_not_found

if TYPE_CHECKING:
    from coordq.work.flow.status.progress import FlowProgress

T = TypeVar("T")
TASKS_PER_CALL: Final = 100


@dataclass(frozen=True, slots=True)
class FollowKind(Generic[T]):
    """How to read and compare the snapshots of tasks, or those of flows."""

    read: Callable[[str, Sequence[str]], Operation[dict[str, T | CoordqError]]]
    """Takes a namespace and ids. Returns for each id a snapshot, or the error of reading it."""
    change_key: Callable[[T], object]
    """Returns the part of a snapshot whose change is reported: no times and no estimates."""
    ended: Callable[[T], bool]


def _read_tasks(namespace: str, ids: Sequence[str]) -> Operation[dict[str, Task | CoordqError]]:
    found: dict[str, Task | CoordqError] = {}
    for shard, of_shard in groupby(sorted(ids, key=shard_of), shard_of):
        root = keys.root(namespace, shard)
        for chunk in chunks(list(of_shard), TASKS_PER_CALL):
            names = (key(root, one) for one in chunk for key in (keys.task, keys.progress))
            texts = yield RedisCommand(shard, ("MGET", *names))
            found.update(zip(chunk, map(_task, chunk, texts[::2], texts[1::2]), strict=True))
    return found


def _task(task_id: str, record: bytes | None, reported: bytes | None) -> Task | CoordqError:
    if record is None:
        return task_not_found(task_id)
    progress = parse_progress(reported)
    try:
        return read_task(task_id, record, progress=progress.to_json() if progress else None)
    except CoordqError as error:
        return error


def _read_flows(
    namespace: str, ids: Sequence[str]
) -> Operation[dict[str, FlowProgress | CoordqError]]:
    from coordq.client.operations.flow_progress import read_flow_progress

    found: dict[str, FlowProgress | CoordqError] = {}
    for one in ids:
        try:
            found[one] = yield from read_flow_progress(namespace, flow_lookup.get(one, steps=True))
        except RedisUnreachable:  # each of the others would wait for Redis again
            raise
        except CoordqError as error:
            found[one] = error
    return found


def _flow_changes(now: FlowProgress) -> object:
    steps = [(step.state, step.attempt) for step in now.flow.steps]
    return now.flow.state, now.flow.left, steps, [task.progress for task in now.active_tasks]


TASKS: Final[FollowKind[Task]] = FollowKind(
    _read_tasks,
    lambda task: (task.state, task.attempt, task.progress),
    lambda task: task.state.ended,
)
FLOWS: Final[FollowKind[FlowProgress]] = FollowKind(
    _read_flows, _flow_changes, lambda now: now.flow.ended
)
