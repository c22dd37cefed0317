# Generated from ../api.py by scripts/generate: do not edit.
"""`client.agents`: which agents exist, what they can do, and how busy they are."""

from __future__ import annotations

import builtins
import logging
from collections.abc import Collection
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Self

from coordq.base.durations import Duration
from coordq.base.names import check_name
from coordq.base.number_validation import whole
from coordq.base.wording import pluralize
from coordq.engine import agent_keys, keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine._sync.scan import scan_as_list
from coordq.engine.sync_engine import Engine
from coordq.errors import AgentNotFound, Conflict, Refused, WrongConsensusStore
from coordq.fleet.agents import calls
from coordq.fleet.agents._sync import selection
from coordq.fleet.agents._sync.selection import AGENTS_MAX, update_directory
from coordq.fleet.agents.calls import StandIn, UpdateResult
from coordq.fleet.agents.directory import (
    LIMIT_MAX,
    AgentView,
    Directory,
    agent_not_found,
    check_is_list,
    check_load,
    make_query,
)
from coordq.fleet.agents.model import (
    TTL_S,
    check_agent_name,
    make_profile,
    overrides_text,
    parse_json_object,
)
from coordq.fleet.agents.recommend import Recommendation, recommend
from coordq.fleet.supervisor import cache_invalidation
from coordq.fleet.supervisor.calls import get_leader_reports
from coordq.fleet.supervisor.stored_settings import NO_OVERRIDES, StoredSettings
from coordq.work.claims._sync.claim_next import external_holders
from coordq.work.tasks.calls.agent_totals import read_totals
from coordq.work.worker import agent_stats
from coordq.work.worker.agent_stats import AgentStats

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.coordination.consensus._sync.fleet_store import FleetStore
    from coordq.fleet.agents._sync.track_record_cache import TrackRecordCache

TRIES: Final = 20
"""How many times `update` tries its compare-and-set before it raises Conflict."""

_log = logging.getLogger("coordq")


class AgentsAPI(APIBase):
    """The agent registry. The client keeps a local copy, which each call refreshes.

    Workers register the agents that they host. Agents outside of workers are registered here, and
    are online as long as they send heartbeats.
    """

    def __init__(self, engine: Engine, store: FleetStore | None = None) -> None:
        super().__init__(engine)
        self._store = store
        self.directory = Directory()
        self._breakers = selection.BreakerSnapshot(engine)

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client.engine, client._fleet_store())  # noqa: SLF001 - not for users

    @cached_property
    def _records(self) -> TrackRecordCache:
        from coordq.fleet.agents._sync.track_record_cache import TrackRecordCache

        return TrackRecordCache(self._engine)

    def register(
        self,
        name: str,
        *,
        ttl: Duration = TTL_S,
        load: float | None = None,
        expected_version: int | None = None,
        **profile: Any,
    ) -> AgentView:
        """Registers an agent that no worker hosts, or replaces its profile.

        Like `coordq.Agent`, the call describes the whole agent. A warning is logged if it leaves
        out a field that the agent had. To change single fields, use `update`.

        Args:
            ttl: How many seconds the agent stays online after each `heartbeat`. Defaults to 30.
            load: How busy the agent is, from 0 (idle) to 1.
            expected_version: The version that the agent must have. 0 means it must be new.
            **profile: The fields of coordq.Agent: role, capabilities, tasks, persona, interests,
                zone, max_concurrency, weight and stand_ins.

        Raises:
            InvalidInput: The profile is not valid (`invalid-agent`).
            InvalidOption: An argument is not valid.
            Conflict: The current version is not the expected one.
            Refused: Workers host this agent.
        """
        checked_profile = make_profile(name, ttl=ttl, **profile)
        check_load("load", load)
        _check_version(expected_version)
        update_directory(self._engine, self.directory, afresh=True)
        earlier = self.directory.entry(name)
        with cache_invalidation.AGENTS.changing():
            result = self._engine.run(
                calls.register_agent(
                    name, checked_profile, load=load, expected_version=expected_version
                )
            )
        if result.status != "ok":
            raise _error_for(name, result, expected_version)
        earlier_fields = parse_json_object(earlier.description) if earlier else {}
        if dropped := sorted(earlier_fields.keys() - profile.keys() - {"ttl_ms"}):
            _log.warning(
                "agent %s has lost its %s, because register() replaces the whole profile",
                name,
                ", ".join(dropped),
            )
        return self.get(name)

    def heartbeat(self, name: str, *, load: float | None = None) -> float:
        """Keeps an external agent online, and returns how many seconds the heartbeat is valid.

        Raises:
            AgentNotFound: There is no such agent.
            Refused: Workers host this agent.
        """
        check_agent_name(name)
        check_load("load", load)
        with cache_invalidation.AGENTS.changing():
            kept_ms = self._engine.run(calls.heartbeat_agent(name, load=load))
        if kept_ms == 0:
            raise AgentNotFound(f"There is no agent {name!r}: register it first.", name=name)
        if kept_ms < 0:
            raise Refused(
                f"Agent {name!r} is hosted by workers, which send its heartbeats.", name=name
            )
        return kept_ms / 1000

    def update(
        self,
        name: str,
        *,
        expected_version: int | None = None,
        by: str = "operator",
        **changes: Any,
    ) -> AgentView:
        """Overrides fields of an agent's profile. Overrides survive restarts.

        You can override interests, zone, max_concurrency, weight and stand_ins. Pass None to remove
        an override.

        An override takes precedence over the code, even after deploys. The role, the capabilities,
        the tasks and the persona always come from the code.

        Args:
            expected_version: The version that the agent must have. Without it the change is merged
                with concurrent ones.

        Raises:
            AgentNotFound: There is no such agent.
            InvalidInput: The profile is not valid (`invalid-agent`).
            Conflict: The current version is not the expected one.
        """
        check_agent_name(name)
        check_name("operator", by)
        _check_version(expected_version)
        overrides_text(name, {}, changes)  # Validate the changes before reading anything.

        def edit(settings: StoredSettings) -> StoredSettings:
            version = (self.get(name)).version
            before = settings.overrides.get(name, NO_OVERRIDES)
            text = overrides_text(name, parse_json_object(before), changes)
            if text != before and expected_version not in (None, version):
                raise _error_for(name, UpdateResult("conflict", version), expected_version)
            return settings.with_overrides(name, text, by=by)

        with cache_invalidation.AGENTS.changing():
            is_stored = self._store is not None and self._store.change(edit)
        if is_stored:
            return self.get(name)
        # Without a consensus store, use compare-and-set in Redis and retry on conflicts.
        for _ in range(TRIES):
            update_directory(self._engine, self.directory)
            record = self.directory.entry(name)
            if record is None:
                raise agent_not_found(self.directory, name)
            text = overrides_text(name, parse_json_object(record.overrides), changes)
            expected = record.version if expected_version is None else expected_version
            with cache_invalidation.AGENTS.changing():
                call = calls.override_agent(name, text, version=expected, by=by)
                result = self._engine.run(call)
            if result.status == "ok":
                return self.get(name)
            if result.status == "unknown" or expected_version is not None:
                break
        raise _error_for(name, result, expected_version)

    def unregister(self, name: str, *, forget: bool = False) -> bool:
        """Marks an agent that runs outside workers as offline. Returns whether anything changed.

        Args:
            forget: Also deletes the agent and its statistics. No worker may be hosting it.

        Raises:
            AgentNotFound: There is no such agent.
            Refused: Workers host this agent.
        """
        check_agent_name(name)

        def remove_overrides(settings: StoredSettings) -> StoredSettings:
            return settings.with_overrides(name, NO_OVERRIDES, by="operator")

        call = calls.unregister_agent(name, delete=forget)
        with cache_invalidation.AGENTS.changing():
            try:
                result = self._engine.run(call)
            except WrongConsensusStore:
                if self._store is None:
                    raise
                # The consensus store holds an operator's overrides of this agent's profile. Redis
                # will not delete the agent until they are gone, so remove them and try again.
                self._store.change(remove_overrides)
                result = self._engine.run(call)
                # If Redis does not know the agent, its overrides were all that was left of it. They
                # were just deleted, so report a change instead of raising AgentNotFound.
                if result.status == "unknown":
                    return True
        if result.status != "gone":
            raise _error_for(name, result, None)
        return result.number == 1  # 0 means that the agent was already offline.

    def get(self, name: str) -> AgentView:
        """Returns the current profile, state and statistics of an agent.

        Raises:
            AgentNotFound: There is no such agent.
        """
        check_agent_name(name)
        update_directory(self._engine, self.directory, afresh=True)
        view = self.directory.get(name)
        if view is None:
            raise agent_not_found(self.directory, name)
        return view

    def list(self) -> builtins.list[AgentView]:
        """Returns all known agents, including offline agents, sorted by name."""
        update_directory(self._engine, self.directory, afresh=True)
        return sorted(self.directory.find(make_query(state="all")), key=lambda view: view.name)

    def find(
        self,
        *,
        role: str = "",
        capabilities: Collection[str] = (),
        task: str = "",
        zone: str = "",
        text: str = "",
        max_load: float | None = None,
        state: str = "online",
        limit: int | None = 100,
    ) -> builtins.list[AgentView]:
        """Returns agents that meet all conditions: best match of `text` first, then least busy.

        An agent is `hosted` if a running worker has it, `external` if it was registered with
        `register` and sends heartbeats, and otherwise `offline`.

        Args:
            capabilities: The capabilities that an agent must all have.
            task: The name of a task that the agent must be able to run.
            text: Words to search for in the agent's name, role, capabilities, tasks, interests and
                persona. One matching word is enough.
            max_load: The maximum load, from 0 to 1. Loads can be up to 2 seconds old.
            state: "online" (hosted or external), "hosted", "external", "offline" or "all". Defaults
                to "online".
            limit: The maximum number of agents, or None for no limit. Defaults to 100.

        Raises:
            InvalidOption: An argument is not valid.
            InvalidInput: A name is not valid (`invalid-name`).
        """
        if limit is not None:
            whole("limit", limit, 1, LIMIT_MAX)
        query = make_query(
            role=role,
            capabilities=capabilities,
            task=task,
            zone=zone,
            text=text,
            max_load=max_load,
            state=state,
        )
        update_directory(self._engine, self.directory)
        return self.directory.find(query, limit)

    def recommend(
        self,
        task: str = "",
        *,
        limit: int = 3,
        preferred_capabilities: Collection[str] = (),
        role: str = "",
        capabilities: Collection[str] = (),
        zone: str = "",
        text: str = "",
        max_load: float | None = None,
        similar_to: str = "",
    ) -> builtins.list[Recommendation]:
        """Recommends up to `limit` agents for some work, best first, with a score and reasons.

        An agent must meet all conditions, as in `client.agents.find`. The score, from 0 to 1,
        combines the agent's preferred capabilities, free capacity, success rate and speed. Agents
        whose breaker, `agent:<name>`, is open are left out.

        The success rate is based mainly on runs of `task` and of tasks with similar names. See
        `client.memory.track_records`.

        Preferred capabilities and free capacity each count for 30 %, the success rate for 25 %, and
        the speed, compared with the fastest candidate, for 15 %. The success rate is estimated
        cautiously, so 98 successes in 100 runs count for more than three in three. A half-open
        breaker halves the score. If no agent matches, the list is empty.

        Args:
            similar_to: The task name to base the success rate on instead of `task`. Agents do not
                need a handler for this task.

        Raises:
            InvalidOption: An argument is not valid.
            InvalidInput: A name is not valid (`invalid-name`).
        """
        whole("limit", limit, 1, AGENTS_MAX)
        check_is_list("preferred_capabilities", preferred_capabilities)
        wanted = frozenset(check_name("capability", name) for name in preferred_capabilities)
        query = make_query(
            role=role, capabilities=capabilities, task=task, zone=zone, text=text, max_load=max_load
        )
        task = query.task if similar_to == "" else check_name("task", similar_to)
        update_directory(self._engine, self.directory)
        views = self.directory.find_all(query)
        experience = {}
        if task and views:
            experience = self._records.experience(self.directory, task)
        # Rank the agents using cached breaker states, then refresh the outdated states of the best
        # agents from Redis. Repeat until none is outdated, since a breaker that has opened excludes
        # its agent and lets another move up.
        while True:
            recommendations = recommend(
                views,
                limit,
                preferred=wanted,
                breakers=self._breakers.states,
                experience=experience,
            )
            stale = self._breakers.stale(best.agent.name for best in recommendations)
            if not stale:
                return recommendations
            self._breakers.ask(stale)

    def stats(self) -> tuple[AgentStats, ...]:
        """Returns successes, failures, durations and running tasks of each agent.

        Workers add to these totals with each heartbeat, and the totals outlive the workers. Runs of
        external agents are included. Rates for the last minute are available only while a
        supervisor is the leader.
        """
        infos = self._engine.run(agent_stats.get_worker_infos())
        reports = self._engine.run(get_leader_reports("rates"))
        key = agent_keys.agent_totals(keys.root(self._namespace, 0))
        stored = scan_as_list(self._engine, 0, "HSCAN", key)
        holders = external_holders(self._engine)
        return agent_stats.summarize(infos, reports.get("rates"), read_totals(stored), holders)

    def set_stand_in(self, name: str, stand_in: str | None, *, by: str = "operator") -> None:
        """Lets `stand_in` act for an agent until the agent is back. None removes the stand-in.

        A stand-in can be a worker's agent, a subscription to its own mailbox, or an MCP client. It
        also gets the messages that were already waiting in the absent agent's mailbox. In a
        topology, it has the absent agent's links in addition to its own.

        Raises:
            AgentNotFound: There is no such agent.
            Refused: The two agents would stand in for each other.
        """
        check_agent_name(name)
        check_name("operator", by)
        if stand_in is not None and check_agent_name(stand_in) == name:
            raise Refused(f"Agent {name!r} cannot stand in for itself.", name=name)
        with cache_invalidation.AGENTS.changing(), cache_invalidation.TOPOLOGY.changing():
            status = self._engine.run(calls.set_stand_in(name, stand_in or "", set_by=by))
        if status in ("unknown", "nobody"):
            missing = name if status == "unknown" else stand_in
            raise AgentNotFound(f"There is no agent {missing!r}.", name=missing)
        if status == "circle":
            raise Refused(
                f"Agent {stand_in!r} cannot stand in for {name!r}, which stands in for it, perhaps "
                "through others: remove that stand-in first.",
                name=name,
            )

    def stand_ins(self) -> dict[str, StandIn]:
        """Returns the active stand-ins, keyed by the name of the absent agent."""
        update_directory(self._engine, self.directory)
        return self.directory.stand_ins()


def _error_for(name: str, result: UpdateResult, expected_version: int | None) -> Exception:
    """Returns the error to raise when a registry script has rejected a change."""
    match result.status:
        case "conflict":
            wanted_version = "" if expected_version is None else f", not {expected_version}"
            return Conflict(
                f"Agent {name!r} has version {result.number}{wanted_version}: read it and retry.",
                name=name,
                version=result.number,
            )
        case "hosted":
            workers = pluralize(result.number, "worker")
            return Refused(f"Agent {name!r} is hosted and managed by {workers}.", name=name)
        case "full":
            return Refused(
                f"Agent {name!r} cannot be added: the registry is full (10,000). Unregister agents "
                "with forget=True.",
                name=name,
            )
    return AgentNotFound(f"There is no agent {name!r}.", name=name)


def _check_version(expected_version: object) -> None:
    if expected_version is not None:
        whole("expected_version", expected_version, most=2**53 - 1)
