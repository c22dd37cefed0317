"""Shows the progress and the report of the audit demo."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.base.terminal import printable
from coordq.base.wording import pluralize
from coordq.interfaces.cli.views.table import Column, Columns, on_terminal, print_table, print_text

if TYPE_CHECKING:
    from rich.progress import Progress

SHOWN_MAX: Final = 20
"""Dead letters that are shown; the others are counted."""
FIRST_INTERVAL_S: Final = 0.1
"""Assumed duration before the first update, for the rate."""


class Screen:
    """Shows a progress bar on a terminal, and a line each second in a pipe, unless `quiet`."""

    def __init__(self, *, quiet: bool) -> None:
        self.quiet = quiet
        self._start = self._last_line = 0.0
        self._bar: Progress | None = None

    def say(self, *lines: str) -> None:
        """Print lines above the bar."""
        if self._bar is not None:
            self._bar.console.print(*map(printable, lines), sep="\n")
        elif not self.quiet:
            print_text(*lines)

    def update(self, done: int, total: int) -> None:
        """Show how many tasks have ended."""
        now = clock.monotonic()
        self._start = self._start or now - FIRST_INTERVAL_S
        rate = done / (now - self._start)
        if not self.quiet and on_terminal():
            self._bar = self._bar or _bar(total)
            self._bar.update(self._bar.task_ids[0], completed=done, rate=f"{rate:,.0f}/s")
        elif now - self._last_line >= 1.0 or done == total:
            self._last_line = now
            left = (total - done) / rate
            self.say(f"{done:>7,} of {total:,} tasks  {rate:,.0f}/s  {left:.0f} s left")

    def close(self) -> None:
        """Stop the bar."""
        if self._bar is not None:
            self._bar.stop()
            self._bar = None


def _bar(total: int) -> Progress:
    from rich import progress

    from coordq.interfaces.cli.views.console import EscapingConsole

    bar = progress.Progress(
        progress.TextColumn("auditing"),
        progress.BarColumn(None),
        progress.MofNCompleteColumn(),
        progress.TextColumn("{task.fields[rate]}"),
        progress.TimeRemainingColumn(compact=True),
        console=EscapingConsole(),
    )
    bar.add_task("", total=total, rate="")
    bar.start()
    return bar


def show_report(report: dict[str, Any]) -> None:
    """Print the report as text."""
    totals = report["totals"]
    root = report["folder"]
    if totals is None:
        print_text("", "No report: tasks were lost.", "", _delivery_line(report["delivery"]))
        return
    print_text("", "Most complex files")
    metrics = ("most_complex", "complexity_max", "complexity_mean", "functions", "code_lines")
    _print_metrics(totals["top_files"][:10], metrics, root)
    print_text("", "Most complex functions")
    metrics = ("name", "complexity", "lines", "depth", "parameters")
    _print_metrics(totals["top_functions"][:5], metrics, root)
    letters = report["dead_letters"]
    print_text("", f"{pluralize(len(letters), 'dead letter')}, each replaced by its fallback")
    for reason in letters[:SHOWN_MAX]:
        print_text(f"  {printable(reason.replace(root + os.sep, ''))}")
    print_text("", f"Flow: {report['flow']['state']}")
    print_text(*report["graph"].split("\n"))
    print_text("", _totals_line(totals), "", _delivery_line(report["delivery"]))
    print_text(f"conditions: {report['conditions']}, {report['seconds']} s")


def _print_metrics(items: list[dict[str, Any]], metrics: Sequence[str], root: str) -> None:
    """Print a table of files or functions: the path, a name, and numbers."""
    name, *numbers = metrics
    columns: Columns[dict[str, Any]] = (
        Column("File", lambda item: os.path.relpath(item["path"], root)),
        Column("Function", itemgetter(name)),
        *(
            Column(metric.replace("_", " ").capitalize(), partial(_number, metric), right=True)
            for metric in numbers
        ),
    )
    print_table(columns, items)


def _number(metric: str, item: dict[str, Any]) -> str:
    return f"{item[metric]:,}"


def _totals_line(totals: dict[str, Any]) -> str:
    complexity = totals["complexity_sum"] / max(1, totals["functions"])
    return (
        f"totals: {totals['files']:,} files ({totals['unparsed']} invalid), {totals['lines']:,}"
        f" lines ({totals['code_lines']:,} of code), {totals['functions']:,} functions"
        f" ({totals['complex_functions']:,} complex), {totals['classes']:,} classes, average"
        f" complexity {complexity:.2f}, docstring coverage"
        f" {totals['documented'] / max(1, totals['documentable']):.0%}, most imported"
        f" {', '.join(list(totals['imports'])[:5])}"
    )


def _delivery_line(delivery: dict[str, Any]) -> str:
    recovery = "no process killed"
    if delivery["killed"]:
        recovery = f"{delivery['recovered']} recovered after the kill"
    if delivery["recovered_s"] is not None:
        recovery += (
            f" (released in {delivery['released_s']} s, ended in {delivery['recovered_s']} s)"
        )
    return (
        f"delivery: {delivery['tasks']:,} tasks, {delivery['succeeded']:,} succeeded,"
        f" {delivery['skipped']:,} skipped, {delivery['dead_letters']} dead letters, {recovery},"
        f" {delivery['lost']} lost, {delivery['restarted']} restarted, {delivery['executed_twice']}"
        f" executed twice, {delivery['throughput_per_s']:,.0f} tasks/s, latency from enqueue to end"
        f" p50 {delivery['latency_p50_s']} s p99 {delivery['latency_p99_s']} s"
    )
