"""Reads the journal of a task, and its steps and children."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import re
from contextlib import suppress

from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.scan import scan_pairs
from coordq.errors import NotFound, UnrecognizedData
from coordq.work.journal.calls import read_page, reading_journal
from coordq.work.journal.model import (
    FAILED,
    SPAWN,
    SUCCEEDED,
    WAIT,
    Entry,
    StepRecord,
    describe_answer,
    describe_call,
)
from coordq.work.journal.parsed import REWIND_MARK, ParsedJournal
from coordq.work.journal.saved_state import read_saved_state
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.model import task_not_found


async def get_entries(engine: AsyncEngine, task_id: str) -> list[Entry]:
    """Reads the whole journal of a task. Raises TaskNotFound, UnrecognizedData."""
    entries: list[Entry] = []
    more = True
    while more:
        page, more = await engine.run(read_page(task_id, len(entries)))
        entries += page
    return entries


async def get_journal(engine: AsyncEngine, task_id: str) -> ParsedJournal:
    """Reads and interprets a task's journal. Raises TaskNotFound or UnrecognizedData."""
    entries = await get_entries(engine, task_id)
    with reading_journal(task_id):
        return ParsedJournal(entries)


async def get_steps(engine: AsyncEngine, task_id: str, *, load_blobs: bool) -> list[StepRecord]:
    """Reads the steps of a task. Raises TaskNotFound, UnrecognizedData."""
    journal = await get_journal(engine, task_id)
    steps = []
    for entry in journal.last_attempts():
        if load_blobs:
            entry.body = await blobs.load(engine, entry.body)
        with reading_journal(task_id):
            steps.append(journal.step_record(entry))
    return steps


async def describe_answers(engine: AsyncEngine, task_id: str) -> list[str]:
    """Returns a line such as "the approval 'refund' (approved by ann)" for each answered wait."""
    journal = await get_journal(engine, task_id)
    with reading_journal(task_id):
        return [
            describe_call(entry.call) + answer
            for entry in journal.outcomes.values()
            if (answer := describe_answer(entry))
        ]


async def get_open_waits(engine: AsyncEngine, task_id: str) -> list[Entry]:
    """Reads the pending waits of a task that is not suspended. Raises UnrecognizedData.

    These waits are not in the journal yet. If a wait has been answered, its entry has a status and
    a body. See lua/tasks/lib/wait_conditions.lua.
    """
    shard = shard_of(task_id)
    key = keys.checkpoint(keys.root(engine.namespace, shard), task_id)
    stored = await engine.execute(shard, "HGET", key, "wait")
    with reading_journal(task_id):
        saved = read_saved_state({"wait": stored} if stored else {})
    waits = [Entry(WAIT, wait_id) for wait_id in saved.unanswered_waits]
    for wait_id in saved.answered_waits:
        answer = await engine.execute(shard, "HGET", key, f"answer:{wait_id}")
        if answer is not None:  # Skip an answer that a run has consumed since the waits were read.
            status = FAILED if answer.startswith(b'{"error"') else SUCCEEDED
            waits.append(Entry(WAIT, wait_id, status, body=answer))
    return waits


async def get_children(engine: AsyncEngine, task_id: str) -> dict[str, str]:
    """Reads the ids of a task's children, sorted by their keys. Raises TaskNotFound."""
    shard = shard_of(task_id)
    root = keys.root(engine.namespace, shard)
    fields = await scan_pairs(engine, shard, "HSCAN", keys.spawned(root, task_id))
    if not await engine.execute(shard, "EXISTS", keys.task(root, task_id)):
        raise await engine.explain_missing(shard_of(task_id), task_not_found(task_id))
    children = {  # Each child is stored as the field `k:<key>` with the value `<digest> <id>`.
        field.removeprefix("k:"): value.rpartition(" ")[2]
        for field, value in fields.items()
        if field.startswith("k:")
    }
    if "rewound" in fields:
        dropped = (await get_journal(engine, task_id)).dropped_children
        children = {key: children[key] for key in children.keys() - dropped}
    children = {re.sub(rf"{REWIND_MARK}\d+$", "", key): children[key] for key in sorted(children)}
    return {key: children[key] for key in sorted(children, key=lambda key: (len(key), key))}


async def get_children_in_order(engine: AsyncEngine, task_id: str) -> dict[str, str]:
    """Like `get_children`, but in the order of the spawns, as far as the journal has them."""
    children = await get_children(engine, task_id)
    places: dict[str, int] = {}
    # A nearly full Redis deletes the journals of succeeded tasks.
    with suppress(NotFound, UnrecognizedData), reading_journal(task_id):
        for entry in await get_entries(engine, task_id) if len(children) > 1 else ():
            if entry.kind == SPAWN and entry.status == SUCCEEDED:
                places.setdefault(read_json(entry.body)["id"], len(places))
    return dict(sorted(children.items(), key=lambda child: places.get(child[1], len(places))))
