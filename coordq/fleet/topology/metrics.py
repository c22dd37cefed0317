"""Metrics of a topology: size, distances and single points of failure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from coordq.base.json_fields import JSONFields
from coordq.fleet.topology.graph import articulation_points, distances_from, make_graph
from coordq.fleet.topology.model import Topology
from coordq.fleet.topology.validate import count_links

MEASURED_MAX: Final = 3_000_000
"""Agents times links: above this the longest path is not measured, as it would take seconds."""


@dataclass(frozen=True, slots=True)
class TopologyMetrics(JSONFields):
    """The metrics of a valid topology."""

    agents: int
    links: int
    diameter: int | None
    """Hops between the two agents that are furthest apart; None when not measured."""
    most_linked_agent: str
    """The agent with the most links."""
    most_links: int
    single_points_of_failure: tuple[str, ...]
    """Agents whose failure would disconnect others."""


def measure(topology: Topology) -> TopologyMetrics:
    """Measure a valid topology."""
    degrees = count_links(topology)
    busiest = max(topology.members, key=lambda one: degrees[one])
    links = sum(degrees.values()) // 2
    longest, weak = _distances(topology, links)
    return TopologyMetrics(len(topology.members), links, longest, busiest, degrees[busiest], weak)


def _distances(topology: Topology, links: int) -> tuple[int | None, tuple[str, ...]]:
    amount = len(topology.members)
    if topology.kind == "mesh" or amount == 1:
        return min(1, amount - 1), ()
    if topology.kind == "ring":
        return amount // 2, ()
    graph = make_graph(topology.members, topology.all_links(), one_way=False)
    longest = None
    if amount * links <= MEASURED_MAX:
        longest = max(max(distances_from(graph, one).values()) for one in graph)
    weak = articulation_points(graph)
    return longest, tuple(one for one in topology.members if one in weak)
