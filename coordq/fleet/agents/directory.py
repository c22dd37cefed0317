"""A client's copy of the agent registry, and the queries that search it.

Queries run in memory, and this module does no I/O. `selection.update_directory` keeps the copy
current. It fetches the registry's changes, and rereads the worker infos once they are older than a
heartbeat interval. A *worker info* is the JSON status that a worker sends with each heartbeat.

The copy combines three sources:

- *Registered* agents have a profile in the registry.
- *Live* agents appear in worker infos.
- *External* agents run outside workers and send their own heartbeats.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from heapq import nsmallest
from typing import Any, Final, NamedTuple

from coordq.base.json_fields import JSONFields
from coordq.base.names import check_choice, check_is_text, check_name
from coordq.base.number_validation import is_number
from coordq.base.process_local import ProcessLock
from coordq.base.wording import join_names
from coordq.errors import AgentNotFound, InvalidOption, UnrecognizedData
from coordq.fleet.agents.calls import AgentRecord, ExternalAgent, RegistryDelta, StandIn
from coordq.fleet.agents.model import AgentProfile, Persona, read_profile
from coordq.work.tasks.calls.agent_totals import NO_RUNS, AgentTotals, most_runs
from coordq.work.tasks.queues.worker_info import AgentCounts, AgentInfo, read_worker_info
from coordq.work.worker import agent_stats

MAX_AGE_S: Final = 2.0
"""How long worker statuses are cached. Workers update them only once per heartbeat."""
HOSTED = "hosted"
EXTERNAL = "external"
OFFLINE = "offline"
STATES: Final = (HOSTED, EXTERNAL, OFFLINE)
ALL_STATES: Final = frozenset(STATES)
ONLINE: Final = frozenset((HOSTED, EXTERNAL))

_WORD: Final = re.compile(r"\w+")

LIMIT_MAX: Final = 10_000


@dataclass(frozen=True, slots=True)
class AgentView(JSONFields):
    """An agent with its description, location and statistics."""

    JSON_PROPERTIES = ("success_percent", "mean_ms")

    name: str
    state: str
    """One of hosted (runs in workers), external (runs elsewhere) or offline (not running)."""
    role: str
    capabilities: frozenset[str]
    tasks: frozenset[str]
    persona: Persona
    interests: str
    zones: tuple[str, ...]
    """The agent's own zone, or otherwise the zones of its workers."""
    max_concurrency: int
    weight: float
    stand_ins: tuple[str, ...]
    """The agents that may replace this agent while it is offline."""
    stand_in: StandIn | None
    """The stand-in that currently replaces this agent, if any."""
    workers: tuple[str, ...]
    """The workers that host this agent and accept tasks."""
    running: int
    """The number of tasks that the agent is running."""
    slots: int
    """The total slots of the agent's workers, which are shared with their other agents."""
    load: float
    """How busy the agent is, from 0 (idle) to 1 (full).

    This is the used fraction of its workers' slots or of its own `max_concurrency`, whichever is
    higher.
    """
    succeeded: int
    failed: int
    worked_ms: int
    """The total duration of the agent's runs. Like the run counts, it survives worker restarts."""
    version: int
    """Increases with each change to the profile. 0 means that the agent is not registered."""
    created_ms: int
    changed_ms: int
    offline_since_ms: int
    """When the agent went offline, in milliseconds since 1970, or 0 if it is online."""

    @property
    def mean_ms(self) -> float | None:
        """The mean duration of the agent's runs, or None if it has had no runs."""
        return agent_stats.mean_ms(self.worked_ms, self.succeeded + self.failed)

    @property
    def success_percent(self) -> float | None:
        """The success rate in percent; None before the first run."""
        return agent_stats.success_percent(self.succeeded, self.failed)

    def to_json(self) -> dict[str, Any]:
        """Returns the fields, with the load rounded."""
        return JSONFields.to_json(self) | {"load": round(self.load, 3)}


@dataclass(frozen=True, slots=True)
class AgentQuery:
    """Search criteria for agents. An agent must meet all of them."""

    role: str = ""
    capabilities: frozenset[str] = frozenset()
    """The capabilities that an agent must all have."""
    task: str = ""
    """The name of a task that the agent must be able to run."""
    zone: str = ""
    text: str = ""
    """Search words. Agents whose name and profile contain more of the words rank first."""
    max_load: float | None = None
    """The maximum load of a matching agent, from 0 to 1."""
    states: frozenset[str] = ONLINE


@dataclass(frozen=True, slots=True)
class _RegisteredAgent:
    record: AgentRecord
    profile: AgentProfile
    words: frozenset[str]


class _Row(NamedTuple):
    """The attributes of an agent that a query is matched against."""

    name: str
    profile: AgentProfile
    words: frozenset[str]
    state: str
    load: float
    zones: Collection[str]


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """An immutable copy of the registry. Each update creates a new snapshot."""

    revision: int = 0
    now_ms: int = 0
    registered: Mapping[str, _RegisteredAgent] = field(default_factory=dict)
    external: Mapping[str, ExternalAgent] = field(default_factory=dict)
    offline_since: Mapping[str, int] = field(default_factory=dict)
    stand_ins: Mapping[str, StandIn] = field(default_factory=dict)
    live: Mapping[str, AgentHosting] = field(default_factory=dict)
    totals: Mapping[str, AgentTotals] = field(default_factory=dict)
    row_cache: dict[str, _Row] = field(default_factory=dict)
    """The values that queries compare, such as state and load, by agent name.

    Computing them takes milliseconds, so it is deferred until a query needs them.
    """
    view_cache: dict[str, AgentView] = field(default_factory=dict)
    """The agent views that have been built so far, by name."""

    def rows(self) -> Iterable[_Row]:
        """Returns the searchable values of all agents."""
        if not self.row_cache:
            self.row_cache.update(
                (name, self.row(name)) for name in {**self.registered, **self.live}
            )
        return self.row_cache.values()

    def row(self, name: str) -> _Row:
        """Computes one agent's searchable values, including its state and load."""
        registered = self.registered.get(name)
        live = self.live.get(name)
        if registered is None:
            assert live is not None, "only names from `registered` and `live` are requested"
            profile = unregistered_profile(live.agent)
            words = _all_words(name, profile)
        else:
            profile = registered.profile
            words = registered.words
        zones: Collection[str] = ()
        if profile.zone:
            zones = (profile.zone,)
        elif live is not None:
            zones = live.zones

        if live is not None and live.workers:
            agent_load = (
                live.counts.running / profile.max_concurrency if profile.max_concurrency else 0.0
            )
            workers_load = live.busy / live.slots if live.slots else 0.0
            load = min(1.0, max(workers_load, agent_load))
            return _Row(name, profile, words, HOSTED, load, zones)
        external = self.external.get(name)
        if external is not None and external.until_ms > self.now_ms:
            load = min(1.0, max(0.0, external.load or 0.0))
            return _Row(name, profile, words, EXTERNAL, load, zones)
        return _Row(name, profile, words, OFFLINE, 0.0, zones)

    def view(self, name: str) -> AgentView:
        """Returns the cached view of an agent, building it on first use."""
        view = self.view_cache.get(name)
        if view is None:
            view = self.view_cache[name] = _view(self, self.row_cache.get(name) or self.row(name))
        return view

    def is_unchanged_by(self, delta: RegistryDelta) -> bool:
        """Returns whether `delta` changes nothing, and no external agent has expired."""
        is_empty = delta.infos is None and delta.external is None and delta.offline_since is None
        if not is_empty or delta.revision != self.revision:
            return False
        return not any(
            self.now_ms < agent.until_ms <= delta.now_ms for agent in self.external.values()
        )


class Directory:
    """A local copy of the agent registry.

    It is thread-safe, and each query sees a consistent snapshot.
    """

    def __init__(self) -> None:
        self._snapshot = _Snapshot()
        self._lock = ProcessLock()
        self.read_s = float("-inf")
        """The monotonic time at which the last read of the worker heartbeats began."""

    @property
    def revision(self) -> int:
        """The revision number of the latest registry change in this copy."""
        return self._snapshot.revision

    def is_stale(self, now_s: float) -> bool:
        """Returns whether the cached worker statuses have expired at monotonic time `now_s`."""
        return now_s - self.read_s >= MAX_AGE_S

    def apply(self, delta: RegistryDelta, now_s: float) -> None:
        """Applies registry changes, unless this copy already has a newer revision."""
        live = None if delta.infos is None else read_hosting(delta.infos)
        with self._lock:
            snapshot = self._snapshot
            late = delta.revision < snapshot.revision and not delta.complete
            if late or snapshot.is_unchanged_by(delta):
                return
            registered = _merged(snapshot.registered, delta)
            self._snapshot = _Snapshot(
                delta.revision,
                delta.now_ms,
                registered,
                snapshot.external if delta.external is None else delta.external,
                snapshot.offline_since if delta.offline_since is None else delta.offline_since,
                delta.stand_ins,
                snapshot.live if live is None else live,
                snapshot.totals if delta.totals is None else delta.totals,
            )
            if live is not None:
                self.read_s = now_s

    def get(self, name: str) -> AgentView | None:
        """Returns one agent; None when it is unknown."""
        snapshot = self._snapshot
        if name not in snapshot.registered and name not in snapshot.live:
            return None
        return snapshot.view(name)

    def entry(self, name: str) -> AgentRecord | None:
        """Returns the registry entry of an agent; None when it has none."""
        entry = self._snapshot.registered.get(name)
        return None if entry is None else entry.record

    def stand_ins(self) -> dict[str, StandIn]:
        """Returns the stand-ins by agent."""
        return dict(self._snapshot.stand_ins)

    def names(self) -> list[str]:
        """Returns the names of all agents, sorted."""
        return sorted({*self._snapshot.registered, *self._snapshot.live})

    def find(self, query: AgentQuery, limit: int | None = None) -> list[AgentView]:
        """Returns the agents that match the query, best first.

        Agents that match more words of `query.text` come first. Ties go to online agents, and then
        to the least busy.
        """
        snapshot = self._snapshot
        words = _words(query.text)
        ranked = [
            (-len(words & row.words), row.state == OFFLINE, row.load, row.name)
            for row in snapshot.rows()
            if _matches(row, query, words)
        ]
        first = sorted(ranked) if limit is None else nsmallest(limit, ranked)
        return [snapshot.view(name) for *_, name in first]

    def find_all(self, query: AgentQuery) -> list[AgentView]:
        """Returns all matching agents, unsorted."""
        snapshot = self._snapshot
        words = _words(query.text)
        return [snapshot.view(row.name) for row in snapshot.rows() if _matches(row, query, words)]


def _matches(row: _Row, query: AgentQuery, words: frozenset[str]) -> bool:
    return (
        row.state in query.states
        and (not query.role or row.profile.role == query.role)
        and query.capabilities <= row.profile.capabilities
        and (not query.task or query.task in row.profile.tasks)
        and (not query.zone or query.zone in row.zones)
        and (query.max_load is None or row.load <= query.max_load)
        and (not words or not words.isdisjoint(row.words))
    )


def _view(snapshot: _Snapshot, row: _Row) -> AgentView:
    name = row.name
    profile = row.profile
    live = snapshot.live.get(row.name) or AgentHosting(AgentInfo(name))
    entry = snapshot.registered.get(name)
    live_totals = AgentTotals(live.counts.succeeded, live.counts.failed, live.counts.worked_ms)
    totals = most_runs(snapshot.totals.get(name, NO_RUNS), live_totals)
    return AgentView(
        name=name,
        state=row.state,
        role=profile.role,
        capabilities=profile.capabilities,
        tasks=profile.tasks,
        persona=profile.persona,
        interests=profile.interests,
        zones=tuple(sorted(row.zones)),
        max_concurrency=profile.max_concurrency,
        weight=profile.weight,
        stand_ins=profile.stand_ins,
        stand_in=snapshot.stand_ins.get(name),
        workers=tuple(sorted(live.workers)),
        running=live.counts.running,
        slots=live.slots,
        load=row.load,
        succeeded=totals.succeeded,
        failed=totals.failed,
        worked_ms=totals.worked_ms,
        version=entry.record.version if entry is not None else 0,
        created_ms=entry.record.created_ms if entry is not None else 0,
        changed_ms=entry.record.changed_ms if entry is not None else 0,
        offline_since_ms=snapshot.offline_since.get(name, 0) if row.state == OFFLINE else 0,
    )


# -- Applying changes to the agent directory -------------------------------------------------------


def _merged(
    before: Mapping[str, _RegisteredAgent], delta: RegistryDelta
) -> Mapping[str, _RegisteredAgent]:
    """Returns the registered agents after the changes of `delta`."""
    if not delta.complete and not delta.records:
        return before
    registered = {} if delta.complete else dict(before)
    for name, record in delta.records.items():
        entry = None if record is None else _parse_agent(name, record, before.get(name))
        if entry is None:
            registered.pop(name, None)
        else:
            registered[name] = entry
    return registered


def _parse_agent(
    name: str, record: AgentRecord, before: _RegisteredAgent | None
) -> _RegisteredAgent | None:
    """Parses a registry entry, reusing the profile of `before` if the JSON is unchanged.

    Returns None for an entry that coordq did not write, so that the other agents stay readable.
    """
    texts = None if before is None else (before.record.description, before.record.overrides)
    if before is not None and texts == (record.description, record.overrides):
        return replace(before, record=record)
    try:
        profile = read_profile(name, record.description, record.overrides)
    except UnrecognizedData:
        return None
    return _RegisteredAgent(record, profile, _all_words(name, profile))


def _words(text: str) -> frozenset[str]:
    return frozenset(_WORD.findall(text.lower().replace("_", " ")))


def _all_words(name: str, profile: AgentProfile) -> frozenset[str]:
    """Returns the words by which a text query finds an agent."""
    persona = json.dumps(dict(profile.persona), ensure_ascii=False)
    parts = (name, profile.role, *profile.capabilities, *profile.tasks, profile.interests, persona)
    return _words(" ".join(parts))


@dataclass(slots=True)
class AgentHosting:
    """The workers that host an agent, with their combined slots and run counts."""

    agent: AgentInfo
    workers: list[str] = field(default_factory=list)
    zones: set[str] = field(default_factory=set)
    slots: int = 0
    busy: int = 0
    counts: AgentCounts = field(default_factory=AgentCounts)


def read_hosting(infos: Iterable[str]) -> dict[str, AgentHosting]:
    """Groups the workers' heartbeat data by agent, skipping malformed entries."""
    live: dict[str, AgentHosting] = {}
    for info in map(read_worker_info, infos):
        agents = {agent.name: agent for agent in info.agents}
        for name, agent in agents.items():
            hosting = live.get(name)
            if hosting is None:
                hosting = live[name] = AgentHosting(agent)
            if name in info.by_agent:
                hosting.counts += info.by_agent[name]
            if info.state != "draining":
                hosting.workers.append(info.worker)
                hosting.slots += info.slots
                hosting.busy += info.running
                if zone := info.zone or info.host:
                    hosting.zones.add(zone)
    return live


def unregistered_profile(agent: AgentInfo) -> AgentProfile:
    """Builds a profile from worker heartbeat data, for an agent that is not registered yet."""
    return AgentProfile(
        role=agent.role, capabilities=frozenset(agent.capabilities), tasks=frozenset(agent.tasks)
    )


def agent_not_found(directory: Directory, name: str) -> AgentNotFound:
    """Builds the error for an unknown agent name."""
    names = join_names(directory.names()) or "none yet"
    return AgentNotFound(f"There is no agent {name!r}; there are: {names}.", name=name)


def check_is_list(option: str, names: object) -> None:
    """Raises InvalidOption unless `names` is a collection other than a string."""
    if isinstance(names, str) or not isinstance(names, Collection):
        raise InvalidOption(f"{option}={names!r} is not a list of names.", option=option)


def make_query(
    *,
    role: str = "",
    capabilities: Collection[str] = (),
    task: str = "",
    zone: str = "",
    text: str = "",
    max_load: float | None = None,
    state: str = "online",
) -> AgentQuery:
    """Validates the conditions and builds a query. Raises InvalidOption or InvalidInput."""
    for kind, name in (("role", role), ("task", task), ("zone", zone)):
        if name:
            check_name(kind, name)
    check_is_list("capabilities", capabilities)
    check_is_text("text", text)
    check_load("max_load", max_load)
    check_choice("state", state, ("online", "all", *STATES))
    states = {"online": ONLINE, "all": ALL_STATES}.get(state, frozenset((state,)))
    names = frozenset(check_name("capability", capability) for capability in capabilities)
    return AgentQuery(role, names, task, zone, text, max_load, states)


def check_load(option: str, load: object) -> None:
    """Raises InvalidOption unless `load` is None or a number from 0 to 1."""
    if load is not None and not is_number(load, 0, 1):
        raise InvalidOption(
            f"{option}={load!r}: give a number from 0 (idle) to 1 (full).", option=option
        )
