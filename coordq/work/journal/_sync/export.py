# Generated from ../export.py by scripts/generate: do not edit.
"""Exports everything needed to replay a task, including values stored outside its journal."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.engine.sync_engine import Engine
from coordq.errors import Conflict
from coordq.work.journal._sync.api import get_entries
from coordq.work.journal.calls import get_task_and_args, reading_journal
from coordq.work.journal.model import WAIT, Entry
from coordq.work.journal.saved_journal import SavedJournal, dump_value, read_open_waits
from coordq.work.journal.saved_state import read_saved_state
from coordq.work.tasks.blobs._sync import api as blobs
from coordq.work.tasks.calls.task_data import get_checkpoints
from coordq.work.tasks.resolve_inputs import resolve, resolve_outcomes

READS_MAX: Final = 10
"""The maximum number of attempts to read a consistent snapshot of a task that keeps changing."""


def export_journal(engine: Engine, task_id: str) -> SavedJournal:
    """Returns a task's journal with secrets unmasked. See `client.tasks.journal` for errors."""
    task, args = engine.run(get_task_and_args(task_id))
    for _ in range(READS_MAX):
        # Read the checkpoint first, so that the journal includes every entry that precedes the
        # checkpoint, even if the task is running.
        fields = _get_checkpoint(engine, task_id)
        entries = get_entries(engine, task_id)
        version_before = task.version
        task, args = engine.run(get_task_and_args(task_id))
        if task.version == version_before:
            break
    else:
        message = f"Task {task_id} kept changing while its journal was read. Try again."
        raise Conflict(message, id=task_id, state=task.state.value, version=task.version)
    args = blobs.run_resolver(engine, resolve(blobs.load(engine, args)))
    with reading_journal(task_id):
        saved = read_saved_state(fields)
        pending_result = blobs.load(engine, saved.pending_result.encode())
        return SavedJournal(
            id=task_id,
            state=task.state,
            _attempt=task.attempt,
            _spec=task.spec,
            _args=read_json(args),
            _checkpoint=replace(saved, pending_result=pending_result.decode()),
            _entries=[_with_whole_body(engine, entry) for entry in entries],
            _open_waits=read_open_waits(fields.get("wait")),
        )


def _get_checkpoint(engine: Engine, task_id: str) -> dict[str, bytes]:
    fields = {"cursor": b"0"}
    while cursor := fields.pop("cursor", None):
        (page,) = engine.run(get_checkpoints(shard_of(task_id), [task_id], cursor))
        fields |= page
    return fields


def _with_whole_body(engine: Engine, entry: Entry) -> Entry:
    """Returns a copy of the entry with its separately stored values loaded into the body.

    Two kinds of values are stored separately: a body or a change set that is in the blob store, and
    the large results of tasks that the handler waited for.
    """
    if entry.changes:
        data = blobs.load(engine, entry.changes["data"].encode())
        entry = replace(entry, changes=entry.changes | {"data": data.decode()})
    if entry.kind != WAIT or not entry.body.startswith(b'{"large"'):
        return replace(entry, body=blobs.load(engine, entry.body))
    tasks = read_json(entry.body)["tasks"]
    succeeded = [task_id for task_id, task in tasks.items() if "digest" in task]
    for task_id, outcome in (blobs.run_resolver(engine, resolve_outcomes(succeeded))).items():
        tasks[task_id]["result"] = outcome.result
    return replace(entry, body=dump_value({"tasks": tasks}))
