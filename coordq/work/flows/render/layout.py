"""Places the nodes of a graph in layers from the top, with few crossings.

A layered layout after Sugiyama: an edge over several layers gets a bend in each, which is ordered
like a narrow node. Layers are sorted by the positions of their neighbours, down and up several
times; then nodes move as close to their parents as there is room. Equal graphs get equal layouts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from coordq.work.flows.render.graph import Graph, RenderEdge

CHARACTER: Final = 7.3
"""Width of a character at 12 px, monospaced."""
BOX_HEIGHT: Final = 40.0
GAP_ACROSS: Final = 24.0
GAP_DOWN: Final = 56.0
MARGIN: Final = 20.0
BEND_WIDTH: Final = 8.0
SWEEPS: Final = 6
BENDS_MAX: Final = 4000
"""With more bends, long edges are straight: such a picture is unreadable anyway."""
LABEL_MAX: Final = 40
"""Characters of a label. The dashboard shows its full text as a tooltip."""
LABEL_CHARACTER: Final = 6.1
"""Width of a character in a label."""
LABEL_HEIGHT: Final = 12.0
LABEL_PARTS: Final = (0.7, 0.45, 0.92, 0.22)
"""Possible places of a label on a segment of an edge, from its top; best first."""
CELL: Final = 256.0
"""Size of the cells that labels are sorted into; no label is wider."""

Points = tuple[tuple[float, float], ...]
Label = tuple[float, float, float]
"""Centre and width."""


@dataclass(frozen=True, slots=True)
class Position:
    """The centre and width of a node or bend."""

    x: float
    y: float
    width: float


@dataclass(frozen=True, slots=True)
class Layout:
    """A picture; all sizes are in pixels."""

    width: float
    height: float
    positions: Mapping[str, Position]
    """Positions of nodes, by id."""
    routes: Sequence[tuple[RenderEdge, tuple[tuple[float, float], ...]]]
    """Each edge with its points, from the bottom of the parent to the top of the child."""


def lay_out(graph: Graph, widths: Mapping[str, float]) -> Layout:
    """The positions of all nodes, and the points of all edges. widths: of the nodes, by id."""
    depths = graph.depths()
    sizes = dict(widths)
    routes = [
        (edge, _bends(edge, index, depths, len(graph.edges)))
        for index, edge in enumerate(graph.edges)
    ]
    layers: list[list[str]] = [[] for _ in range(max(depths.values(), default=-1) + 1)]
    for node in graph.nodes:
        layers[depths[node.id]].append(node.id)
    for edge, bends in routes:
        for offset, bend in enumerate(bends, 1):
            layers[depths[edge.parent] + offset].append(bend)
            sizes[bend] = BEND_WIDTH
    chains = [(edge.parent, *bends, edge.child) for edge, bends in routes]
    above, below = _neighbours(chains)
    _sort(layers, above, below)
    centre = _centres(layers, above, below, sizes)
    return _finish(graph, routes, layers, centre, sizes)


def _bends(edge: RenderEdge, index: int, depths: Mapping[str, int], edges: int) -> tuple[str, ...]:
    length = depths[edge.child] - depths[edge.parent]
    if edges * length > BENDS_MAX:
        return ()
    return tuple(f"{index}/{number}" for number in range(1, length))


def _neighbours(
    chains: Iterable[tuple[str, ...]],
) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
    above: dict[str, list[str]] = {}
    below: dict[str, list[str]] = {}
    for chain in chains:
        for first, second in pairwise(chain):
            below.setdefault(first, []).append(second)
            above.setdefault(second, []).append(first)
    return above, below


def _sort(
    layers: list[list[str]], above: Mapping[str, list[str]], below: Mapping[str, list[str]]
) -> None:
    """Sort each layer by the mean position of its neighbours, going down and up in turn."""
    for sweep in range(SWEEPS):
        down = sweep % 2 == 0
        order = range(1, len(layers)) if down else range(len(layers) - 2, -1, -1)
        for depth in order:
            before = layers[depth - 1 if down else depth + 1]
            position = {one: float(index) for index, one in enumerate(before)}
            neighbours = above if down else below
            current = {one: index for index, one in enumerate(layers[depth])}
            centre = {
                one: _mean(
                    [position[n] for n in neighbours.get(one, ()) if n in position], current[one]
                )
                for one in layers[depth]
            }
            layers[depth].sort(key=lambda one: (centre[one], current[one]))


def _mean(values: Sequence[float], otherwise: float) -> float:
    return sum(values) / len(values) if values else otherwise


def _centres(
    layers: Sequence[Sequence[str]],
    above: Mapping[str, list[str]],
    below: Mapping[str, list[str]],
    sizes: Mapping[str, float],
) -> dict[str, float]:
    """The centre of each node, so that none overlap and edges are as vertical as possible."""
    centre: dict[str, float] = {}
    for layer in layers:
        _pack(
            layer,
            {one: _mean([centre[n] for n in above.get(one, ())], 0) for one in layer},
            sizes,
            centre,
        )
    for layer in reversed(layers[:-1]):
        wanted = {one: _mean([centre[n] for n in below.get(one, ())], centre[one]) for one in layer}
        _pack(layer, wanted, sizes, centre)
    return centre


def _pack(
    layer: Sequence[str],
    wanted: Mapping[str, float],
    sizes: Mapping[str, float],
    centre: dict[str, float],
) -> None:
    """Place the nodes of a layer as close as possible to their wanted positions, in order."""
    right = left = None
    leftmost: dict[str, float] = {}
    for one in layer:
        x = wanted[one] if right is None else max(wanted[one], right + sizes[one] / 2)
        leftmost[one] = x
        right = x + sizes[one] / 2 + GAP_ACROSS
    for one in reversed(layer):
        x = wanted[one] if left is None else min(wanted[one], left - sizes[one] / 2)
        centre[one] = (x + leftmost[one]) / 2
        left = x - sizes[one] / 2 - GAP_ACROSS


def _finish(
    graph: Graph,
    routes: Sequence[tuple[RenderEdge, tuple[str, ...]]],
    layers: Sequence[Sequence[str]],
    centre: Mapping[str, float],
    sizes: Mapping[str, float],
) -> Layout:
    """The finished layout, moved to begin at the margin."""
    left = min((centre[one] - sizes[one] / 2 for one in centre), default=0.0)
    right = max((centre[one] + sizes[one] / 2 for one in centre), default=0.0)
    down = BOX_HEIGHT + GAP_DOWN
    positions = {
        one: Position(
            round(centre[one] - left + MARGIN, 1),
            round(MARGIN + BOX_HEIGHT / 2 + depth * down, 1),
            round(sizes[one], 1),
        )
        for depth, layer in enumerate(layers)
        for one in layer
    }
    points = [
        (
            edge,
            (
                (positions[edge.parent].x, positions[edge.parent].y + BOX_HEIGHT / 2),
                *((positions[bend].x, positions[bend].y) for bend in bends),
                (positions[edge.child].x, positions[edge.child].y - BOX_HEIGHT / 2),
            ),
        )
        for edge, bends in routes
    ]
    nodes = {node.id: positions[node.id] for node in graph.nodes}
    height = 2 * MARGIN + max(len(layers) * down - GAP_DOWN, 0)
    return Layout(round(right - left + 2 * MARGIN, 1), height, nodes, points)


def curve(points: Points) -> str:
    """The data of an SVG path that runs smoothly through the points of an edge."""
    x, y = points[0]
    path = [f"M{x:g} {y:g}"]
    for to_x, to_y in points[1:]:
        half = (y + to_y) / 2
        path.append(f"C{x:g} {half:g} {to_x:g} {half:g} {to_x:g} {to_y:g}")
        x = to_x
        y = to_y
    return " ".join(path)


def place_labels(layout: Layout) -> list[tuple[float, float, str, str]]:
    """The centre, short text and whole text of each label, close to the child if there is room."""
    labels = _Labels()
    found = []
    for edge, points in layout.routes:
        if not edge.label:
            continue
        short = edge.label if len(edge.label) <= LABEL_MAX else f"{edge.label[: LABEL_MAX - 1]}…"
        x, y = labels.place(points, len(short) * LABEL_CHARACTER, layout.width)
        found.append((x, y, short, edge.label))
    return found


class _Labels:
    """The positions of labels, by cells, so that only close ones are compared."""

    def __init__(self) -> None:
        self._cells: dict[tuple[int, int], list[Label]] = {}

    def place(self, points: Points, width: float, picture_width: float) -> tuple[float, float]:
        """The first position on an edge that overlaps no other label, else close to the child."""
        positions: list[Label] = []
        for (x0, y0), (x1, y1) in reversed(list(pairwise(points))):
            for part in LABEL_PARTS:
                bend = part * part * (3 - 2 * part)  # the curve, as its x over its y
                x = min(x0 + (x1 - x0) * bend, picture_width - width / 2 - 2)
                y = y0 + (y1 - y0) * part
                positions.append((round(max(x, width / 2 + 2), 1), round(y, 1), width))
        x, y, _ = label = next(filter(self._is_free, positions), positions[0])
        self._cells.setdefault((int(x / CELL), int(y / CELL)), []).append(label)
        return x, y

    def _is_free(self, label: Label) -> bool:
        x = int(label[0] / CELL)
        y = int(label[1] / CELL)
        return not any(
            _overlap(label, other)
            for row in (y - 1, y, y + 1)
            for column in (x - 1, x, x + 1)
            for other in self._cells.get((column, row), ())
        )


def _overlap(one: Label, other: Label) -> bool:
    beside = abs(one[0] - other[0]) > (one[2] + other[2]) / 2 + 4
    return not beside and abs(one[1] - other[1]) < LABEL_HEIGHT
