"""Chooses the shard for every new task, flow and schedule."""

from __future__ import annotations

import random
from collections.abc import Iterable
from itertools import count
from zlib import crc32

from coordq.base.ids import SHARDS_MAX, shard_of
from coordq.errors import InvalidOption, TaskNotFound
from coordq.work.limits.model import LIMITS_SHARD
from coordq.work.tasks.options.spec import TaskSpec

# Start the round-robin at a random shard, or every short-lived process would use shard 0.
_first_turn = random.randrange(SHARDS_MAX)
_task_turns = count(_first_turn)
_flow_turns = count(_first_turn)


def shard_of_task(
    spec: TaskSpec, shards: int, *, near: str = "", may_be_ordered: bool = False
) -> int:
    """Returns the shard for a new task.

    The first rule that applies decides:

    1. A task with a unique key goes to the shard that the key hashes to.
    2. A task goes to the shard of `near`, which saves round trips.
    3. A task with limits goes to shard 0, which stores all limits. Ordered limits work only there.
    4. All other tasks are distributed round-robin.

    Args:
        near: The ID of the task's parent or of a dependency, if any.
        may_be_ordered: Apply rule 3 as a precaution, because the task's declared options are not
            known yet and may include an ordered limit.
    """
    if shards == 1:
        return 0
    if spec.unique:
        return crc32(spec.unique.encode()) % shards
    if near:
        return shard_of(near)
    return LIMITS_SHARD if spec.limits or may_be_ordered else next(_task_turns) % shards


def shard_of_flow(shards: int) -> int:
    """Returns the shard for a new flow and all its nodes.

    The nodes can share one shard because they have no unique keys. A unique key would force a task
    onto the shard that the key hashes to.
    """
    return next(_flow_turns) % shards


def shard_of_schedule(name: str, shards: int) -> int:
    """Returns the shard for a schedule and all its runs.

    The runs can share one shard because they have no unique keys. A unique key would force a task
    onto the shard that the key hashes to.
    """
    return crc32(name.encode()) % shards


def check_given_id(task_id: str, spec: TaskSpec, shards: int) -> None:
    """Raises InvalidOption unless the shard in a caller-supplied ID is valid for the task."""
    id_shard = shard_of(task_id)
    if id_shard >= shards:
        raise InvalidOption(
            f"id={task_id!r} is on shard {id_shard}; there are {shards}.", option="id"
        )
    needed = shard_of_task(spec, shards, near=task_id)
    if id_shard != needed:
        raise InvalidOption(
            f"id={task_id!r} is on shard {id_shard}, but its unique key belongs to shard {needed}: "
            f"leave the id out, or make it with coordq.new_id({needed}).",
            option="id",
        )


def check_shards_exist(ids: Iterable[str], shards: int) -> None:
    """Raises TaskNotFound for an id of a shard that the namespace does not have."""
    for task_id in ids:
        if shard_of(task_id) >= shards:
            raise TaskNotFound(
                f"There is no task {task_id} to wait for: the namespace has no "
                f"shard {shard_of(task_id)}.",
                id=task_id,
            )
