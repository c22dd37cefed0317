"""Topologies: which agents may send to each other, and who reports to whom."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from itertools import combinations, pairwise
from typing import Any, Final

from coordq.base.json_fields import plain, read_json
from coordq.base.names import check_name
from coordq.base.untrusted_data import READ_ERRORS
from coordq.base.wording import did_you_mean
from coordq.errors import InvalidInput
from coordq.fleet.topology.adaptive_rules import AdaptiveRules

KINDS: Final = ("mesh", "star", "ring", "tree", "groups", "graph")
MEMBERS_MAX: Final = 5000
LINKS_MAX: Final = 20_000
"""Links of a graph."""

Pair = tuple[str, str]


@dataclass(frozen=True, slots=True)
class Topology:
    """The arrangement of agents. `validate.check_topology` finds contradictions."""

    kind: str
    """mesh: all with all. star: all with one. ring: each with the next one. tree: each with the one
    it reports to. groups: all within a group, and the leaders of the groups. graph: by `links`."""
    members: tuple[str, ...]
    """Names of agents, for a ring in its order."""
    hub: str = ""
    """star: the agent in the middle, to which all others report."""
    reports: tuple[Pair, ...] = ()
    """tree, graph: pairs of (agent, the one it reports to)."""
    groups: tuple[tuple[str, ...], ...] = ()
    """groups: the members of each; the others report to the first, their leader."""
    links: tuple[Pair, ...] = ()
    """graph: which agents may send to each other."""
    one_way: bool = False
    """graph: the first agent of a link may send to the second, but not the other way."""
    acyclic: bool = False
    """graph: it must have no cycles."""
    non_members: str = "refuse"
    """Agents that are not members: refuse (they may not send), or allow."""
    in_flight: str = "deliver"
    """Messages that a change forbids after they were sent: deliver or return."""
    adapt: AdaptiveRules | None = None
    """How the leading supervisor adapts the topology to the fleet; None: not at all."""

    def all_links(self) -> Iterator[Pair]:
        """Each link once; of a graph as given."""
        match self.kind:
            case "mesh":
                yield from combinations(self.members, 2)
            case "star":
                yield from ((self.hub, one) for one in self.members if one != self.hub)
            case "ring":
                yield from pairwise((*self.members, *self.members[:1]))
            case "tree":
                yield from self.reports
            case "groups":
                for group in self.groups:
                    yield from combinations(group, 2)
                yield from combinations([group[0] for group in self.groups if group], 2)
            case _:
                yield from self.links

    def reporting_lines(self) -> Iterator[Pair]:
        """The reporting lines: (agent, the one it reports to)."""
        match self.kind:
            case "star":
                yield from ((one, self.hub) for one in self.members if one != self.hub)
            case "groups":
                yield from ((one, group[0]) for group in self.groups for one in group[1:])
            case _:
                yield from self.reports

    def named_agents(self) -> list[str]:
        """All agents in groups, reports and links, managers before their reports."""
        names = [one for group in self.groups for one in group]
        names += [one for low, high in self.reports for one in (high, low)]
        names += [one for link in self.links for one in link]
        return list(dict.fromkeys(([self.hub] if self.hub else []) + names))

    def to_json(self) -> dict[str, Any]:
        """The fields without defaults; `read_topology` reads them."""
        return {
            one.name: plain(value)
            for one in fields(self)
            if (value := getattr(self, one.name)) != one.default
        }

    def to_text(self) -> str:
        """The text that Redis stores."""
        return json.dumps(self.to_json(), separators=(",", ":"))

    def describe(self) -> str:
        """A description: `star of 5, around planner`."""
        more = {
            "star": f", around {self.hub}",
            "groups": f" in {len(self.groups)} groups",
            "graph": f", {len(self.links)} links",
        }
        adaptive = ", adaptive" if self.adapt is not None else ""
        kind = "mesh" if self.kind == "groups" else self.kind
        return f"{kind} of {len(self.members)}{more.get(self.kind, '')}{adaptive}"


# -- parsing ---------------------------------------------------------------------------------------


def read_topology(facts: object) -> Topology:
    """Make a topology from plain JSON. Raises InvalidInput (invalid-topology, invalid-name)."""
    if not isinstance(facts, Mapping):
        raise invalid_topology("form", f"A topology is a JSON object, not {type(facts).__name__}.")
    known = [one.name for one in fields(Topology)]
    for name in facts:
        if name not in known:
            raise invalid_topology(
                "form",
                f"A topology has no {name!r}; it has: {', '.join(known)}"
                f"{did_you_mean(name, known)}",
            )
    if facts.get("kind") not in KINDS:
        raise invalid_topology(
            "kind", f"kind={facts.get('kind')!r}: use one of {', '.join(KINDS)}."
        )
    return Topology(
        kind=facts["kind"],
        members=_names("members", facts.get("members", ())),
        hub=_hub(facts.get("hub", "")),
        reports=_pairs("reports", facts.get("reports", ())),
        groups=_groups(facts.get("groups", ())),
        links=_pairs("links", facts.get("links", ())),
        one_way=_flag("one_way", facts.get("one_way", False)),
        acyclic=_flag("acyclic", facts.get("acyclic", False)),
        non_members=_choice("non_members", facts.get("non_members", "refuse"), ("refuse", "allow")),
        in_flight=_choice("in_flight", facts.get("in_flight", "deliver"), ("deliver", "return")),
        adapt=_adapt(facts.get("adapt")),
    )


def load_topology(text: bytes | str) -> Topology | None:
    """Parse the text of Redis; None when coordq did not write it."""
    try:
        return read_topology(read_json(text))
    except READ_ERRORS:
        return None


def invalid_topology(rule: str, words: str, *agents: str) -> InvalidInput:
    """The error for a topology that breaks a rule."""
    return InvalidInput(words, code="invalid-topology", rule=rule, agents=list(agents))


def _names(field: str, given: object) -> tuple[str, ...]:
    if isinstance(given, str) or not isinstance(given, list | tuple | set | frozenset):
        raise invalid_topology("form", f"{field}={given!r}: give a list of names of agents.")
    if len(given) > MEMBERS_MAX:
        raise invalid_topology(
            "size", f"{field}: {len(given):,} agents are too many; up to {MEMBERS_MAX:,}."
        )
    some = sorted(given) if isinstance(given, set | frozenset) else given
    return tuple(check_name("agent", one) for one in some)


def _hub(given: object) -> str:
    return "" if given in ("", None) else check_name("agent", given)


def _pairs(field: str, given: object) -> tuple[Pair, ...]:
    if isinstance(given, Mapping):
        given = list(given.items())
    if isinstance(given, str) or not isinstance(given, list | tuple):
        raise invalid_topology(
            "form", f"{field}={given!r}: give pairs of names, such as [('a', 'b')]."
        )
    if len(given) > LINKS_MAX:
        raise invalid_topology(
            "size", f"{field}: {len(given):,} pairs are too many; up to {LINKS_MAX:,}."
        )
    return tuple(_pair(field, one) for one in given)


def _pair(field: str, given: object) -> Pair:
    if isinstance(given, str) or not isinstance(given, list | tuple) or len(given) != 2:  # noqa: PLR2004 - a pair
        raise invalid_topology("form", f"{field}: {given!r} is not a pair of names.")
    return check_name("agent", given[0]), check_name("agent", given[1])


def _groups(given: object) -> tuple[tuple[str, ...], ...]:
    if isinstance(given, str) or not isinstance(given, list | tuple):
        raise invalid_topology(
            "form", f"groups={given!r}: give lists of names, one for each group."
        )
    return tuple(_names("groups", group) for group in given)


def _flag(field: str, given: object) -> bool:
    if not isinstance(given, bool):
        raise invalid_topology("form", f"{field}={given!r}: use True or False.")
    return given


def _choice(field: str, given: object, known: tuple[str, ...]) -> str:
    if given not in known:
        raise invalid_topology("form", f"{field}={given!r}: use one of {', '.join(known)}.")
    return str(given)


def _adapt(given: object) -> AdaptiveRules | None:
    if given is None or isinstance(given, AdaptiveRules):
        return given
    if not isinstance(given, Mapping):
        raise invalid_topology("form", f"adapt={given!r}: give settings by name, or None.")
    known = [one.name for one in fields(AdaptiveRules)]
    for name in given:
        if name not in known:
            raise invalid_topology("form", f"adapt has no {name!r}; it has: {', '.join(known)}.")
    return AdaptiveRules(**given)
