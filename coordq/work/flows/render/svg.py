"""A flow as an SVG picture, without scripts or external resources."""

from __future__ import annotations

from html import escape
from itertools import pairwise
from typing import Final

from coordq.work.flows.render.graph import SIGNS, Graph, RenderEdge, RenderNode
from coordq.work.flows.render.layout import BOX_HEIGHT, Layout, Position, lay_out

_COLOURS: Final = {
    "": ("#ffffff", "#6b7280"),
    "waiting": ("#ffffff", "#9ca3af"),
    "scheduled": ("#f3f0ff", "#7c5cd6"),
    "ready": ("#e8f0fe", "#4f7fd0"),
    "running": ("#cfe2ff", "#1f5fd0"),
    "suspended": ("#fff3cd", "#b98900"),
    "succeeded": ("#d9f2df", "#2e8b4f"),
    "failed": ("#f8d7da", "#b4232f"),
    "cancelled": ("#e2e3e5", "#6c757d"),
    "skipped": ("#f4f4f4", "#9aa0a6"),
}
"""Fill and stroke of each state."""
_ROUND: Final = {"task": 5, "approval": 20, "signal": 20, "timer": 20}
LABEL_MAX: Final = 40
"""Characters of a label; browsers show its full text as a tooltip."""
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
_HEAD: Final = (
    '<svg xmlns="http://www.w3.org/2000/svg" width="{width:g}" height="{height:g}" '
    'viewBox="0 0 {width:g} {height:g}" font-family="ui-monospace, Menlo, Consolas, monospace" '
    'font-size="12" role="img">'
)
_ARROW: Final = (
    '<defs><marker id="arrow" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="7" markerHeight="7" '
    'orient="auto"><path d="M0 0 L8 4 L0 8 z" fill="#6b7280"/></marker></defs>'
)


def svg(graph: Graph, *, fold: bool = True) -> str:
    """The SVG text of a graph. fold: whether similar tasks share one node."""
    graph = graph.folded() if fold else graph
    layout = lay_out(graph)
    parts = [
        _HEAD.format(width=layout.width, height=layout.height),
        f"<title>{_xml(graph.name)}</title>",
        _ARROW,
        '<rect width="100%" height="100%" fill="#ffffff"/>',
        *(_edge(edge, points) for edge, points in layout.routes),
        *(_node(node, layout.positions[node.id]) for node in graph.nodes),
        *(_label(*label) for label in place_labels(layout)),
        "</svg>",
    ]
    return "\n".join(parts) + "\n"


def _node(node: RenderNode, place: Position) -> str:
    fill, stroke = _COLOURS.get(node.state, _COLOURS[""])
    dashes = ' stroke-dasharray="4 3"' if node.state == "skipped" else ""
    left, top = place.x - place.width / 2, place.y - BOX_HEIGHT / 2
    title = " ".join(filter(None, (SIGNS.get(node.state, "?"), node.title)))
    lines = [title, node.notes] if node.notes else [title]
    first = place.y + 4 - 8 * (len(lines) - 1)
    texts = "".join(
        f'<text x="{place.x:g}" y="{first + 16 * at:g}" text-anchor="middle">{_xml(one)}</text>'
        for at, one in enumerate(lines)
    )
    return (
        f"<g><title>{_xml(f'{node.key}: {node.state}' if node.state else node.key)}</title>"
        f'<rect x="{left:g}" y="{top:g}" width="{place.width:g}" height="{BOX_HEIGHT:g}" '
        f'rx="{_ROUND.get(node.kind, 5)}" fill="{fill}" stroke="{stroke}"{dashes}/>{texts}</g>'
    )


def _edge(edge: RenderEdge, points: Points) -> str:
    dashes = ' stroke-dasharray="5 4"' if edge.on in ("fallback", "failure") else ""
    stroke = "#b4232f" if edge.on == "failure" else "#6b7280"
    return (
        f'<path d="{curve(points)}" fill="none" stroke="{stroke}"{dashes} '
        'marker-end="url(#arrow)"/>'
    )


def curve(points: Points) -> str:
    """The data of an SVG path that runs smoothly through the points of an edge."""
    x, y = points[0]
    path = [f"M{x:g} {y:g}"]
    for to_x, to_y in points[1:]:
        half = (y + to_y) / 2
        path.append(f"C{x:g} {half:g} {to_x:g} {half:g} {to_x:g} {to_y:g}")
        x, y = to_x, to_y
    return " ".join(path)


def _label(x: float, y: float, short: str, whole: str) -> str:
    return (
        f'<text x="{x:g}" y="{y:g}" text-anchor="middle" font-size="10" fill="#374151" '
        f'stroke="#ffffff" stroke-width="3" paint-order="stroke">{_xml(short)}'
        f"<title>{_xml(whole)}</title></text>"
    )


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
        x, y = int(label[0] / CELL), int(label[1] / CELL)
        return not any(
            _overlap(label, other)
            for row in (y - 1, y, y + 1)
            for column in (x - 1, x, x + 1)
            for other in self._cells.get((column, row), ())
        )


def _overlap(one: Label, other: Label) -> bool:
    beside = abs(one[0] - other[0]) > (one[2] + other[2]) / 2 + 4
    return not beside and abs(one[1] - other[1]) < LABEL_HEIGHT


def _xml(text: str) -> str:
    """Text escaped for XML, without the characters that XML forbids."""
    allowed = "".join(one if one >= " " and one not in "\ufffe\uffff" else " " for one in text)
    return escape(allowed.encode(errors="replace").decode())
