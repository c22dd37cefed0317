"""Validates topologies: members, links, cycles and disconnected parts.

All problems are reported together, each with the agents involved. The links of a mesh, star or ring
are generated, so they need no check.

The graph algorithms are iterative, so long chains of agents cannot exceed the recursion limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from coordq.base.json_fields import JSONFields
from coordq.base.wording import join_names
from coordq.errors import InvalidInput
from coordq.fleet.topology.model import MEMBERS_MAX, Topology, all_links, named_agents

NAMED_MAX = 10
"""The maximum number of agents named in an error message. The error's details list them all."""
RING_MIN = 3


@dataclass(frozen=True, slots=True)
class Problem(JSONFields):
    """A rule that a topology breaks."""

    rule: str
    """The name of the violated rule.

    One of size, duplicate, unknown-agent, self-loop, orphan, disconnected, cycle, two-managers,
    roots, unlinked-report or hub.
    """
    message: str
    agents: tuple[str, ...]
    """The agents that violate the rule."""


def check_topology(topology: Topology) -> Topology:
    """Returns the topology if it is valid, and otherwise raises InvalidInput (invalid-topology).

    The error's message, `rule` and `agents` describe the first problem. `problems` lists them all.
    """
    problems = find_problems(topology)
    if problems:
        more = f" ({len(problems) - 1} more found)" if len(problems) > 1 else ""
        raise InvalidInput(
            problems[0].message + more,
            code="invalid-topology",
            rule=problems[0].rule,
            agents=list(problems[0].agents),
            problems=[problem.to_json() for problem in problems],
        )
    return topology


def find_problems(topology: Topology) -> tuple[Problem, ...]:
    """Returns all problems of a topology; none if it is valid."""
    problems = [*_members(topology), *_names(topology), *_loops(topology)]
    # Check the graph's structure only if the basic checks passed, to avoid reporting one mistake
    # twice.
    if not problems:
        problems += _graph_problems(topology)
    return tuple(problems)


def _problem(rule: str, template: str, agents: Sequence[str]) -> Problem:
    return Problem(rule, template.format(join_names(agents, NAMED_MAX)), tuple(agents))


# -- Validating agent names ------------------------------------------------------------------------


def _members(topology: Topology) -> Iterator[Problem]:
    """Yields problems for an invalid member count and for agents that are listed twice."""
    if not topology.members:
        yield Problem("size", "A topology needs members: give at least one agent.", ())
    if len(topology.members) > MEMBERS_MAX:
        yield Problem("size", f"There may be at most {MEMBERS_MAX:,} members.", ())
    if topology.kind == "ring" and 0 < len(topology.members) < RING_MIN:
        yield _problem("size", "A ring needs three members or more, not just {}.", topology.members)
    twice = _duplicates(topology.members)
    if twice:
        yield _problem("duplicate", "Members that are listed twice: {}.", twice)
    grouped = _duplicates([agent for group in topology.groups for agent in group])
    if grouped:
        yield _problem("duplicate", "Agents in more than one group, or twice in one: {}.", grouped)
    managers = _duplicates([report for report, _ in dict.fromkeys(topology.reports)])
    if managers:
        yield _problem("two-managers", "Agents with more than one manager: {}.", managers)


def _duplicates(names: Sequence[str]) -> list[str]:
    return [name for name, times in Counter(names).items() if times > 1]


def _names(topology: Topology) -> Iterator[Problem]:
    """Yields problems for references to non-members and for a missing hub."""
    members = set(topology.members)
    unknown = [agent for agent in named_agents(topology) if agent not in members]
    if unknown:
        yield _problem("unknown-agent", "Agents that are not members: {}.", unknown)
    if topology.kind == "star" and not topology.hub and topology.members:
        yield Problem("hub", "A star needs a hub: give the agent in the middle.", ())


def _loops(topology: Topology) -> Iterator[Problem]:
    """Yields a problem for the agents that have a link to themselves."""
    links = (*topology.links, *topology.reports)
    loops = list(dict.fromkeys(agent for agent, other in links if agent == other))
    if loops:
        yield _problem(
            "self-loop", "Agents with a link or reporting line to themselves: {}.", loops
        )


# -- Validating the topology graph -----------------------------------------------------------------


def _graph_problems(topology: Topology) -> Iterator[Problem]:
    if topology.kind not in {"tree", "groups", "graph"}:
        return
    graph = make_graph(topology.members, all_links(topology), one_way=False)
    if topology.kind == "tree":
        yield from _roots(topology)
    yield from _reports(topology)
    orphans = [agent for agent in graph if not graph[agent]] if len(graph) > 1 else []
    if orphans:
        yield _problem("orphan", "Agents without a link: {}.", orphans)
    parts = sorted(connected_components(graph), key=len)
    # Report components that are cut off from the largest component. Agents without any link were
    # already reported above.
    apart = [part for part in parts[:-1] if len(part) > 1]
    if apart:
        cut_off = sorted(apart[0])
        template = f"The graph has {len(parts)} disconnected parts; one is: {{}}."
        yield _problem("disconnected", template, cut_off)
    if topology.acyclic:
        yield from _cycle(
            all_links(topology), "The links have a cycle: {}.", one_way=topology.one_way
        )


def _roots(topology: Topology) -> Iterator[Problem]:
    below = {report for report, _ in topology.reports}
    roots = [agent for agent in topology.members if agent not in below]
    if len(roots) > 1:
        yield _problem(
            "roots", "A tree has one root, but these agents report to nobody: {}.", roots
        )


def _reports(topology: Topology) -> Iterator[Problem]:
    """Yields a problem if reporting lines form a cycle, or an agent has no link to its manager."""
    yield from _cycle(topology.reports, "The reporting lines have a cycle: {}.", one_way=True)
    if topology.kind != "graph":
        return
    links = set(topology.links)
    if not topology.one_way:
        links |= {(end, start) for start, end in topology.links}
    silent = [report for report, manager in topology.reports if (report, manager) not in links]
    if silent:
        template = "Agents without a link to their manager: {}."
        yield _problem("unlinked-report", template, silent)


def _cycle(links: Iterable[tuple[str, str]], template: str, *, one_way: bool) -> Iterator[Problem]:
    path = find_cycle(make_graph((), links, one_way=one_way), one_way=one_way)
    if not path:
        return
    cycle_text = " - ".join(
        [*path[:NAMED_MAX], "..."] if len(path) > NAMED_MAX else [*path, path[0]]
    )
    yield Problem("cycle", template.format(cycle_text), tuple(path))


Graph = Mapping[str, Sequence[str]]
"""For each node, the nodes that its links lead to."""


def make_graph(nodes: Iterable[str], links: Iterable[tuple[str, str]], *, one_way: bool) -> Graph:
    """Returns the graph of these nodes and links. Repeated links count once."""
    graph: dict[str, dict[str, None]] = {node: {} for node in nodes}
    for start, end in links:
        graph.setdefault(start, {})[end] = None
        graph.setdefault(end, {})
        if not one_way:
            graph[end][start] = None
    return {node: list(ends) for node, ends in graph.items()}


def connected_components(graph: Graph) -> Iterator[set[str]]:
    """Yields the connected components of an undirected graph."""
    seen: set[str] = set()
    for node in graph:
        if node not in seen:
            part = {node}
            queue = [node]
            for reached in queue:
                queue += (neighbor for neighbor in graph[reached] if neighbor not in part)
                part.update(graph[reached])
            seen |= part
            yield part


def find_cycle(graph: Graph, *, one_way: bool) -> list[str]:
    """Returns the nodes of one cycle in their order; empty if there is none."""
    finished: set[str] = set()
    for start in graph:
        if start in finished:
            continue
        # A depth-first search. For each node on the path: its parent, and its unvisited neighbours.
        path = {start: ("", iter(graph[start]))}
        while path:
            node = next(reversed(path))
            parent, neighbors = path[node]
            neighbor = next(neighbors, None)
            if neighbor is None:
                del path[node]
                finished.add(node)
            elif neighbor in path:
                # Returning along the same two-way link is not a cycle.
                if one_way or neighbor != parent:
                    nodes = list(path)
                    return nodes[nodes.index(neighbor) :]
            elif neighbor not in finished:
                path[neighbor] = node, iter(graph[neighbor])
    return []
