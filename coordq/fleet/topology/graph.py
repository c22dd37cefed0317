"""The graph algorithms that topologies need. None recurses, so long chains are no problem."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

Graph = Mapping[str, Sequence[str]]
"""For each node, the nodes that its links lead to."""


def make_graph(nodes: Iterable[str], links: Iterable[tuple[str, str]], *, one_way: bool) -> Graph:
    """The graph of these nodes and links. Repeated links count once."""
    graph: dict[str, dict[str, None]] = {node: {} for node in nodes}
    for start, end in links:
        graph.setdefault(start, {})[end] = None
        graph.setdefault(end, {})
        if not one_way:
            graph[end][start] = None
    return {node: list(ends) for node, ends in graph.items()}


def distances_from(graph: Graph, start: str) -> dict[str, int]:
    """The number of hops to each node that can be reached, by breadth-first search."""
    distances, queue = {start: 0}, [start]
    for node in queue:
        for neighbor in graph[node]:
            if neighbor not in distances:
                distances[neighbor] = distances[node] + 1
                queue.append(neighbor)
    return distances


def connected_components(graph: Graph) -> Iterator[set[str]]:
    """The parts of a two-way graph that have no link to each other."""
    seen: set[str] = set()
    for node in graph:
        if node not in seen:
            part = set(distances_from(graph, node))
            seen |= part
            yield part


def find_cycle(graph: Graph, *, one_way: bool) -> list[str]:
    """The nodes of one cycle in their order; empty if there is none."""
    finished: set[str] = set()
    for start in graph:
        path = {} if start in finished else {start: ("", iter(graph[start]))}
        while path:
            node = next(reversed(path))
            parent, neighbors = path[node]
            neighbor = next(neighbors, None)
            if neighbor is None:
                finished.add(path.popitem()[0])
            elif neighbor in path:
                if one_way or neighbor != parent:
                    nodes = list(path)
                    return nodes[nodes.index(neighbor) :]
            elif neighbor not in finished:
                path[neighbor] = node, iter(graph[neighbor])
    return []
