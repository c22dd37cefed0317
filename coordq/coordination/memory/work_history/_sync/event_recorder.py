# Generated from ../event_recorder.py by scripts/generate: do not edit.
"""Turns the events of one shard into track records, task summaries and memory entries.

A cursor marks the last recorded event. One script writes the entries and the cursor atomically, so
a Redis failover loses both or neither. A new leader therefore resumes exactly where the previous
leader stopped.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from contextlib import suppress
from typing import Any, Final

from cachetools import FIFOCache

from coordq.base.untrusted_data import READ_ERRORS, log_unreadable
from coordq.coordination.memory.model import MemoryEntry
from coordq.coordination.memory.work_history._sync.task_summaries import OUTCOMES, summarize
from coordq.coordination.memory.work_history.model import FLEET_EVENTS, MemoryRule, rule_matches
from coordq.coordination.memory.work_history.recorder_settings import (
    RecorderSettings,
    get_settings,
    record,
)
from coordq.coordination.memory.work_history.task_entries import (
    as_of,
    attempt_of,
    event_entry,
    trace_entry,
)
from coordq.engine import keys
from coordq.engine.call import PAGE
from coordq.engine.codes import TASKS
from coordq.engine.sync_engine import Engine
from coordq.errors import InvalidInput, TaskNotFound, UnrecognizedData
from coordq.fleet.agents._sync.selection import update_directory
from coordq.fleet.agents._sync.track_record_cache import find_agents, with_agents
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.track_record import AgentResolver, OpenRuns, count_runs
from coordq.work.tasks.blobs._sync.api import load_task
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.events.model import UNKNOWN_TENANT, Event, read_entry
from coordq.work.tasks.model import Task

STREAM_PAGE: Final = 200
ENTRIES_PER_CALL: Final = 16
"""The number of memory entries at which a batch is written to Redis.

A batch can exceed this number, because events arrive in groups of up to 64, and a group is never
split across batches.
"""
ATTEMPTS_MAX: Final = 20
"""How many of the latest attempts a refinement trace lists."""
RETRIED_MAX: Final = 10_000
"""The maximum number of unfinished tasks whose earlier attempts the recorder keeps in memory."""
_ATTEMPT_ENDS: Final = frozenset({*OUTCOMES, "retrying", "crashed", "lease-expired"})
_POSITION: Final = re.compile(rb"\d{1,15}-\d{1,15}")

_log = logging.getLogger("coordq.supervisor")


class EventRecorder:
    """Records the events of one shard during one term of the leader.

    Args:
        counts: Statistics, in which the recorder increments `entries` and `gaps`.
    """

    def __init__(
        self,
        engine: Engine,
        shard: int,
        epoch: int,
        directory: Directory,
        counts: Counter[str],
    ) -> None:
        self._engine = engine
        self._key = keys.events(keys.root(engine.namespace, shard))
        self._shard = shard
        self._epoch = epoch
        self._directory = directory
        self._counts = counts
        self._runs = OpenRuns()
        self._attempts: FIFOCache[str, dict[int, dict[str, Any]]] = FIFOCache(RETRIED_MAX)
        """The attempts of unfinished tasks, by task ID and task version.

        A `refinement_trace` entry lists a task's attempts, but the task record keeps only the last
        error, so the attempts are collected here.
        """
        self._cursor: bytes | None = None
        """The last recorded stream position, or None if it must be read from Redis."""

    def record_page(self) -> bool:
        """Records the next events. Returns whether more may be waiting."""
        cursor = self._cursor
        self._cursor = None  # If this call fails, the next call rereads the cursor from Redis.
        if cursor is None:
            cursor = self._resume()
        start = cursor if _POSITION.fullmatch(cursor) else b"-"
        page = self._command("XRANGE", start, "+", "COUNT", STREAM_PAGE)
        has_more = len(page) == STREAM_PAGE
        if page and page[0][0] == cursor:
            del page[0]  # Skip the entry at the cursor, which has already been recorded.
        elif page and cursor and self._command("XLEN") >= TASKS.EVENT_ENTRIES_MAX:
            self._counts["gaps"] += 1
            _log.warning("shard %d dropped events before they were kept in memory", self._shard)
        self._cursor = self._record(cursor, page) if page else cursor
        return has_more or self._cursor is None

    def _command(self, name: str, *words: Any) -> Any:
        return self._engine.execute(self._shard, name, self._key, *words)

    def _resume(self) -> bytes:
        """Returns the stored cursor, after replaying earlier events to rebuild in-memory state."""
        settings = self._engine.run(get_settings())
        cursor = settings.cursors.get(b"%d" % self._shard, b"")
        start = b"-"
        update_directory(self._engine, self._directory)
        agents = AgentResolver(self._directory)
        while _POSITION.fullmatch(cursor) and (
            page := self._command("XRANGE", start, cursor, "COUNT", PAGE)
        ):
            for entry in page:
                for event in read_entry(self._shard, entry):
                    worker = self._runs.worker_of(event)
                    if event.kind in _ATTEMPT_ENDS and _rule_for("refined", event, settings):
                        run = worker, event.name, event.subject
                        (agent,) = find_agents(self._engine, agents, [run])
                        self._add_attempt(event, agent, None)
            start = b"(" + page[-1][0]
        return cursor

    def _record(self, cursor: bytes, page: list[Any]) -> bytes | None:
        """Stores a page of events, and returns the new cursor.

        Returns None if the cursor stored in Redis is not the expected one, and must be read again.
        """
        # Read the rules only now, after the events were fetched. This guarantees that a rule
        # applies to every event that happened after the rule was set.
        settings = self._engine.run(get_settings())
        update_directory(self._engine, self._directory)
        agents = AgentResolver(self._directory)
        tenants = keys.tenants(keys.root(self._engine.namespace, self._shard))
        has_tenants = self._engine.execute(self._shard, "EXISTS", tenants)
        unknown_tenant = UNKNOWN_TENANT if has_tenants else ""
        events: list[tuple[Event, str]] = []
        entries: list[MemoryEntry] = []
        for stream_entry in page:
            in_entry = read_entry(self._shard, stream_entry)
            for event, agent in with_agents(self._engine, agents, self._runs, in_entry):
                events.append((event, agent))
                entries += self._entries_of(event, agent, settings, unknown_tenant)
            if len(entries) >= ENTRIES_PER_CALL or stream_entry is page[-1]:
                span = cursor, stream_entry[0]
                runs = count_runs(events)
                ended = summarize(self._engine, self._shard, events, unknown_tenant)
                call = record(self._epoch, self._shard, span, runs, entries, summaries=ended)
                if not self._engine.run(call):
                    return None
                self._counts["entries"] += len(entries)
                cursor = stream_entry[0]
                events = []
                entries = []
        return cursor

    def _entries_of(
        self, event: Event, agent: str, settings: RecorderSettings, unknown_tenant: str
    ) -> list[MemoryEntry]:
        """Returns the entries that rules create for an event, including any refinement trace."""
        rule = _rule_for(event.kind, event, settings)
        tracing = _rule_for("refined", event, settings) if event.kind in _ATTEMPT_ENDS else None
        if not rule and not tracing:
            return []
        task = None
        entries = []
        if event.kind not in FLEET_EVENTS:
            with suppress(TaskNotFound, UnrecognizedData, InvalidInput):
                stored = (self._engine.run(get_task(event.subject))).task
                task = as_of(event, load_task(self._engine, stored, from_store=False))
        tenant = task.spec.tenant if task else unknown_tenant
        try:
            if rule:
                entries.append(event_entry(rule, event, agent, task, tenant))
            if tracing and (attempts := self._add_attempt(event, agent, task)):
                entries.append(trace_entry(tracing, event, attempts, task, tenant))
        except READ_ERRORS as error:
            log_unreadable("event", event.at, error)
        return [entry for entry in entries if entry]

    def _add_attempt(self, event: Event, agent: str, task: Task | None) -> list[dict[str, Any]]:
        """Records how an attempt ended. Returns all attempts if the task has ended, or else []."""
        attempts = self._attempts.setdefault(event.subject, {})
        # Key the attempts by task version, so that an event that is read twice is recorded once.
        attempts.setdefault(event.version, attempt_of(event, agent, task))
        if len(attempts) > ATTEMPTS_MAX:
            del attempts[min(attempts)]
        if event.kind in OUTCOMES:
            ended = self._attempts.pop(event.subject)
            return [ended[version] for version in sorted(ended) if version <= event.version]
        return []


def _rule_for(kind: str, event: Event, settings: RecorderSettings) -> MemoryRule | None:
    """Returns the first rule that matches `kind` and the event, and was set before the event."""
    for since_ms, rule in settings.rules:
        if rule_matches(rule, kind, task=event.name, queue=event.queue) and event.ms >= since_ms:
            return rule
    return None
