"""Script calls for the agent registry, which is stored on shard 0.

Changes that must be atomic are made by the scripts in lua/agents. `directory.py` combines the
registry with the data from worker heartbeats.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import check_shape, none_if_damaged, read_each, read_ms
from coordq.engine.call import (
    Argument,
    Call,
    NamedArguments,
    as_dict,
    named_call,
    paged,
    read_into,
    sum_of_pages,
)
from coordq.engine.codes import AGENT_KIND
from coordq.fleet.agents.model import AgentProfile
from coordq.work.tasks.calls.agent_totals import AgentTotals, read_totals

STAND_IN_AFTER_S: Final = 10.0
"""How long an agent must be offline before a stand-in takes over.

The delay gives the agent time to restart.
"""


class UpdateResult(NamedTuple):
    """The reply of a script that changes the agent registry."""

    status: str
    """The script's status: ok, gone, conflict, hosted, unknown or full."""
    number: int
    """A number whose meaning depends on `status`. Normally it is the agent's version.

    - For "hosted", it is the number of workers that host the agent.
    - For "gone" (unregistered), it is 1 if the call changed anything, and 0 if not.
    """


@dataclass(frozen=True, slots=True)
class AgentRecord:
    """One entry of the `agents` hash. See lua/agents/lib/agents.lua for the format."""

    version: int
    revision: int
    created_ms: int
    changed_ms: int
    hosted: bool
    description: str
    overrides: str


class ExternalAgent(NamedTuple):
    """The heartbeat expiry and reported load of an agent that runs outside workers."""

    until_ms: int
    load: float | None


@dataclass(frozen=True, slots=True)
class StandIn(JSONFields):
    """The assignment of a substitute agent (`by`) to act for an absent agent."""

    by: str
    who: str
    """The operator who assigned the stand-in, or `policy` if the assignment was automatic."""
    since_ms: int


@dataclass(frozen=True, slots=True)
class RegistryDelta:
    """The changes of the registry since a revision."""

    now_ms: int
    revision: int
    complete: bool
    """True if `records` contains all agents, and False if it contains only the changed agents."""
    records: Mapping[str, AgentRecord | None]
    """The records by agent name. None marks a deleted agent."""
    stand_ins: Mapping[str, StandIn]
    external: Mapping[str, ExternalAgent] | None
    """The external agents by name, or None if they have not changed."""
    offline_since: Mapping[str, int] | None
    infos: tuple[str, ...] | None
    """The JSON status that each worker sends with its heartbeat, or None if not requested."""
    totals: Mapping[str, AgentTotals] | None = None
    """The run totals of each agent, or None if the workers' statuses were not requested."""


def set_hosted_agents(worker: str, agents: Mapping[str, AgentProfile]) -> Call[int]:
    """Registers a worker's agents. Returns the number changed, or -1 if the registry is full."""
    args = [text for name, profile in agents.items() for text in (name, profile.text())]
    return paged("agents/set_hosted", 0, (worker, *args), sum_of_pages)


def clear_hosted_agents(worker: str) -> Call[list[str]]:
    """Unregisters a worker's agents. Returns the names of the agents that have no worker left."""
    return paged("agents/clear_hosted", 0, (worker,), lambda reply: list(reply[1]))


def register_agent(
    name: str,
    profile: AgentProfile,
    *,
    load: float | None = None,
    expected_version: int | None = None,
) -> Call[UpdateResult]:
    """Registers or updates an agent that runs outside workers. The call is idempotent.

    Args:
        expected_version: The version that the agent must have: 0 for a new agent, None for any.
    """
    expected: Argument = "" if expected_version is None else expected_version
    args: NamedArguments = {
        "name": name,
        "profile": profile.text(),
        "ttl_ms": profile.ttl_ms,
        "load": _load_text(load),
        "expected": expected,
    }
    return named_call("agents/register", 0, args, read_into(UpdateResult))


def heartbeat_agent(name: str, *, load: float | None = None) -> Call[int]:
    """Renews the registration of an agent that runs outside workers.

    Returns the agent's TTL in ms, 0 if there is no such agent, or -1 if workers host the agent.
    """
    return Call("agents/heartbeat", 0, (name, _load_text(load)), int)


def reserve_name(name: str, owner: str, ttl_s: float, *, replaces: str = "") -> Call[str]:
    """Reserves an agent name for the client `owner`, and returns the previous owner.

    `ttl_s=0` releases the name. If another client has reserved the name, nothing changes, unless
    that client is given as `replaces`.
    """
    args = (name, owner, replaces, round(ttl_s * 1000))
    return Call("agents/reserve_name", 0, args, str)


def override_agent(name: str, overrides: str, *, version: int, by: str) -> Call[UpdateResult]:
    """Replaces the profile fields that an operator has overridden for an agent.

    Args:
        overrides: The JSON string built by `model.overrides_text`.
    """
    return Call("agents/override", 0, (name, version, overrides, by), read_into(UpdateResult))


def unregister_agent(name: str, *, delete: bool = False) -> Call[UpdateResult]:
    """Marks an external agent as offline. With `delete`, deletes the agent instead."""
    return Call("agents/unregister", 0, (name, int(delete)), read_into(UpdateResult))


def set_stand_in(name: str, by: str, *, set_by: str) -> Call[str]:
    """Makes agent `by` the stand-in for agent `name`. An empty `by` removes the stand-in.

    Returns "ok", "unknown" (`name` does not exist), "nobody" (`by` does not exist) or "circle" (the
    stand-ins would form a cycle).
    """
    return Call("agents/set_stand_in", 0, (name, by, set_by), str)


def expire_agents(epoch: int, *, after_s: float = STAND_IN_AFTER_S) -> Call[tuple[int, int]]:
    """Marks agents without workers as offline, and activates stand-ins.

    Returns (agents marked as offline, stand-ins activated).
    """

    def read(reply: Any) -> tuple[int, int]:
        _, offline_by_page, replaced_by_page = reply
        return sum(offline_by_page), sum(replaced_by_page)

    return paged("agents/expire", 0, (epoch, round(after_s * 1000)), read)


def get_agents(since: int = 0, *, live: bool = True) -> Call[RegistryDelta]:
    """Reads the registry changes since a revision. Revision 0 reads the whole registry.

    Args:
        live: Whether to also read the status from each worker's last heartbeat.
    """
    return paged("agents/get", 0, (since, int(live)), _read_delta)


def read_stand_ins(flat: Sequence[Any]) -> dict[str, StandIn]:
    """Parses the `stand-ins` hash into a mapping from each absent agent to its stand-in."""
    return _parse_values(flat, _stand_in)


def resolve_stand_ins(stand_ins: Mapping[str, StandIn]) -> dict[str, str]:
    """Maps each absent agent to the agent that acts for it, following chains of stand-ins."""
    acting: dict[str, str] = {}
    for name, direct in stand_ins.items():
        stand_in = direct.by
        visited = {name}
        while stand_in in stand_ins and stand_in not in visited:
            visited.add(stand_in)
            stand_in = stand_ins[stand_in].by
        acting[name] = stand_in
    return acting


# -- Parsing replies from the agent registry -------------------------------------------------------


def _load_text(load: float | None) -> str:
    return "" if load is None else f"{load:.3f}"


def _read_delta(reply: Any) -> RegistryDelta:
    _, now_ms, revision, is_complete, records, stand_ins, external, offline_since, infos, totals = (
        reply
    )
    return RegistryDelta(
        now_ms,
        int(revision),
        is_complete == 1,
        {name: _read_record(text) for name, text in as_dict(records).items()},
        read_stand_ins(stand_ins),
        None if external is None else _parse_values(external, _read_external),
        None if offline_since is None else _parse_values(offline_since, read_ms),
        None if infos is None else tuple(as_dict(infos).values()),
        None if totals is None else read_totals(totals),
    )


def _parse_values[T](flat: Sequence[str], parse: Callable[[str], T]) -> dict[str, T]:
    """Parses the values of a hash, and leaves out the damaged ones."""
    rows = as_dict(flat).items()
    return dict(read_each("registry entry", lambda name, text: (name, parse(text)), rows))


@none_if_damaged
def _read_record(text: str) -> AgentRecord:
    """Parses an entry of the `agents` hash. Returns None if it is missing or malformed."""
    head, base, overrides = text.split("\n")
    version, revision, created, changed, kind = head.split(" ")
    times = read_ms(created), read_ms(changed)
    is_hosted = kind == AGENT_KIND.HOSTED
    return AgentRecord(int(version), int(revision), *times, is_hosted, base, overrides)


def _read_external(text: str) -> ExternalAgent:
    until, _, load = text.split(" ")
    return ExternalAgent(read_ms(until), check_shape(float(load), float) if load else None)


def _stand_in(text: str) -> StandIn:
    by, who, since = text.split(" ")
    return StandIn(by, who, read_ms(since))
