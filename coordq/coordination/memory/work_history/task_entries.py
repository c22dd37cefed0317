"""Describes tasks and their events as entries of the memory."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any, Final

from coordq.base.ids import created_ms
from coordq.base.masking import mask_fields, mask_texts, secret_texts
from coordq.coordination.memory.model import MemoryEntry, new_entry
from coordq.coordination.memory.records import trace_fields
from coordq.coordination.memory.scopes import in_tenant
from coordq.coordination.memory.stores.terms import query_terms, split_terms
from coordq.coordination.memory.work_history.model import (
    EVENT_WORDING,
    FLEET_EVENT_TAG,
    FLEET_EVENTS,
    OWN_SCOPE,
    REFINED_TAG,
    TASK_EVENT_TAG,
    MemoryRule,
)
from coordq.work.tasks.events.model import Event
from coordq.work.tasks.model import Task
from coordq.work.values.secret_arguments import names_in_headers

PART_MAX: Final = 500
"""How many characters of a task's error, arguments and result are copied into an entry."""
_VERSIONS_UNTIL_NEXT_OUTCOME: Final = 2
"""How far a task's version can advance after a failure before the error may be overwritten.

The version grows by one when the retry becomes ready, and by one more when the retry starts. After
that, the task may hold the outcome of the retry instead.
"""


def describe(name: str, kind: str, task: Task | None, *, payloads: bool) -> str:
    """Returns what happened to a task, with its error; `payloads` adds arguments and result."""
    text = f"Task {name} {EVENT_WORDING[kind]}"
    if task and task.error and kind in {"failed", "retrying", "cancelled", "rejected"}:
        text += f": {task.error.get('type')}: {task.error.get('message')}"[:PART_MAX]
    if task and payloads:
        result = task.result if kind == "succeeded" else None
        secret_names = names_in_headers(task.spec.headers)
        result = mask_texts(result, secret_texts(task.args, secret_names), user_keys=True)
        args = mask_fields(task.args or None, secret_names)
        for title, value in (("Arguments", args), ("Result", result)):
            if value is not None:
                text += f"\n{title}: {json.dumps(value, ensure_ascii=False)[:PART_MAX]}"
    return storable(text)


def storable(text: str) -> str:
    """Replaces NUL characters and lone surrogates, which a memory entry cannot contain."""
    return text.encode(errors="replace").decode().replace("\0", " ")


def event_data(task_id: str, name: str, kind: str, agent: str, **more: Any) -> dict[str, Any]:
    """Returns the `data` of an entry about a task."""
    return {"task_id": task_id, "task": name, "event": kind, "agent": agent or None, **more}


def ended_entry(
    task_id: str, name: str, kind: str, agent: str, text: str, *, tenant: str, **more: Any
) -> MemoryEntry:
    """Builds a memory entry that describes an ended task and is never stored.

    The entry's ID is the task ID, and `more` is added to its `data`.
    """
    return MemoryEntry(
        task_id,
        text,
        tags=(TASK_EVENT_TAG, kind),
        scope=in_tenant(tenant),
        data=event_data(task_id, name, kind, agent, **more),
        author=agent or None,
        tier="cold",
        created_us=more["at_ms"] * 1000,
    )


def record_entry(task: Task, agent: str) -> MemoryEntry:
    """Builds a memory entry that describes an ended task. The entry is never stored."""
    more = {"queue": task.queue, "version": task.version, "at_ms": task.since_ms}
    kind = task.state.value
    text = describe(task.name, kind, task, payloads=True)
    return ended_entry(task.id, task.name, kind, agent, text, tenant=task.spec.tenant, **more)


def event_entry(
    rule: MemoryRule, event: Event, agent: str, task: Task | None, tenant: str
) -> MemoryEntry | None:
    """Builds the memory entry for an event.

    Returns None if the rule stores entries per agent, but the event's agent is unknown.

    Args:
        task: The event's task, as returned by `as_of`.
    """
    more: dict[str, Any] = {"at_ms": event.ms, "detail": storable(event.detail)}
    if event.kind in FLEET_EVENTS:
        text = storable(f"Zone {event.subject} {EVENT_WORDING[event.kind]}: {event.detail}")
        data = {"event": event.kind, "zone": event.subject, **more}
        return _entry(rule, "", "", text, data=data, tags=(FLEET_EVENT_TAG, event.kind))
    more |= {"queue": event.queue, "version": event.version}
    text = describe(event.name, event.kind, task, payloads=rule.payloads)
    data = event_data(event.subject, event.name, event.kind, agent, **more)
    return _entry(rule, agent, tenant, text, data=data, tags=(TASK_EVENT_TAG, event.kind))


def attempt_of(event: Event, agent: str, task: Task | None) -> dict[str, Any]:
    """Describes the attempt that an event has ended, for a `refinement_trace` entry."""
    text = describe(event.name, event.kind, task, payloads=False)
    return {"event": event.kind, "agent": agent or None, "at_ms": event.ms, "summary": text}


def trace_entry(
    rule: MemoryRule, event: Event, attempts: list[dict[str, Any]], task: Task | None, tenant: str
) -> MemoryEntry | None:
    """Builds a memory entry that lists the attempts of an ended task (a refinement trace).

    Returns None if the task had only one attempt.
    """
    count = max(len(attempts), task.attempt + task.crashes if task else 0)
    if count <= 1:
        return None
    outcome = describe(event.name, event.kind, task, payloads=rule.payloads)
    success = event.kind == "succeeded"
    duration_ms = max(0, event.ms - created_ms(event.subject))
    text, data = trace_fields(event.subject, count, outcome, success, duration_ms)
    data |= {"iterations": attempts, "task": event.name, "queue": event.queue}
    agent = attempts[-1]["agent"] or ""
    return _entry(rule, agent, tenant, text, data=data, tags=[REFINED_TAG], type="refinement_trace")


def as_of(event: Event, task: Task | None) -> Task | None:
    """Returns the task for describing an event, leaving out data from later attempts.

    If the task may have finished another attempt since the event, its error and result are cleared.
    """
    if task and task.version > event.version + _VERSIONS_UNTIL_NEXT_OUTCOME:
        return replace(task, error=None, result=None)
    return task


def _entry(
    rule: MemoryRule, agent: str, tenant: str, text: str, **fields: Any
) -> MemoryEntry | None:
    if rule.scope == OWN_SCOPE and not agent:
        return None
    scope = f"agent:{agent}" if rule.scope == OWN_SCOPE else rule.scope
    return new_entry(
        text,
        importance=rule.importance,
        tags=(*rule.tags, *fields.pop("tags")),
        scope=in_tenant(tenant, scope),
        namespace=rule.namespace,
        author=agent or None,
        **fields,
    )


def shared_terms(terms: frozenset[str], entry: MemoryEntry) -> int:
    """Returns how many query terms the entry contains. An empty query counts as one match."""
    text = f"{entry.content} {entry.author or ''}"
    return len(terms.intersection(split_terms(text))) if terms else 1


def merge_past_work(text: str, entries: list[MemoryEntry]) -> list[MemoryEntry]:
    """Keeps one entry per event, sorted by the words shared with `text` and then by recency."""
    terms = frozenset(query_terms(text))
    by_event = {}
    for entry in entries:
        task_id = entry.data.get("task_id", entry.id)
        by_event[f"{task_id} {entry.data.get('version')} {entry.data.get('event')}"] = entry
    return sorted(
        by_event.values(), key=lambda entry: (-shared_terms(terms, entry), -entry.created_us)
    )
