"""Compares two topologies: who joins and leaves, and which links change."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from coordq.base.json_fields import JSONFields
from coordq.fleet.topology.access import AccessView
from coordq.fleet.topology.model import Pair, Topology
from coordq.fleet.topology.validate import Problem, find_problems

LISTED_MAX: Final = 100
"""How many changed links are listed; the others are counted."""


@dataclass(frozen=True, slots=True)
class TopologyDiff(JSONFields):
    """The differences between the present topology and another one."""

    version: int
    """The present version; 0 when no topology is set."""
    present: Topology | None
    planned: Topology | None
    """None: the topology is removed, and every agent may send to every other."""
    joining: tuple[str, ...]
    leaving: tuple[str, ...]
    new_links: int
    """How many (sender, receiver) pairs of members are newly allowed."""
    removed_links: int
    new_link_samples: tuple[Pair, ...]
    """Up to 100 of them."""
    removed_link_samples: tuple[Pair, ...]
    reports: tuple[tuple[str, str, str], ...]
    """(agent, its present manager, its new one); "" is none."""
    problems: tuple[Problem, ...]
    """Problems of the new topology, with which it would be refused."""

    @property
    def empty(self) -> bool:
        """Whether nothing changes."""
        return self.present == self.planned


def compare(view: AccessView, planned: Topology | None) -> TopologyDiff:
    """Compare the topology of `view` with another one."""
    new_problems = find_problems(planned) if planned is not None else ()
    after = AccessView(view.version + 1, planned if not new_problems else None)
    now = view.topology
    before_names = now.members if now is not None else ()
    after_names = planned.members if planned is not None else ()
    names = list(dict.fromkeys((*before_names, *after_names)))
    opened, closed = ([], []) if new_problems else _links(view, after, names)
    return TopologyDiff(
        version=view.version,
        present=now,
        planned=planned,
        joining=tuple(one for one in after_names if one not in set(before_names)),
        leaving=tuple(one for one in before_names if one not in set(after_names)),
        new_links=sum(len(gain) for _, gain in opened),
        removed_links=sum(len(loss) for _, loss in closed),
        new_link_samples=_first_pairs(opened),
        removed_link_samples=_first_pairs(closed),
        reports=tuple(
            (one, view.manager(one), after.manager(one))
            for one in names
            if not new_problems and view.manager(one) != after.manager(one)
        ),
        problems=new_problems,
    )


_Links = list[tuple[str, frozenset[str]]]


def _links(before: AccessView, after: AccessView, names: Sequence[str]) -> tuple[_Links, _Links]:
    """By agent: to which others it is newly allowed to send, and to which not any more."""
    all_names = frozenset(names)
    opened: _Links = []
    closed: _Links = []
    for one in names:
        before_peers, after_peers = (
            view.peers(one) if view.topology is not None else all_names - {one}
            for view in (before, after)
        )
        opened.append((one, after_peers - before_peers))
        closed.append((one, before_peers - after_peers))
    return opened, closed


def _first_pairs(links: _Links) -> tuple[Pair, ...]:
    return tuple(
        islice(((one, other) for one, found in links for other in sorted(found)), LISTED_MAX)
    )
