"""Places the boxes and lines of a flow, a plan or a topology; `picture.html` draws them."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from itertools import pairwise
from typing import Final

from coordq.fleet.topology.model import Topology, all_links, reporting_lines
from coordq.interfaces.dashboard.page import Context
from coordq.work.flows.render.graph import Graph, RenderEdge, RenderNode
from coordq.work.flows.render.layout import (
    CHARACTER,
    GAP_DOWN,
    MARGIN,
    Points,
    Position,
    curve,
    lay_out,
    place_labels,
)

NODES_MAX: Final = 300
AGENTS_MAX: Final = 40
"""The maximum number of agents in a topology picture. Larger pictures would be unreadable."""
ITEMS_MAX: Final = 40
"""Above this number of items, a plan's picture combines several items in one box."""
STAGES_MAX: Final = 6
_PLAN_STATES: Final = ("failed", "blocked", "running", "queued", "todo", "done", "cancelled")
"""Plan item states, by precedence.

A box that stands for several items shows the first of these states that any of its items has.
"""
TITLE_MAX: Final = 32
WIDTH_MIN: Final = 128
AROUND_TEXT: Final = 48
"""The width of a box's icon and padding, in pixels."""
CARD_WIDTH: Final = 640
"""The picture width in pixels that fits on a laptop screen.

A wider plan is drawn from left to right instead of top down, if that makes the picture narrower.
"""
ROW_HEIGHT: Final = 36
"""The height in pixels of a box's row in a left-to-right graph, without the gap between rows."""


def draw_flow(graph: Graph) -> Context | None:
    """Returns the picture of a flow, or None if the flow is too large to draw.

    Similar nodes are merged into one box.
    """
    folded = graph.folded()
    return _layers(folded) if len(folded.nodes) <= NODES_MAX else None


def draw_plan(graph: Graph, notes: Mapping[str, str]) -> Context:
    """Returns the picture of a plan of any size. Raises InvalidFlow if it has a cycle.

    Args:
        notes: Maps item IDs to the captions that their boxes show instead of the state.
    """
    shown = graph.folded() if len(graph.nodes) > ITEMS_MAX else graph
    if len(shown.nodes) > ITEMS_MAX:
        shown = _stages(graph)
    nodes = tuple(
        replace(node, state=min(node.states, key=_PLAN_STATES.index, default=node.state))
        for node in shown.nodes
    )
    shown = replace(shown, nodes=nodes)
    picture = _layers(shown, notes)
    if picture["width"] <= CARD_WIDTH:
        return picture
    sideways = picture | _columns(shown, picture["notes"])
    return sideways if sideways["width"] < picture["width"] else picture


def _columns(graph: Graph, notes: Mapping[str, str]) -> Context:
    """Lays out a graph from left to right, with one column for each dependency depth.

    This suits plans in which many items run in parallel.
    """
    layout = lay_out(graph, {node.id: ROW_HEIGHT for node in graph.nodes})
    depths = graph.depths()
    width = max(_width(node, notes.get(node.id, "")) for node in graph.nodes)
    step = width + GAP_DOWN
    places = {
        node_id: Position(MARGIN + width / 2 + depths[node_id] * step, place.x, width)
        for node_id, place in layout.positions.items()
    }
    return {
        "width": 2 * MARGIN + width + max(depths.values()) * step,
        "height": layout.width,
        "boxes": [(node, _short(node.key), places[node.id]) for node in graph.nodes],
        "lines": [
            ("", _across(places[edge.parent], points, places[edge.child]))
            for edge, points in layout.routes
        ],
    }


def _across(start: Position, points: Points, end: Position) -> str:
    """Returns the SVG path of an edge in a sideways picture, bending only between columns.

    `points` come from the top-down layout, so their x coordinates are used as y coordinates.
    """
    x = start.x + start.width / 2
    path = f"M{x:g} {start.y:g}"
    for (y, _), (next_y, _) in pairwise(points):
        half = x + GAP_DOWN / 2
        path += f"H{x:g}C{half:g} {y:g} {half:g} {next_y:g} {x + GAP_DOWN:g} {next_y:g}"
        x += GAP_DOWN + start.width
    return f"{path}H{end.x - end.width / 2:g}"


def _stages(graph: Graph) -> Graph:
    """Condenses a large graph into a short chain of boxes called stages.

    Each stage stands for all nodes at one depth of the graph, or at several consecutive depths.
    """
    depths = graph.depths()
    layers_each = max(depths.values()) // STAGES_MAX + 1
    stages: dict[int, list[RenderNode]] = {}
    for node in graph.nodes:
        stages.setdefault(depths[node.id] // layers_each, []).append(node)
    nodes = tuple(
        replace(
            members[0],
            key=f"stage {number + 1}",
            states=Counter(member.state for member in members),
            members=tuple(member.id for member in members),
        )
        for number, members in sorted(stages.items())
    )
    edges = tuple(RenderEdge(above.id, below.id) for above, below in pairwise(nodes))
    return Graph(graph.name, nodes, edges)


def draw_topology(topology: Topology, states: Mapping[str, str]) -> Context | None:
    """Lays out a hierarchy in layers, and other topologies in a circle.

    Returns None if there are too many agents.
    """
    if len(topology.members) > AGENTS_MAX:
        return None
    names = [name for group in topology.groups for name in group] or topology.members
    nodes = tuple(RenderNode(name, name, name, state=states.get(name, "unknown")) for name in names)
    if topology.kind in {"star", "tree"}:
        lines = tuple(RenderEdge(above, below) for below, above in reporting_lines(topology))
        return _layers(Graph(topology.kind, nodes, lines))
    width = max(map(_width, nodes), default=0)
    # Place the boxes on an ellipse. Make it wide enough that the boxes at the top do not overlap.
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
    ends = ((places[source], places[target]) for source, target in all_links(topology))
    return {
        "width": round(2 * (MARGIN + radius_x) + width),
        "height": max((place.y for place in places.values()), default=0) + 2 * MARGIN,
        "boxes": [(node, _short(node.key), places[node.id]) for node in nodes],
        "lines": [("arrow" if topology.one_way else "", _straight(*pair)) for pair in ends],
        "labels": [],
        "notes": {},
    }


def _straight(start: Position, end: Position) -> str:
    """Returns a straight SVG path with an extra point, at which the arrowhead is drawn.

    That point is just past the middle, so that the arrowheads of A to B and B to A do not overlap.
    """
    x = 0.45 * start.x + 0.55 * end.x
    y = 0.45 * start.y + 0.55 * end.y
    return f"M{start.x} {start.y}L{x:g} {y:g}L{end.x} {end.y}"


def _layers(graph: Graph, notes: Mapping[str, str] | None = None) -> Context:
    short = {node_id: _short(note) for node_id, note in (notes or {}).items()}
    layout = lay_out(graph, {node.id: _width(node, short.get(node.id, "")) for node in graph.nodes})
    return {
        "width": layout.width,
        "height": layout.height,
        "boxes": [(node, _short(node.key), layout.positions[node.id]) for node in graph.nodes],
        "lines": [(f"on-{edge.on}", curve(points)) for edge, points in layout.routes],
        "labels": place_labels(layout),
        "notes": short,
    }


def _short(text: str) -> str:
    return text if len(text) <= TITLE_MAX else f"{text[: TITLE_MAX - 1]}…"


def _width(node: RenderNode, note: str = "") -> int:
    """Returns a box's width in pixels.

    A box that stands for several nodes reserves room for three state counts, so that the layout
    rarely shifts during live updates.
    """
    characters = len(_short(node.key))
    if node.states:
        per_count = len(f"{node.count:,}") + 3
        row_of_counts = max(3, len(node.states)) * per_count - 3
        characters = max(characters + per_count, row_of_counts)
    else:
        characters = max(characters, len(note))
    return max(WIDTH_MIN, round(CHARACTER * characters) + AROUND_TEXT)
