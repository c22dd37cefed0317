"""Finds the results that are the inputs of a task, before it runs.

`resolve` does no I/O. It is a generator that yields the IDs of the tasks it needs, and the caller
sends back their records. A worker can thus fetch the records for many claims in one request:

    resolver = resolve(claim.args)
    ids = next(resolver)                   # the tasks whose records are needed
    ids = resolver.send({id: record})      # and so on; StopIteration has the new arguments

Most tasks need one request. Extra requests are needed to follow a failed task to its fallback, and
to read the tasks that a flow's map node has created.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Generator, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

from coordq.base.json_fields import dump_json, read_json
from coordq.engine.codes import FLOWS, OPTION
from coordq.errors import InvalidArguments, TaskNotFound
from coordq.work.tasks.model import BY_LETTER, TaskState
from coordq.work.tasks.record import (
    StatusField,
    split_record,
    state_letter,
    status_field,
    status_fields,
)
from coordq.work.tasks.result_refs import ParentOutcome, fill, ids_in, listed_ids, split_inputs

_FALLBACK: Final = re.compile(rf" {OPTION.FALLBACK}=([0-9a-v]{{22}})(?: |\Z)".encode())

Records = Mapping[str, bytes | None]
InputResolver = Generator[Collection[str], Records, bytes]


def resolve(args: bytes) -> InputResolver:
    """Returns a task's arguments with the results of the tasks it refers to filled in.

    This generator yields the task IDs that it needs. The caller sends back their records, with None
    for a missing task. Raises InvalidArguments if a task is missing (input-not-found), or if
    `result_refs.fill` fails.
    """
    plain_args, inputs = split_inputs(args)
    if not inputs:
        return args
    try:
        outcomes = yield from resolve_outcomes(ids_in(inputs))
        item_ids = [task_id for task_id in listed_ids(inputs, outcomes) if task_id not in outcomes]
        if item_ids:
            outcomes |= yield from resolve_outcomes(item_ids)
    except TaskNotFound as error:
        raise InvalidArguments(
            f"An input is gone: {error}", code="input-not-found", **error.facts
        ) from error
    return dump_json(fill(plain_args, inputs, outcomes))


def resolve_outcomes(
    ids: Iterable[str], *, replaced_by: dict[str, str] | None = None
) -> Generator[Collection[str], Records, dict[str, ParentOutcome]]:
    """Returns the outcome of each task. Raises TaskNotFound.

    If a task failed and has a fallback task, the fallback's outcome is used, but with the original
    task's error.

    Args:
        replaced_by: An output dict, which is updated to map task IDs to their last fallback.
    """
    outcomes: dict[str, ParentOutcome] = {}
    pending = {task_id: task_id for task_id in ids}
    for _ in range(FLOWS.FALLBACKS_MAX):
        if not pending:
            break
        records = yield set(pending.values())
        fallbacks: dict[str, str] = {}
        for task_id, current_id in pending.items():
            record = records.get(current_id)
            if record is None:
                raise TaskNotFound(
                    f"There is no task {current_id}: it was deleted, its retention ran out, or "
                    "this is the id of a flow, which a task cannot wait for.",
                    id=current_id,
                )
            outcome, fallback = read_outcome(record)
            first = outcomes.get(task_id)
            outcomes[task_id] = replace(outcome, error=first.error) if first else outcome
            if fallback:
                fallbacks[task_id] = fallback
        pending = fallbacks
        if replaced_by is not None:
            replaced_by |= fallbacks
    return outcomes


def read_outcome(record: bytes) -> tuple[ParentOutcome, str]:
    """Parses a task's record into its outcome and the ID of its fallback task ("" if none).

    Raises InvalidArguments for a record that coordq did not write.
    """
    try:
        lines = split_record(record)
        state = BY_LETTER[state_letter(record)]
        since_ms = int(status_field(status_fields(record), StatusField.SINCE_MS) or 0)
        body: Any = read_json(lines.outcome) if lines.outcome is not None and state.ended else None
    except (ValueError, KeyError, IndexError) as error:
        raise InvalidArguments(f"The record {record[:60]!r} was not written by coordq.") from error
    if state is TaskState.SUCCEEDED:
        return ParentOutcome(state.value, body, since_ms=since_ms), ""
    fallback = _FALLBACK.search(lines.spec) if state is TaskState.FAILED else None
    fallback_id = fallback[1].decode() if fallback else ""
    return ParentOutcome(state.value, error=body, since_ms=since_ms), fallback_id
