"""Task summaries: the last success and the last failure per agent, task name and tenant.

Summaries are recorded even without a `memory.set_rule`, and outlive the task records. They are not
stored as memory entries, so `search` does not see them. Their number depends on the names in use,
not on how many tasks run.
"""

# This module has a sync twin: run scripts/generate after a change.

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
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks
from coordq.engine.scan import scan_pairs
from coordq.errors import TaskNotFound, UnrecognizedData
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.events.model import Event
from coordq.work.tasks.model import Task, read_task
from coordq.work.tasks.options.builtin_names import RESERVED

OUTCOMES: Final = ("succeeded", "failed")


async def summarize(
    engine: AsyncEngine, shard: int, events: Iterable[tuple[Event, str]], unknown_tenant: str
) -> list[str]:
    """Builds one-line summaries of ended tasks, which the script work_history/record stores.

    Args:
        events: (event, agent name) pairs, oldest first.
        unknown_tenant: The tenant to assume if a task's record no longer exists. Pass "" if the
            shard has no tenants.
    """
    ended = [
        (event, agent)
        for event, agent in events
        if event.kind in OUTCOMES and not event.name.startswith(RESERVED)
    ]
    # Only the last event for each tenant, agent, task name and outcome is kept. Finding an event's
    # tenant requires reading its task record. If the shard has no tenants, save those reads by
    # dropping the earlier events now.
    if not unknown_tenant:
        ended = list({(by, event.name, event.kind): (event, by) for event, by in ended}.values())
    root = keys.root(engine.namespace, shard)
    tasks: dict[str, Task] = {}
    task_ids = [event.subject for event, _ in ended if unknown_tenant or event.kind == "failed"]
    for page in chunks(task_ids):
        task_keys = [keys.task(root, task_id) for task_id in page]
        records = await engine.execute(shard, "MGET", *task_keys)
        for task_id, record in zip(page, records, strict=True):
            with suppress(UnrecognizedData):
                if record:
                    tasks[task_id] = read_task(task_id, record)
    lines = {}
    for event, agent in ended:
        task = tasks.get(event.subject)
        tenant = task.spec.tenant if task else unknown_tenant
        field = f"{agent or '-'} {event.name} {event.kind}" + (f"@{tenant}" if tenant else "")
        unchanged = task if task and task.version == event.version else None
        text = describe(event.name, event.kind, unchanged, payloads=False)
        # Keep this layout: the task ID first, and the version last, after a space. The scripts
        # work_history/record and work_history/forget match this JSON as text, without parsing it.
        summary = json.dumps([event.subject, event.queue, text, event.version])
        lines[field] = f"{field} {event.ms} {summary}"
    return list(lines.values())


async def read_summaries(engine: AsyncEngine) -> list[MemoryEntry]:
    """Returns all summaries as entries. Damaged ones are logged and left out."""
    key = agent_keys.task_summaries(keys.root(engine.namespace, 0))
    stored = await scan_pairs(engine, 0, "HSCAN", key)
    return read_each("task summary", _read_summary, stored.items())


async def ended_version(engine: AsyncEngine, task_id: str) -> int | None:
    """Returns the task's version if it has succeeded or failed, or else None."""
    try:
        task: Task = (await engine.run(get_task(task_id))).task
    except TaskNotFound, UnrecognizedData:
        return None
    return task.version if task.state.value in OUTCOMES else None


async def without_forgotten(engine: AsyncEngine, ended: list[MemoryEntry]) -> list[MemoryEntry]:
    """Filters out the entries whose task outcome has been forgotten."""
    key = agent_keys.forgotten_outcomes(keys.root(engine.namespace, 0))
    kept: list[MemoryEntry] = []
    for page in chunks(ended):
        outcomes = (f"{entry.id} {entry.data['version']}" for entry in page)
        times = await engine.execute(0, "ZMSCORE", key, *outcomes)
        kept += (entry for entry, forgotten in zip(page, times, strict=True) if forgotten is None)
    return kept


def _read_summary(field: str, value: str) -> MemoryEntry:
    agent, name, outcome = field.split(" ")
    ms, rest = value.split(" ", 1)
    kind, _, tenant = outcome.partition("@")
    *texts, version = read_json(rest)
    task_id, queue, text = check_shape(texts, [str])
    more = {"queue": queue, "version": check_shape(version, int), "at_ms": read_ms(ms)}
    agent = "" if agent == "-" else agent
    return ended_entry(task_id, name, kind, agent, text, tenant=tenant, **more)
