"""Describes tasks and their events as entries of the memory."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any, Final

from coordq.base.tokenizer import STOP_WORDS, words
from coordq.coordination.memory.model import MemoryEntry, new_entry
from coordq.coordination.memory.work_history.model import (
    EVENT_WORDING,
    OWN_SCOPE,
    TASK_EVENT_TAG,
    MemoryRule,
)
from coordq.work.tasks.events.model import Event
from coordq.work.tasks.model import Task

PART_MAX: Final = 500
"""Characters of an error, of arguments and of a result."""
_VERSIONS_UNTIL_NEXT_OUTCOME: Final = 2
"""A task that is tried again keeps its error while it is ready and while it runs."""


def describe(name: str, kind: str, task: Task | None, *, payloads: bool) -> str:
    """Returns what happened to a task, with its error; `payloads` adds arguments and result."""
    text = f"Task {name} {EVENT_WORDING[kind]}"
    if task and task.error and kind in {"failed", "retrying", "cancelled", "rejected"}:
        text += f": {task.error.get('type')}: {task.error.get('message')}"[:PART_MAX]
    if task and payloads:
        result = task.result if kind == "succeeded" else None
        for title, value in (("Arguments", task.args or None), ("Result", result)):
            if value is not None:
                text += f"\n{title}: {json.dumps(value, ensure_ascii=False)[:PART_MAX]}"
    return storable(text)


def storable(text: str) -> str:
    """Replaces the characters that an entry cannot hold."""
    return text.encode(errors="replace").decode().replace("\0", " ")


def event_data(task_id: str, name: str, kind: str, agent: str, **more: Any) -> dict[str, Any]:
    """Returns the `data` of an entry about a task."""
    return {"task_id": task_id, "task": name, "event": kind, "agent": agent or None, **more}


def ended_entry(
    task_id: str, name: str, kind: str, agent: str, text: str, **more: Any
) -> MemoryEntry:
    """Returns an entry that is not stored, with its task's id. more: queue, version and at_ms."""
    return MemoryEntry(
        task_id,
        text,
        tags=(TASK_EVENT_TAG, kind),
        data=event_data(task_id, name, kind, agent, **more),
        author=agent or None,
        tier="cold",
        created_us=more["at_ms"] * 1000,
    )


def event_entry(
    rule: MemoryRule, event: Event, agent: str, task: Task | None
) -> MemoryEntry | None:
    """Returns the entry of an event; None if it is for its agent only, and that is unknown.

    task: its record as it is now, if that still exists.
    """
    if rule.scope == OWN_SCOPE and not agent:
        return None
    if task and task.version > event.version + _VERSIONS_UNTIL_NEXT_OUTCOME:
        task = replace(task, error=None, result=None)  # these are of a later run
    more = {"queue": event.queue, "version": event.version, "at_ms": event.ms}
    return new_entry(
        describe(event.name, event.kind, task, payloads=rule.payloads),
        importance=rule.importance,
        tags=(*rule.tags, TASK_EVENT_TAG, event.kind),
        scope=f"agent:{agent}" if rule.scope == OWN_SCOPE else rule.scope,
        namespace=rule.namespace,
        data=event_data(event.subject, event.name, event.kind, agent, **more),
        author=agent or None,
    )


def merge_past_work(
    text: str, kept: list[MemoryEntry], ended: list[MemoryEntry]
) -> list[MemoryEntry]:
    """Returns each event once: those with more words of `text` first, then the latest."""
    wanted = set(words(text)) - STOP_WORDS

    def shared(entry: MemoryEntry) -> int:
        return len(wanted.intersection(words(f"{entry.content} {entry.author or ''}")))

    by_event = {
        f"{entry.data.get('task_id', entry.id)} {entry.data.get('version')}": entry
        for entry in (*(one for one in ended if not wanted or shared(one)), *kept)
    }
    return sorted(by_event.values(), key=lambda entry: (-shared(entry), -entry.created_us))
