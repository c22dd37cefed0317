# Generated from ../task_summaries.py by scripts/generate_sync_client.py: do not edit.
"""Keeps the last success and the last failure of each agent at each task name.

They need no rule and outlive the tasks' records. They are not stored as entries, so searches do not
see them, and their number depends on the names in use, not on how many tasks run.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import check_shape, read_each, read_ms
from coordq.coordination.memory.model import MemoryEntry
from coordq.coordination.memory.work_history.task_entries import describe, ended_entry
from coordq.engine import agent_keys, keys
from coordq.engine.call import chunks
from coordq.engine.sync_engine import Engine
from coordq.errors import TaskNotFound, UnrecognizedData
from coordq.work.tasks.builtin_names import RESERVED
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.events.model import Event
from coordq.work.tasks.model import Task, read_task

SCAN_PAGE: Final = 500
OUTCOMES: Final = ("succeeded", "failed")


def summarize(engine: Engine, shard: int, events: Iterable[tuple[Event, str]]) -> list[str]:
    """Returns the summaries for work_history/record. Events come with their agent, oldest first."""
    latest = {
        f"{agent or '-'} {event.name} {event.kind}": event
        for event, agent in events
        if event.kind in OUTCOMES and not event.name.startswith(RESERVED)
    }
    root = keys.root(engine.namespace, shard)
    failed: dict[tuple[str, int], Task] = {}
    for page in chunks([one.subject for one in latest.values() if one.kind == "failed"]):
        records = engine.execute(shard, "MGET", *(keys.task(root, one) for one in page))
        for task_id, record in zip(page, records, strict=True):
            with suppress(UnrecognizedData):
                if record:
                    task = read_task(task_id, record)
                    failed[task_id, task.version] = task
    lines = []
    for field, one in latest.items():
        text = describe(one.name, one.kind, failed.get((one.subject, one.version)), payloads=False)
        lines.append(f"{field} {one.ms} {json.dumps([one.subject, one.queue, text, one.version])}")
    return lines


def read_summaries(engine: Engine) -> list[MemoryEntry]:
    """Returns all summaries as entries. Damaged ones are logged and left out."""
    key = agent_keys.task_summaries(keys.root(engine.namespace, 0))
    stored: dict[bytes, bytes] = {}
    cursor = None
    while cursor != b"0":
        cursor, flat = engine.execute(0, "HSCAN", key, cursor or 0, "COUNT", SCAN_PAGE)
        stored.update(zip(flat[::2], flat[1::2], strict=True))
    return read_each("task summary", _read_summary, stored.items())


def ended_version(engine: Engine, task_id: str) -> int | None:
    """Returns the version of a task whose record says that it has succeeded or failed."""
    try:
        task: Task = (engine.run(get_task(task_id))).task
    except (TaskNotFound, UnrecognizedData):
        return None
    return task.version if task.state.value in OUTCOMES else None


def without_forgotten(engine: Engine, ended: list[MemoryEntry]) -> list[MemoryEntry]:
    """Leaves out the forgotten ones of entries that describe the records of tasks."""
    key = agent_keys.forgotten_outcomes(keys.root(engine.namespace, 0))
    kept: list[MemoryEntry] = []
    for page in chunks(ended):
        outcomes = (f"{one.id} {one.data['version']}" for one in page)
        times = engine.execute(0, "ZMSCORE", key, *outcomes)
        kept += (one for one, forgotten in zip(page, times, strict=True) if forgotten is None)
    return kept


def _read_summary(field: bytes, value: bytes) -> MemoryEntry:
    (agent, name, kind), (ms, rest) = field.decode().split(" "), value.split(b" ", 1)
    *texts, version = read_json(rest)
    task_id, queue, text = check_shape(texts, [str])
    more = {"queue": queue, "version": check_shape(version, int), "at_ms": read_ms(ms)}
    return ended_entry(task_id, name, kind, "" if agent == "-" else agent, text, **more)
