"""Topologies: which agents may send to each other, and who reports to whom."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from itertools import combinations, pairwise
from typing import Any, Final

from coordq.base.json_fields import plain, read_json
from coordq.base.names import check_name
from coordq.base.untrusted_data import none_if_damaged
from coordq.base.wording import did_you_mean
from coordq.errors import InvalidInput
from coordq.fleet.topology.adaptive_rules import AdaptiveRules

KINDS: Final = ("mesh", "star", "ring", "tree", "groups", "graph")
MEMBERS_MAX: Final = 5000
LINKS_MAX: Final = 20_000
"""The maximum number of links in a graph topology."""

Pair = tuple[str, str]


@dataclass(frozen=True, slots=True)
class Topology:
    """The arrangement of agents. `validate.check_topology` finds contradictions."""

    kind: str
    """The shape of the topology, which determines the links between members.

    - mesh: every member is linked to every other member.
    - star: every member is linked to `hub`.
    - ring: each member is linked to its two neighbours.
    - tree: each member is linked to its manager.
    - groups: members of the same group are linked, and so are the group leaders.
    - graph: the links are listed in `links`.
    """
    members: tuple[str, ...]
    """The names of the member agents. For a ring, the order defines the neighbours."""
    hub: str = ""
    """For a star, the central agent to which all other members report."""
    reports: tuple[Pair, ...] = ()
    """For a tree or graph, the (agent, manager) pairs."""
    groups: tuple[tuple[str, ...], ...] = ()
    """For groups, the members of each group. The first is the leader, to which the rest report."""
    links: tuple[Pair, ...] = ()
    """For a graph, the pairs of agents that may send to each other."""
    one_way: bool = False
    """For a graph, whether a link allows messages only from its first agent to its second."""
    acyclic: bool = False
    """For a graph, whether cycles are forbidden."""
    non_members: str = "refuse"
    """Whether to "refuse" or "allow" messages to and from agents that are not members."""
    in_flight: str = "deliver"
    """What happens to messages in transit that a new topology forbids: "deliver" or "return"."""
    adapt: AdaptiveRules | None = None
    """The rules by which the leader adapts the topology to the fleet, or None to keep it fixed."""

    def to_json(self) -> dict[str, Any]:
        """Returns the fields that differ from their defaults. `read_topology` parses the result."""
        return {
            field.name: plain(value)
            for field in fields(self)
            if (value := getattr(self, field.name)) != field.default
        }

    def describe(self) -> str:
        """Returns a description: `star of 5, around planner`."""
        more = {
            "star": f", around {self.hub}",
            "groups": f" in {len(self.groups)} groups",
            "graph": f", {len(self.links)} links",
        }
        adaptive = ", adaptive" if self.adapt is not None else ""
        kind = "mesh" if self.kind == "groups" else self.kind
        return f"{kind} of {len(self.members)}{more.get(self.kind, '')}{adaptive}"


def all_links(topology: Topology) -> Iterator[Pair]:
    """Yields each link of a topology once: (a, b), but not also (b, a).

    For the kind "graph", the links are yielded exactly as they were given.
    """
    match topology.kind:
        case "mesh":
            yield from combinations(topology.members, 2)
        case "star":
            yield from ((hub, agent) for agent, hub in reporting_lines(topology))
        case "ring":
            yield from pairwise((*topology.members, *topology.members[:1]))
        case "tree":
            yield from topology.reports
        case "groups":
            for group in topology.groups:
                yield from combinations(group, 2)
            yield from combinations([group[0] for group in topology.groups if group], 2)
        case _:
            yield from topology.links


def reporting_lines(topology: Topology) -> Iterator[Pair]:
    """Yields the topology's (agent, manager) pairs."""
    match topology.kind:
        case "star":
            yield from (
                (agent, topology.hub) for agent in topology.members if agent != topology.hub
            )
        case "groups":
            yield from ((agent, group[0]) for group in topology.groups for agent in group[1:])
        case _:
            yield from topology.reports


def named_agents(topology: Topology) -> list[str]:
    """Returns all agents named in the topology's `groups`, `reports` and `links`.

    Managers come before the agents that report to them.
    """
    names = [agent for group in topology.groups for agent in group]
    names += [agent for report, manager in topology.reports for agent in (manager, report)]
    names += [agent for link in topology.links for agent in link]
    return list(dict.fromkeys(([topology.hub] if topology.hub else []) + names))


def encode_topology(topology: Topology) -> str:
    """Serializes a topology as compact JSON for storage in Redis."""
    return json.dumps(topology.to_json(), separators=(",", ":"))


# -- Parsing topology definitions ------------------------------------------------------------------


def read_topology(facts: object) -> Topology:
    """Builds a topology from plain JSON. Raises InvalidInput (invalid-topology, invalid-name)."""
    if not isinstance(facts, Mapping):
        raise invalid_topology("form", f"A topology is a JSON object, not {type(facts).__name__}.")
    known = [field.name for field in fields(Topology)]
    for name in facts:
        if name not in known:
            raise invalid_topology(
                "form",
                f"A topology has no {name!r}; it has: {', '.join(known)}"
                f"{did_you_mean(name, known)}",
            )
    kind = facts.get("kind")
    if kind not in KINDS:
        raise invalid_topology("kind", f"kind={kind!r}: use one of {', '.join(KINDS)}.")
    hub = facts.get("hub")
    return Topology(
        kind=facts["kind"],
        members=_names("members", facts.get("members", ())),
        hub="" if hub in ("", None) else check_name("agent", hub),
        reports=_pairs("reports", facts.get("reports", ())),
        groups=_groups(facts.get("groups", ())),
        links=_pairs("links", facts.get("links", ())),
        one_way=_flag("one_way", facts.get("one_way", False)),
        acyclic=_flag("acyclic", facts.get("acyclic", False)),
        non_members=_choice("non_members", facts.get("non_members", "refuse"), ("refuse", "allow")),
        in_flight=_choice("in_flight", facts.get("in_flight", "deliver"), ("deliver", "return")),
        adapt=_adapt(facts.get("adapt")),
    )


@none_if_damaged
def load_topology(text: bytes | str) -> Topology:
    """Parses a stored topology. Returns None if it is malformed."""
    return read_topology(read_json(text))


def invalid_topology(rule: str, message: str, *agents: str) -> InvalidInput:
    """Returns the error for a topology that breaks a rule."""
    return InvalidInput(message, code="invalid-topology", rule=rule, agents=list(agents))


def _names(field: str, value: object) -> tuple[str, ...]:
    if not isinstance(value, list | tuple | set | frozenset):
        raise invalid_topology("form", f"{field}={value!r}: give a list of names of agents.")
    if len(value) > MEMBERS_MAX:
        raise invalid_topology(
            "size", f"{field}: {len(value):,} agents are too many; up to {MEMBERS_MAX:,}."
        )
    names = sorted(value) if isinstance(value, set | frozenset) else value
    return tuple(check_name("agent", agent) for agent in names)


def _pairs(field: str, value: object) -> tuple[Pair, ...]:
    if isinstance(value, Mapping):
        value = list(value.items())
    if not isinstance(value, list | tuple):
        raise invalid_topology(
            "form", f"{field}={value!r}: give pairs of names, such as [('a', 'b')]."
        )
    if len(value) > LINKS_MAX:
        raise invalid_topology(
            "size", f"{field}: {len(value):,} pairs are too many; up to {LINKS_MAX:,}."
        )
    return tuple(_pair(field, pair) for pair in value)


def _pair(field: str, value: object) -> Pair:
    if not isinstance(value, list | tuple) or len(value) != 2:  # noqa: PLR2004 - a pair
        raise invalid_topology("form", f"{field}: {value!r} is not a pair of names.")
    return check_name("agent", value[0]), check_name("agent", value[1])


def _groups(value: object) -> tuple[tuple[str, ...], ...]:
    if not isinstance(value, list | tuple):
        raise invalid_topology(
            "form", f"groups={value!r}: give lists of names, one for each group."
        )
    return tuple(_names("groups", group) for group in value)


def _flag(field: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise invalid_topology("form", f"{field}={value!r}: use True or False.")
    return value


def _choice(field: str, value: object, known: tuple[str, ...]) -> str:
    if value not in known:
        raise invalid_topology("form", f"{field}={value!r}: use one of {', '.join(known)}.")
    return str(value)


def _adapt(value: object) -> AdaptiveRules | None:
    if value is None or isinstance(value, AdaptiveRules):
        return value
    if not isinstance(value, Mapping):
        raise invalid_topology("form", f"adapt={value!r}: give settings by name, or None.")
    known = [field.name for field in fields(AdaptiveRules)]
    for name in value:
        if name not in known:
            raise invalid_topology("form", f"adapt has no {name!r}; it has: {', '.join(known)}.")
    return AdaptiveRules(**value)
