"""Finds out from events which agent's runs succeeded, and reads the track records made of that."""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from typing import Final

from coordq.client.memory.at_work.recorder_settings import RecorderSettings, get_settings
from coordq.client.operations.operation import PAGE, Operation, RedisCommand
from coordq.clock import monotonic
from coordq.engine import agent_keys, keys
from coordq.errors import RedisUnreachable
from coordq.fleet.agents.directory import ALL_STATES, AgentQuery, Directory
from coordq.fleet.agents.track_record import RUNS_KEPT, Experience, TrackRecord, experience_by_agent
from coordq.stored_data import read_each, read_ms
from coordq.work.events import Event, read_entry
from coordq.work.flow.builtin_names import RESERVED

OUTCOMES: Final = {"succeeded": "s", "failed": "f", "retrying": "f"}
RUNS_OPEN_MAX: Final = 50_000
RECENT_EVENTS: Final = 1000
CACHED_S: Final = 1.0


class OpenRuns:
    """The worker of each recent run. Only the event that starts a run names it."""

    def __init__(self) -> None:
        self._runs: OrderedDict[str, str] = OrderedDict()

    def worker_of(self, event: Event) -> str:
        """Takes the next event. Returns the worker whose run it starts or ends, or ""."""
        if event.kind == "running":
            self._runs[event.subject] = event.detail
            if len(self._runs) > RUNS_OPEN_MAX:
                self._runs.popitem(last=False)
            return event.detail
        if event.kind in {"crashed", "lease-expired", "released"}:
            self._runs.pop(event.subject, None)
            return event.detail.partition(" ")[2]
        if event.kind in {*OUTCOMES, "cancelled", "snoozed", "suspended", "rerouted"}:
            return self._runs.pop(event.subject, "")
        return ""


class AgentResolver:
    """Tells which agent runs the tasks of a name in a worker, by the registry as it is now."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._agents: dict[tuple[str, str], str] = {}

    def agent_of(self, claimant: str, task: str) -> str:
        """Returns the agent; "" if its worker has gone and several agents have the task."""
        worker, is_child, _ = claimant.partition("/")
        if not is_child:  # an agent outside workers claims in its own name
            return worker
        if (worker, task) not in self._agents:
            views = self._directory.find_all(AgentQuery(task=task, states=ALL_STATES))
            views = [view for view in views if worker in view.workers] or views
            self._agents[worker, task] = views[0].name if len(views) == 1 else ""
        return self._agents[worker, task]


def count_runs(events: Iterable[tuple[Event, str]]) -> list[TrackRecord]:
    """Returns the runs that these events end. Each comes with its agent; oldest first."""
    runs: dict[tuple[str, str], list[Event]] = {}
    for event, agent in events:
        if agent and event.kind in OUTCOMES and not event.name.startswith(RESERVED):
            runs.setdefault((agent, event.name), []).append(event)
    return [
        TrackRecord(*names, "".join(OUTCOMES[one.kind] for one in ends[-RUNS_KEPT:]), ends[-1].ms)
        for names, ends in runs.items()
    ]


def read_stored(namespace: str) -> Operation[list[TrackRecord]]:
    """Returns the track records that the leader keeps. Damaged ones are logged and left out."""
    key = agent_keys.track_records(keys.root(namespace, 0))
    flat = yield RedisCommand(0, ("HGETALL", key))
    return read_each("track record", _read_record, zip(flat[::2], flat[1::2], strict=True))


def _read_record(field: bytes, value: bytes) -> TrackRecord:
    (agent, task), (ms, outcomes) = field.decode().split(" "), value.decode().split(" ")
    if not re.fullmatch("[sf]+", outcomes):
        raise ValueError("these are no outcomes")
    return TrackRecord(agent, task, outcomes, read_ms(ms))


def read_records(namespace: str, shards: int, directory: Directory) -> Operation[list[TrackRecord]]:
    """Returns the leader's track records; where it keeps none, those of the latest events."""
    settings: RecorderSettings = yield get_settings()
    if settings.active and any(map(bytes.isdigit, settings.cursors)):
        return (yield from read_stored(namespace))
    events: list[Event] = []
    for shard in range(shards):
        key = keys.events(keys.root(namespace, shard))
        page = yield RedisCommand(shard, ("XREVRANGE", key, "+", "-", "COUNT", 1 + PAGE // shards))
        newest = (event for entry in page for event in read_entry(shard, entry))
        events += reversed(list(islice(newest, RECENT_EVENTS // shards)))
    events.sort(key=lambda event: event.ms)
    runs, agents = OpenRuns(), AgentResolver(directory)
    return count_runs((one, agents.agent_of(runs.worker_of(one), one.name)) for one in events)


class TrackRecordCache:
    """The track records, read at most once a second. Threads may share it."""

    def __init__(self, namespace: str, shards: int) -> None:
        self._namespace, self._shards = namespace, shards
        self._by_task = _by_task(())
        self._read_s = float("-inf")

    def experience(self, directory: Directory, task: str) -> Operation[dict[str, Experience]]:
        """Returns the experience of agents at such tasks; the last known while a shard is away."""
        if monotonic() - self._read_s >= CACHED_S:
            with suppress(RedisUnreachable):
                records = yield from read_records(self._namespace, self._shards, directory)
                self._by_task = _by_task(records)
            self._read_s = monotonic()
        return self._by_task(task)


def _by_task(records: Sequence[TrackRecord]) -> Callable[[str], dict[str, Experience]]:
    return lru_cache(maxsize=64)(partial(experience_by_agent, records))
