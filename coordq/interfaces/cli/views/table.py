"""Prints tables, named values and JSON: in columns on a terminal, tab-separated in a pipe."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from shutil import get_terminal_size
from typing import TYPE_CHECKING, Any, Final

from coordq.base.terminal import Line, printable, write_lines
from coordq.interfaces.text_format import format_number, json_text

GAP: Final = 2
TRUNCATED_WIDTH_MIN: Final = 12
SHORT_TEXT_MAX: Final = 26
"""The length up to which a cell is kept on one line, which is enough for IDs and timestamps.

Longer cells wrap, so that they do not push other columns off the screen.
"""
NAME_WIDTH: Final = 48
"""A threshold for sharing out the terminal's spare width.

Columns that wrap their text are widened first, until they reach this many characters.
"""
CELL_MAX: Final = 512
"""The maximum number of characters shown in a cell."""

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.table import Table


@dataclass(frozen=True, slots=True)
class Column[T]:
    """A column of a table, and what happens to it when the terminal is too narrow."""

    title: str
    value: Callable[[T], str | int | Cell]
    """Returns the cell for a row's item. Integers are shown with thousands separators."""
    right: bool = False
    """Whether the column is right-aligned."""
    drop: int = 0
    """On a narrow terminal, columns with higher values are hidden first. 0 means never hide."""
    truncate: bool = False
    """Whether long values are truncated. Otherwise they wrap onto the next line."""
    truncated_min: int = TRUNCATED_WIDTH_MIN
    """The width below which this column should not be truncated.

    To make room for this width, less important columns (those with a higher `drop`) are hidden.
    """


@dataclass(frozen=True, slots=True)
class Cell:
    """A string with a rich style, which is applied only on a terminal."""

    text: str
    style: str = ""


type Columns[T] = Sequence[Column[T]]
Fields = list[tuple[str, str | Cell]]
"""The (label, value) pairs that `print_fields` prints."""


def failure_count(amount: int) -> Cell:
    """Returns a number that is red unless it is 0."""
    return Cell(format_number(amount), "red" if amount else "")


def on_terminal() -> bool:
    """Returns whether stdout is a terminal."""
    return sys.stdout.isatty()


def print_text(*lines: Line, err: bool = False) -> None:
    """Print one line for each argument; line breaks and control characters in it are escaped."""
    write_lines(lines, sys.stderr if err else sys.stdout)


def print_json(value: Any) -> None:
    """Print one JSON document, indented on a terminal. Takes objects with a `to_json`, too."""
    print_text(*json_text(value, indent=2 if on_terminal() else None).split("\n"))


def print_json_line(value: Any) -> None:
    """Print one document of a stream, on one line."""
    print_text(json_text(value))


def print_table[T](columns: Columns[T], items: Iterable[T], *, empty: str = "") -> None:
    """Print a table. On a terminal, print `empty` to stderr when there are no rows."""
    listed = list(items)
    if not on_terminal():
        print_text(tuple(column.title.lower() for column in columns))
        for item in listed:
            print_text(tuple(map(_plain, _cells(columns, item))))
    elif listed:
        print_rich(table(columns, listed))
    elif empty:
        print_text(empty, err=True)


def print_fields(fields: Iterable[tuple[str, str | Cell]]) -> None:
    """Prints (label, value) pairs, one per line."""
    if not on_terminal():
        for name, value in fields:
            print_text((name, _plain(value)))
        return
    grid = _borderless()
    grid.add_column(style="dim", overflow="fold")
    grid.add_column(overflow="fold")
    for name, value in fields:
        grid.add_row(_rich_text(name), _rich_text(value))
    print_rich(grid)


def print_block(title: str, text: str) -> None:
    """Print indented lines under a title."""
    print_text("", f"{title}:")
    for line in text.splitlines() or [""]:
        print_text(f"  {line}")


def print_branch(branches: str, name: Cell, note: str) -> None:
    """Prints one line of a tree drawing: the connecting lines, a name and a note."""
    after = f"  {note}" if note else ""
    if on_terminal():
        from coordq.interfaces.cli.views.console import styled

        print_rich(styled(branches, "dim") + styled(name.text, name.style) + styled(after, "dim"))
    else:
        print_text(f"{branches}{name.text}{after}")


def print_rich(renderable: RenderableType) -> None:
    """Prints a rich renderable, with control characters escaped."""
    from coordq.interfaces.cli.views.console import EscapingConsole

    EscapingConsole().print(renderable)


def table[T](columns: Columns[T], items: Iterable[T]) -> Table:
    """Returns a table for rich. It has no borders, so that people can copy from it."""
    from rich.cells import cell_len

    listed = [_cells(columns, item) for item in items]
    space = get_terminal_size().columns
    lengths = [[cell_len(_shown(row[index])) for row in listed] for index in range(len(columns))]
    widths = column_widths(columns, lengths, space)
    grid = _borderless()
    grid.show_header = True
    for index, width in widths.items():
        grid.add_column(
            _cut_or_wrap(columns[index].title, width, truncate=True),
            justify="right" if columns[index].right else "left",
            no_wrap=True,
            header_style="bold dim",
        )
    for row in listed:
        cells = []
        for index, width in widths.items():
            cells.append(_cut_or_wrap(row[index], width, truncate=columns[index].truncate))
        grid.add_row(*cells)
    return grid


def column_widths[T](
    columns: Columns[T], lengths: Sequence[Sequence[int]], space: int
) -> dict[int, int]:
    """Returns the widths of the columns that are shown, by their index.

    Rich's own layout is not used, because it lets one long value squeeze out all other columns.

    Args:
        columns: All columns of the table.
        lengths: For each column, the lengths of its cells.
        space: The width of the terminal.
    """
    pairs = list(zip(columns, lengths, strict=True))
    needed = [_width(column, cells) for column, cells in pairs]
    wanted = [max([len(column.title), *cells]) for column, cells in pairs]
    shown = fitting_columns(columns, needed, space)
    widths = {index: min(needed[index], wanted[index]) for index in shown}
    for index, column in enumerate(columns):
        if index in widths and column.truncate:
            _widen(columns, widths, index, min(wanted[index], column.truncated_min), space)
    free = _free_space(widths, space)

    def rank(index: int) -> tuple[bool, int]:
        return columns[index].truncate or widths[index] >= NAME_WIDTH, widths[index]

    # Hand out spare characters one at a time to the narrowest column, preferring columns that would
    # otherwise wrap.
    for _ in range(free):
        if too_narrow := [index for index in widths if widths[index] < wanted[index]]:
            widths[min(too_narrow, key=rank)] += 1
    # If even the essential columns do not fit, the widest ones shrink.
    for _ in range(-free):
        widest = max(widths, key=lambda index: widths[index])
        widths[widest] = max(2, widths[widest] - 1)
    return widths


def _free_space(widths: dict[int, int], space: int) -> int:
    return space - sum(widths.values()) - GAP * (len(widths) - 1)


def _widen[T](
    columns: Columns[T], widths: dict[int, int], index: int, width: int, space: int
) -> None:
    """Widens a column up to `width`, hiding less important columns if necessary."""
    missing = width - widths[index]
    lesser = [other for other in widths if columns[other].drop > columns[index].drop]
    lesser.sort(key=lambda other: columns[other].drop)
    while lesser and _free_space(widths, space) < missing:
        del widths[lesser.pop()]
    widths[index] += max(0, min(missing, _free_space(widths, space)))


def _cells[T](columns: Columns[T], item: T) -> list[str | Cell]:
    values = (column.value(item) for column in columns)
    return [format_number(value) if isinstance(value, int) else value for value in values]


def _width[T](column: Column[T], lengths: Sequence[int]) -> int:
    """Returns the smallest width that a column needs, in characters."""
    if column.truncate:
        return max(len(column.title), TRUNCATED_WIDTH_MIN)
    short = (length if length <= SHORT_TEXT_MAX else TRUNCATED_WIDTH_MIN for length in lengths)
    return max([len(column.title), *short])


def _cut_or_wrap(cell: str | Cell, width: int, *, truncate: bool) -> RenderableType:
    """Fits a cell into `width` characters by truncating or wrapping it."""
    from rich.cells import cell_len, chop_cells, set_cell_size
    from rich.console import Group

    text = _shown(cell)
    style = cell.style if isinstance(cell, Cell) else ""
    lines = [text]
    if cell_len(text) > width:
        lines = [set_cell_size(text, width - 1) + "…"] if truncate else chop_cells(text, width)
    return Group(*(_rich_text(Cell(line, style)) for line in lines))


def _shown(cell: str | Cell) -> str:
    text = _plain(cell)
    return text if len(text) <= CELL_MAX else text[: CELL_MAX - 1] + "…"


def fitting_columns[T](columns: Columns[T], widths: Sequence[int], space: int) -> list[int]:
    """Indexes of the columns that fit into `space` characters."""
    kept = list(range(len(columns)))
    while sum(widths[index] + GAP for index in kept) - GAP > space:
        least_important = max(kept, key=lambda index: columns[index].drop)
        if not columns[least_important].drop:
            break
        kept.remove(least_important)
    return kept


def _borderless() -> Table:
    from rich.table import Table

    return Table(box=None, show_header=False, pad_edge=False, padding=(0, GAP, 0, 0))


def _rich_text(cell: str | Cell) -> RenderableType:
    from coordq.interfaces.cli.views.console import styled

    return styled(_plain(cell), style=cell.style if isinstance(cell, Cell) else "")


def _plain(cell: str | Cell) -> str:
    return printable(cell.text if isinstance(cell, Cell) else cell)
