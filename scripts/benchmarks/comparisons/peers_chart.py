"""Draws the figures of `compare-peers` as bar charts, in one SVG file for light and dark themes."""

from __future__ import annotations

import io
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from benchmarks.report import format_value


class Panel(NamedTuple):
    """One of the charts."""

    figure: str
    """The name of the row in the printed table."""
    title: str
    better: Literal["higher", "lower"]


PANELS: Final = (
    Panel("drained from a backlog /s", "Tasks a second from a backlog", better="higher"),
    Panel("enqueued one by one /s", "Tasks enqueued a second", better="higher"),
    Panel("lone task, enqueue to result p50, ms", "Latency of a lone task, ms", better="lower"),
    Panel("worker memory, MB (PSS)", "Memory of a worker, MB", better="lower"),
)
BACKGROUND: Final = "#ffffff"
TEXT: Final = "#1f2328"
COORDQ_BAR: Final = "#2f62c4"
PEER_BAR: Final = "#8c959f"
IN_DARK_THEMES: Final = {BACKGROUND: "#0d1117", TEXT: "#e6edf3", COORDQ_BAR: "#6ea8ff"}
STYLE: Final[dict[Any, object]] = {
    "font.size": 11,
    "text.color": TEXT,
    "ytick.labelcolor": TEXT,
    "svg.hashsalt": "coordq",  # the same figures then give the same file
}


def draw_chart(medians: Mapping[str, Mapping[str, float]], caption: str, path: Path) -> None:
    """Writes the chart. `medians` has the figures of each queue, by the names of their rows."""
    svg = io.StringIO()
    with mpl.rc_context(STYLE):
        layout = ConstrainedLayoutEngine(w_pad=0.15, h_pad=0.12)
        chart = Figure(figsize=(9.4, 5.6), layout=layout, facecolor=BACKGROUND)
        for position, panel in enumerate(PANELS, start=1):
            values = {queue: figures[panel.figure] for queue, figures in medians.items()}
            _draw_panel(chart.add_subplot(2, 2, position), panel, values)
        chart.supxlabel(caption, fontsize=9.5)
        chart.savefig(svg, format="svg", metadata={"Date": None})
    path.write_text(_with_dark_theme(svg.getvalue()))


def _draw_panel(axes: Axes, panel: Panel, values: Mapping[str, float]) -> None:
    """Draws a bar for each queue, with the best one at the top."""
    queues = sorted(values, key=values.__getitem__, reverse=panel.better == "higher")
    lengths = [values[queue] for queue in queues]
    colors = [COORDQ_BAR if queue.startswith("coordq") else PEER_BAR for queue in queues]
    bars = axes.barh(queues, lengths, color=colors, height=0.7)
    axes.bar_label(bars, labels=[format_value(length) for length in lengths], padding=4)

    axes.set_title(f"{panel.title} ({panel.better} is better)", loc="left", fontsize=10.5, pad=8)
    axes.invert_yaxis()
    axes.margins(x=0.18)  # room for the longest bar's label
    axes.set_xticks([])
    axes.tick_params(length=0)
    axes.set_frame_on(False)


def _with_dark_theme(svg: str) -> str:
    """Adds a style sheet that replaces the colours if the reader prefers a dark theme.

    The background changes with the text, so the chart stays readable on a page of the other theme.
    """
    rules = " ".join(
        f'[style*="fill: {light}"] {{ fill: {dark} !important }}'
        for light, dark in IN_DARK_THEMES.items()
    )
    return svg.replace("</style>", f" @media (prefers-color-scheme: dark) {{ {rules} }}</style>", 1)
