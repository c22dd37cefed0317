"""Reads and caches the agents' track records, and attributes task events to agents."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final

from coordq.base.clock import monotonic
from coordq.base.ids import is_id
from coordq.base.untrusted_data import read_each, read_ms
from coordq.engine import agent_keys, keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE, Call, as_dict
from coordq.errors import RedisUnreachable
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.track_record import (
    AgentResolver,
    Experience,
    OpenRuns,
    TrackRecord,
    count_runs,
    experience_by_agent,
)
from coordq.work.tasks.events.model import Event, read_entry
from coordq.work.tasks.listing.search import read_specs

RECENT_EVENTS: Final = 1000
CACHED_S: Final = 1.0


async def read_stored(engine: AsyncEngine) -> list[TrackRecord]:
    """Returns the track records stored by the leading supervisor.

    Malformed records are logged and skipped.
    """
    key = agent_keys.track_records(keys.root(engine.namespace, 0))
    stored = as_dict(await engine.execute_text(0, "HGETALL", key))
    return read_each("track record", _read_record, stored.items())


def _read_record(field: str, value: str) -> TrackRecord:
    (agent, task) = field.split(" ")
    (ms, outcomes) = value.split(" ")
    if not re.fullmatch("[sf]+", outcomes):
        raise ValueError("outcomes must be the letters s and f")
    return TrackRecord(agent, task, outcomes, read_ms(ms))


def _is_recording(reply: Any) -> bool:
    """Returns whether the leading supervisor stores the agents' track records.

    Returns True if `client.memory` is in use and the leader has begun to read task events.
    """
    settings, cursors, has_entries, _ = reply
    return bool(settings or has_entries) and any(map(str.isdigit, cursors[::2]))


async def read_records(engine: AsyncEngine, directory: Directory) -> list[TrackRecord]:
    """Returns the track records that the leading supervisor has stored.

    If the leader does not store track records, they are built from recent task events.
    """
    if await engine.run(Call("work_history/get_settings", 0, (), _is_recording)):
        return await read_stored(engine)
    events: list[Event] = []
    for shard in range(engine.shards):
        key = keys.events(keys.root(engine.namespace, shard))
        page = await engine.execute(
            shard, "XREVRANGE", key, "+", "-", "COUNT", 1 + PAGE // engine.shards
        )
        newest = (event for entry in page for event in read_entry(shard, entry))
        events += reversed(list(islice(newest, RECENT_EVENTS // engine.shards)))
    events.sort(key=lambda event: event.ms)
    return count_runs(await with_agents(engine, AgentResolver(directory), OpenRuns(), events))


async def with_agents(
    engine: AsyncEngine, resolver: AgentResolver, open_runs: OpenRuns, events: Iterable[Event]
) -> list[tuple[Event, str]]:
    """Pairs each task event with the name of the agent whose run it starts or ends.

    The name is "" for other events, and if the agent cannot be determined.
    """
    listed = list(events)
    runs = [(open_runs.worker_of(event), event.name, event.subject) for event in listed]
    return list(zip(listed, await find_agents(engine, resolver, runs), strict=True))


async def find_agents(
    engine: AsyncEngine, resolver: AgentResolver, runs: Sequence[tuple[str, str, str]]
) -> list[str]:
    """Returns the name of the agent that executed each of the `runs`.

    Each run is a tuple (claiming process, task name, task ID). A task is read from Redis only if
    several agents could have run it.
    """
    needed = {task_id for claimant, name, task_id in runs if resolver.needs_spec(claimant, name)}
    unread = [task_id for task_id in needed if is_id(task_id) and task_id not in resolver.specs]
    for task in (await read_specs(engine, unread)).values():
        resolver.specs[task.id] = task.spec
    return [resolver.agent_of(*run) for run in runs]


class TrackRecordCache:
    """The track records, read at most once a second. Threads may share it."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._by_task = _by_task(())
        self._read_s = float("-inf")

    async def experience(self, directory: Directory, task: str) -> dict[str, Experience]:
        """Returns each agent's experience with `task`. Uses stale data if Redis is unreachable."""
        if monotonic() - self._read_s >= CACHED_S:
            with suppress(RedisUnreachable):
                records = await read_records(self._engine, directory)
                self._by_task = _by_task(records)
            self._read_s = monotonic()
        return self._by_task(task)


def _by_task(records: Sequence[TrackRecord]) -> Callable[[str], dict[str, Experience]]:
    """Returns a cached function that maps a task name to each agent's `Experience`."""
    return lru_cache(maxsize=64)(partial(experience_by_agent, records))
