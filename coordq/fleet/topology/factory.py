"""Makes topologies from a kind, members and a few options: `("tree", names, fanout=4)`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

from coordq.base.names import check_name
from coordq.base.number_validation import is_whole
from coordq.base.wording import did_you_mean
from coordq.fleet.topology.adaptive_rules import STAGES, AdaptiveRules, kind_for
from coordq.fleet.topology.model import KINDS, Topology, invalid_topology, read_topology
from coordq.fleet.topology.reconcile import rearrange, regroup, tree_reports

FANOUT: Final = 4
"""How many agents report to one in a tree, by default."""
GROUP_SIZE: Final = 8
"""Agents per group, by default."""
AUTO: Final = "auto"
KIND_OPTIONS: Final = {
    "star": ("hub",),
    "tree": ("fanout", "reports"),
    "groups": ("group_size", "groups"),
    "graph": ("links", "one_way", "acyclic", "reports"),
}
"""Options of one kind only."""
COMMON_OPTIONS: Final = ("non_members", "in_flight", "adapt")


def make_topology(kind: str, members: Iterable[str] = (), /, **given: Any) -> Topology:
    """Make a topology; what is not given is arranged evenly.

    star: `hub`, by default the first member. tree: `reports`, pairs of agent and manager; else the
    members are arranged from the first one down, with `fanout` reports each. groups: `groups`; else
    they are filled with `group_size` members each. graph: `links`, `one_way`, `acyclic`, `reports`.
    auto: star, tree or groups, by the number of agents, and from then on by the rules in `adapt`.
    Members can be omitted if groups, reports or links name them all. See `Topology` for
    `non_members`, `in_flight` and `adapt`.

    Raises InvalidInput (invalid-topology, invalid-name); `check` validates the graph.
    """
    if kind not in (*KINDS, AUTO):
        raise invalid_topology("kind", f"kind={kind!r}: use one of {', '.join((*KINDS, AUTO))}.")
    _check_options(kind, given)
    if isinstance(members, str) or not isinstance(members, Iterable):
        raise invalid_topology("form", f"members={members!r}: give a list of names of agents.")
    named_members = [check_name("agent", one) for one in members]
    if kind == AUTO:
        return _adaptive(named_members, given)
    fanout = given.pop("fanout", None)
    size = given.pop("group_size", None)
    facts: dict[str, Any] = {"kind": kind, **given}
    facts["members"] = named_members or read_topology({**facts, "members": []}).named_agents()
    names: list[str] = facts["members"]
    if kind == "star" and not facts.get("hub"):
        facts["hub"] = names[0] if names else ""
    if kind == "tree" and "reports" not in facts:
        facts["reports"] = tree_reports(names, _option("fanout", fanout, FANOUT))
    if kind == "groups" and "groups" not in facts:
        facts["groups"] = regroup((), names, _option("group_size", size, GROUP_SIZE))
    return read_topology(facts)


def _check_options(kind: str, given: dict[str, Any]) -> None:
    known = (*KIND_OPTIONS.get(kind, ()), *COMMON_OPTIONS)
    for name in given:
        if name not in known:
            raise invalid_topology(
                "form",
                f"A {kind} has no option {name!r}; there are: {', '.join(known)}"
                f"{did_you_mean(name, known)}",
            )


def _adaptive(names: list[str], given: dict[str, Any]) -> Topology:
    bare = read_topology({"kind": "mesh", "members": names, **given})
    settings = bare.adapt or AdaptiveRules()
    kind = kind_for(settings, "", len(names)) if names else STAGES[0]
    bare = replace(bare, adapt=settings)
    return rearrange(bare, kind, bare.members) if names else replace(bare, kind=kind)


def _option(field: str, given: object, default: int) -> int:
    if given is None:
        return default
    if not is_whole(given, 1):
        raise invalid_topology("form", f"{field}={given!r}: give a whole number from 1.")
    return given
