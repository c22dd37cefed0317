"""Operations on dead letters of more than one step, shared by both clients."""

from __future__ import annotations

from collections.abc import Sequence

from coordq.client.operations.operation import Operation, RedisCommand
from coordq.client.operations.requeue import requeue_and_warn
from coordq.client.operations.tasks import by_shard, list_tasks
from coordq.work import dead_letters
from coordq.work.task import TaskState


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


def purge(ids: Sequence[str]) -> Operation[int]:
    """Deletes ended tasks. Returns their number."""
    done = 0
    for group in by_shard(ids):
        deleted: int = yield dead_letters.delete_tasks(group)
        done += deleted
    return done
