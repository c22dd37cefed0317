# Generated from ../event_recorder.py by scripts/generate_sync_client.py: do not edit.
"""Turns the events of one shard into track records, task summaries, and the entries of rules.

The cursor is stored with the entries, and one script moves both. So a new leader goes on exactly
where the last one stopped, and a failover of Redis loses both or neither.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from typing import Any, Final

from coordq.base.untrusted_data import READ_ERRORS, log_unreadable
from coordq.coordination.memory.model import MemoryEntry
from coordq.coordination.memory.work_history._sync.task_summaries import summarize
from coordq.coordination.memory.work_history.recorder_settings import (
    RecorderSettings,
    get_settings,
    record,
)
from coordq.coordination.memory.work_history.task_entries import event_entry
from coordq.engine import keys
from coordq.engine.call import PAGE
from coordq.engine.sync_engine import Engine
from coordq.errors import TaskNotFound, UnrecognizedData
from coordq.fleet.agents._sync.selection import update_directory
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.track_record import AgentResolver, OpenRuns, count_runs
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.events.model import Event, read_entry

STREAM_PAGE: Final = 200
ENTRIES_PER_CALL: Final = 16
"""A call ends with the stream entry that reaches this; one has up to 64 events."""
STREAM_MAX: Final = 8192
"""As in lua/lib/event.lua."""
_POSITION: Final = re.compile(rb"\d{1,15}-\d{1,15}")

_log = logging.getLogger("coordq.supervisor")


class EventRecorder:
    """Records the events of one shard during one term. counts: gets `entries` and `gaps`."""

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
        self._shard, self._epoch = shard, epoch
        self._directory, self._counts = directory, counts
        self._runs = OpenRuns()
        self._cursor: bytes | None = None
        """None: unknown, at the start and after an error."""

    def record_page(self) -> bool:
        """Records the next events. Returns whether more may be waiting."""
        cursor, self._cursor = self._cursor, None
        if cursor is None:
            cursor = self._resume()
        start = cursor if _POSITION.fullmatch(cursor) else b"-"
        page = self._command("XRANGE", start, "+", "COUNT", STREAM_PAGE)
        has_more = len(page) == STREAM_PAGE
        if page and page[0][0] == cursor:
            del page[0]
        elif page and cursor and self._command("XLEN") >= STREAM_MAX:
            self._counts["gaps"] += 1
            _log.warning("shard %d dropped events before they were kept in memory", self._shard)
        self._cursor = self._record(cursor, page) if page else cursor
        return has_more or self._cursor is None

    def _command(self, name: str, *words: Any) -> Any:
        return self._engine.execute(self._shard, name, self._key, *words)

    def _resume(self) -> bytes:
        """Returns the stored cursor, and learns from the events before it who runs what."""
        settings = self._engine.run(get_settings())
        cursor, start = settings.cursors.get(b"%d" % self._shard, b""), b"-"
        while _POSITION.fullmatch(cursor) and (
            page := self._command("XRANGE", start, cursor, "COUNT", PAGE)
        ):
            for entry in page:
                for event in read_entry(self._shard, entry):
                    self._runs.worker_of(event)
            start = b"(" + page[-1][0]
        return cursor

    def _record(self, cursor: bytes, page: list[Any]) -> bytes | None:
        # Read after the events, so that it has every rule that was set before one of them.
        settings = self._engine.run(get_settings())
        update_directory(self._engine, self._directory)
        agents = AgentResolver(self._directory)
        events: list[tuple[Event, str]] = []
        entries: list[MemoryEntry] = []
        for stream_entry in page:
            for event in read_entry(self._shard, stream_entry):
                agent = agents.agent_of(self._runs.worker_of(event), event.name)
                events.append((event, agent))
                entries += _entries_of(self._engine, event, agent, settings)
            if len(entries) >= ENTRIES_PER_CALL or stream_entry is page[-1]:
                span = cursor, stream_entry[0]
                runs = count_runs(events)
                ended = summarize(self._engine, self._shard, events)
                call = record(self._epoch, self._shard, span, runs, entries, summaries=ended)
                if not self._engine.run(call):
                    return None
                self._counts["entries"] += len(entries)
                cursor, events, entries = stream_entry[0], [], []
        return cursor


def _entries_of(
    engine: Engine, event: Event, agent: str, settings: RecorderSettings
) -> list[MemoryEntry]:
    """Returns the entry that the first matching rule makes of an event, if any."""
    for since_ms, rule in settings.rules:
        if rule.matches(event.kind, task=event.name, queue=event.queue) and event.ms >= since_ms:
            break
    else:
        return []
    try:
        task = (engine.run(get_task(event.subject))).task
    except (TaskNotFound, UnrecognizedData):
        task = None
    try:
        entry = event_entry(rule, event, agent, task)
    except READ_ERRORS as error:
        log_unreadable("event", event.at, error)
        return []
    return [entry] if entry else []
