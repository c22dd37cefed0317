"""Calls that write and read the journal of a task."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

from coordq.base.ids import shard_of
from coordq.base.untrusted_data import reading
from coordq.engine.call import Call
from coordq.errors import NotFound
from coordq.work.journal.model import NOT_COUNTED, Entry, WriteLabel, WritesLost, read_entries
from coordq.work.tasks.calls.budgets import Budget
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.model import Task, task_not_found
from coordq.work.tasks.record import split_record


def was_written(status: int) -> bool:
    """Returns whether a run's write was stored, or False for a lost claim. Raises WritesLost."""
    if status < 0:
        raise WritesLost
    return status == 1


def append(
    claim_key: str, label: WriteLabel, entries: Sequence[Entry]
) -> Call[list[Budget] | None]:
    """Appends entries to the journal of a claimed task.

    The reply is None if the claim is lost. Otherwise it is the current state of each budget that
    `label.owners` names. The call raises WritesLost if Redis has lost an earlier write of this run.
    """

    def read(reply: Any) -> list[Budget] | None:
        status, *budgets = reply
        if not was_written(status):
            return None
        by_owner = zip(label.owners, budgets, strict=True)
        return [Budget(owner, *map(float, budget)) for owner, budget in by_owner if budget]

    args: tuple[str | bytes, ...] = (claim_key, str(label), *[entry.dump() for entry in entries])
    return Call("journal/append", shard_of(claim_key), args, read, raw=True)


def read_page(task_id: str, skip: int = 0) -> Call[tuple[list[Entry], bool]]:
    """Reads a page of the entries after the first `skip`, and whether there are more.

    Running the call may raise TaskNotFound, NotFound (journal-deleted) or UnrecognizedData.
    """

    def read(reply: Any) -> tuple[list[Entry], bool]:
        if not reply:
            raise task_not_found(task_id)
        if reply == b"deleted":
            raise NotFound(
                f"The journal of task {task_id} was deleted because Redis was nearly full. Use the "
                "task's result instead. To keep journals for longer, raise maxmemory.",
                code="journal-deleted",
                id=task_id,
            )
        more, lines = reply
        with reading_journal(task_id):
            entries = read_entries(lines, skip + 1)
        return entries, more == 1 and bool(entries)

    return Call("journal/read", shard_of(task_id), (task_id, skip), read, raw=True)


def get_task_and_args(task_id: str) -> Call[tuple[Task, bytes]]:
    """Reads a task and its raw stored arguments. Raises the same errors as `get_task`."""
    call = get_task(task_id)

    def read(reply: Any) -> tuple[Task, bytes]:
        task = call.read(reply).task
        record, args_stored_apart, *_ = reply
        return task, args_stored_apart or split_record(record).args

    return call.with_reader(read)


def reading_journal(task_id: str) -> AbstractContextManager[None]:
    """Converts parse errors in the `with` block to UnrecognizedData for the task's journal."""
    return reading(f"The journal of task {task_id}", id=task_id)


def checkpoint(
    claim_key: str, state: bytes, label: WriteLabel = NOT_COUNTED, *, entries: int | None = None
) -> Call[bool]:
    """Replaces a task's checkpoint. The reply is False when the claim is lost.

    Args:
        claim_key: The claim, as `id|fence`.
        state: JSON of at most 1 MiB, for later runs.
        label: This write's sequence number in the run. Running the call raises WritesLost if an
            earlier write is missing.
        entries: How many entries of the journal come before the checkpoint. Defaults to all.
    """
    args = claim_key, str(label), state, "" if entries is None else entries
    return Call("tasks/checkpoint", shard_of(claim_key), args, was_written)
