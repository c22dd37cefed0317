"""Finds out from events which agent's runs succeeded, and reads the track records made of that."""

# This module has a sync twin: run scripts/generate_sync_client.py after a change.

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final

from coordq.base.clock import monotonic
from coordq.base.untrusted_data import read_each, read_ms
from coordq.engine import agent_keys, keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import PAGE, Call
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

RECENT_EVENTS: Final = 1000
CACHED_S: Final = 1.0


async def read_stored(engine: AsyncEngine) -> list[TrackRecord]:
    """Returns the track records that the leader keeps. Damaged ones are logged and left out."""
    key = agent_keys.track_records(keys.root(engine.namespace, 0))
    flat = await engine.execute(0, "HGETALL", key)
    return read_each("track record", _read_record, zip(flat[::2], flat[1::2], strict=True))


def _read_record(field: bytes, value: bytes) -> TrackRecord:
    (agent, task) = field.decode().split(" ")
    (ms, outcomes) = value.decode().split(" ")
    if not re.fullmatch("[sf]+", outcomes):
        raise ValueError("these are no outcomes")
    return TrackRecord(agent, task, outcomes, read_ms(ms))


def _is_recording(reply: Any) -> bool:
    """Returns whether the leader keeps track records.

    It does if the fleet uses the memory, and the leader has begun to read events.
    """
    settings, cursors, has_entries, _ = reply
    return bool(settings or has_entries) and any(map(bytes.isdigit, cursors[::2]))


async def read_records(engine: AsyncEngine, directory: Directory) -> list[TrackRecord]:
    """Returns the leader's track records; where it keeps none, those of the latest events."""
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
    runs = OpenRuns()
    agents = AgentResolver(directory)
    return count_runs(
        (event, agents.agent_of(runs.worker_of(event), event.name)) for event in events
    )


class TrackRecordCache:
    """The track records, read at most once a second. Threads may share it."""

    def __init__(self, engine: AsyncEngine) -> None:
        self._engine = engine
        self._by_task = _by_task(())
        self._read_s = float("-inf")

    async def experience(self, directory: Directory, task: str) -> dict[str, Experience]:
        """Returns the experience of agents at such tasks; the last known while a shard is away."""
        if monotonic() - self._read_s >= CACHED_S:
            with suppress(RedisUnreachable):
                records = await read_records(self._engine, directory)
                self._by_task = _by_task(records)
            self._read_s = monotonic()
        return self._by_task(task)


def _by_task(records: Sequence[TrackRecord]) -> Callable[[str], dict[str, Experience]]:
    """Returns a caching function that gives the experience of all agents at a task."""
    return lru_cache(maxsize=64)(partial(experience_by_agent, records))
