"""Builds topologies from a kind, members and options, such as `("tree", names, fanout=4)`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

from coordq.base.names import check_name
from coordq.base.number_validation import is_whole
from coordq.base.wording import did_you_mean
from coordq.fleet.topology.adaptive_rules import STAGES, AdaptiveRules, kind_for
from coordq.fleet.topology.model import (
    KINDS,
    Topology,
    invalid_topology,
    named_agents,
    read_topology,
)
from coordq.fleet.topology.reconcile import rearrange, regroup, tree_reports

FANOUT: Final = 4
"""The default number of agents that report to each manager in a tree."""
GROUP_SIZE: Final = 8
"""Agents per group, by default."""
AUTO: Final = "auto"
KIND_OPTIONS: Final = {
    "star": ("hub",),
    "tree": ("fanout", "reports"),
    "groups": ("group_size", "groups"),
    "graph": ("links", "one_way", "acyclic", "reports"),
}
"""The options that are specific to each kind of topology."""
COMMON_OPTIONS: Final = ("non_members", "in_flight", "adapt")


def make_topology(kind: str, members: Iterable[str] = (), /, **options: Any) -> Topology:
    """Builds a topology. Members are arranged evenly unless the options specify a layout.

    - A star takes `hub`, by default the first member.
    - A tree takes `reports`, pairs of agent and manager. Without them, the members are arranged
      from the first one down, with up to `fanout` agents under each manager.
    - Groups take `groups`. Without them, they are filled with `group_size` members each.
    - A graph takes `links`, `one_way`, `acyclic` and `reports`.
    - "auto" is a star, a tree or groups, by the number of agents and the rules in `adapt`.

    Members can be omitted if groups, reports or links name them all. See `Topology` for
    `non_members`, `in_flight` and `adapt`. The graph is not validated here; `check_topology` does
    that.

    Raises:
        InvalidInput: An option or a name is not valid (`invalid-topology`, `invalid-name`).
    """
    if kind not in (*KINDS, AUTO):
        raise invalid_topology("kind", f"kind={kind!r}: use one of {', '.join((*KINDS, AUTO))}.")
    _check_options(kind, options)
    if isinstance(members, str) or not isinstance(members, Iterable):
        raise invalid_topology("form", f"members={members!r}: give a list of names of agents.")
    named_members = [check_name("agent", name) for name in members]
    if kind == AUTO:
        return _adaptive(named_members, options)
    fanout = options.pop("fanout", None)
    size = options.pop("group_size", None)
    facts: dict[str, Any] = {"kind": kind, **options}
    facts["members"] = named_members or named_agents(read_topology({**facts, "members": []}))
    names: list[str] = facts["members"]
    if kind == "star" and not facts.get("hub"):
        facts["hub"] = names[0] if names else ""
    if kind == "tree" and "reports" not in facts:
        facts["reports"] = tree_reports(names, _option("fanout", fanout, FANOUT))
    if kind == "groups" and "groups" not in facts:
        facts["groups"] = regroup((), names, _option("group_size", size, GROUP_SIZE))
    return read_topology(facts)


def _check_options(kind: str, options: dict[str, Any]) -> None:
    known = (*KIND_OPTIONS.get(kind, ()), *COMMON_OPTIONS)
    for name in options:
        if name not in known:
            raise invalid_topology(
                "form",
                f"A {kind} has no option {name!r}; there are: {', '.join(known)}"
                f"{did_you_mean(name, known)}",
            )


def _adaptive(names: list[str], options: dict[str, Any]) -> Topology:
    """Builds an "auto" topology, choosing its initial kind by the number of agents."""
    # Validate the options by building a temporary topology. A mesh is used because it needs only
    # the list of members.
    mesh = read_topology({"kind": "mesh", "members": names, **options})
    rules = mesh.adapt or AdaptiveRules()
    mesh = replace(mesh, adapt=rules)
    if not names:
        return replace(mesh, kind=STAGES[0])
    return rearrange(mesh, kind_for(rules, "", len(names)), mesh.members)


def _option(field: str, value: object, default: int) -> int:
    if value is None:
        return default
    if not is_whole(value, 1):
        raise invalid_topology("form", f"{field}={value!r}: give a whole number from 1.")
    return value
