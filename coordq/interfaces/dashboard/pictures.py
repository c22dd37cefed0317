"""Places the boxes and lines of a flow or a topology; `picture.html` draws them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from coordq.fleet.topology.model import Topology
from coordq.interfaces.dashboard.page import Context
from coordq.work.flows.render.graph import Graph, RenderEdge, RenderNode
from coordq.work.flows.render.layout import (
    CHARACTER,
    MARGIN,
    Position,
    curve,
    lay_out,
    place_labels,
)

NODES_MAX: Final = 300
AGENTS_MAX: Final = 40
"""A flow or a topology with more boxes is not drawn, since nobody could follow the lines."""
TITLE_MAX: Final = 32
WIDTH_MIN: Final = 128
AROUND_TEXT: Final = 48
"""The width of a box's icon and padding, in pixels."""


def draw_flow(graph: Graph) -> Context | None:
    """Returns the picture of a flow, with one box for similar nodes; None if it is too large."""
    folded = graph.folded()
    return _layers(folded) if len(folded.nodes) <= NODES_MAX else None


def draw_topology(topology: Topology, states: Mapping[str, str]) -> Context | None:
    """Returns a hierarchy in layers, and other topologies as a circle; None if it is too large."""
    if len(topology.members) > AGENTS_MAX:
        return None
    names = [name for group in topology.groups for name in group] or topology.members
    nodes = tuple(RenderNode(name, name, name, state=states.get(name, "unknown")) for name in names)
    if topology.kind in {"star", "tree"}:
        lines = tuple(RenderEdge(above, below) for below, above in topology.reporting_lines())
        return _layers(Graph(topology.kind, nodes, lines))
    width = max(map(_width, nodes), default=0)
    # The boxes lie on an ellipse, which is wide enough for neighbours at its top not to overlap.
    angle = math.tau / max(1, len(nodes))
    radius_y = max(110, 14 * len(nodes))
    radius_x = max(1.6 * radius_y, (width + MARGIN) / math.sin(min(angle, 1)))
    places = {
        node.id: Position(
            round(MARGIN + width / 2 + radius_x * (1 + math.sin(index * angle))),
            round(2 * MARGIN + radius_y * (1 - math.cos(index * angle))),
            width,
        )
        for index, node in enumerate(nodes)
    }
    ends = ((places[source], places[target]) for source, target in topology.all_links())
    return {
        "width": round(2 * (MARGIN + radius_x) + width),
        "height": max((place.y for place in places.values()), default=0) + 2 * MARGIN,
        "boxes": [(node, _title(node), places[node.id]) for node in nodes],
        "lines": [("arrow" if topology.one_way else "", _straight(*pair)) for pair in ends],
        "labels": [],
    }


def _straight(start: Position, end: Position) -> str:
    """A line with a point for its arrow, past the middle so that two directions do not collide."""
    x = 0.45 * start.x + 0.55 * end.x
    y = 0.45 * start.y + 0.55 * end.y
    return f"M{start.x} {start.y}L{x:g} {y:g}L{end.x} {end.y}"


def _layers(graph: Graph) -> Context:
    layout = lay_out(graph, {node.id: _width(node) for node in graph.nodes})
    return {
        "width": layout.width,
        "height": layout.height,
        "boxes": [(node, _title(node), layout.positions[node.id]) for node in graph.nodes],
        "lines": [(f"on-{edge.on}", curve(points)) for edge, points in layout.routes],
        "labels": place_labels(layout),
    }


def _title(node: RenderNode) -> str:
    return node.key if len(node.key) <= TITLE_MAX else f"{node.key[: TITLE_MAX - 1]}…"


def _width(node: RenderNode) -> int:
    """Similar nodes get room for the counts of three states, so that boxes rarely move."""
    characters = len(_title(node))
    if node.states:
        per_count = len(f"{node.count:,}") + 3
        row_of_counts = max(3, len(node.states)) * per_count - 3
        characters = max(characters + per_count, row_of_counts)
    return max(WIDTH_MIN, round(CHARACTER * characters) + AROUND_TEXT)
