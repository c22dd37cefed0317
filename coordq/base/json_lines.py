"""Reads JSON Lines, the format of files with many tasks, messages or memory entries.

Splitting and parsing are separate steps, so that a caller can skip a line that is not valid.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final

from coordq.base.json_fields import read_json

SAMPLE_LINES: Final = 20
"""The number of lines that are read to tell whether a file has another format."""
_ARRAY_START: Final = re.compile(r"\s*\[\s*(\{|$)")
"""Matches the first line of a JSON array of objects: `[{...`, or `[` alone."""


def numbered_lines(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Yields the lines that are not blank, with their numbers.

    Raises:
        ValueError: If the lines are not JSON Lines. The message should follow the file's name.
    """
    # Files that were joined with `cat` have a byte order mark at the start of each part.
    stripped = (line.removeprefix("\ufeff").rstrip() for line in lines)
    numbered = ((number, line) for number, line in enumerate(stripped, 1) if line)
    sample = list(islice(numbered, SAMPLE_LINES))
    if sample:
        _check_format([line for _, line in sample])
    yield from chain(sample, numbered)


def parse_line(line: str) -> Any:
    """Parses one line. Raises ValueError."""
    try:
        return read_json(line)
    except json.JSONDecodeError as error:
        raise ValueError(f"it is not JSON at column {error.pos + 1}: {error.msg}") from error
    except ValueError as error:
        raise ValueError(f"it is not JSON: {error}") from error


def _check_format(lines: list[str]) -> None:
    """Rejects other formats as a whole, since some of their lines may be valid by accident.

    For example, the last item of an indented array has no comma after it.
    """
    first = lines[0]
    starts_with_json = _is_json(first)
    rule = "but it must be JSON Lines, with one object on each line"
    if _ARRAY_START.match(first) and (len(lines) == 1 or not starts_with_json):
        raise ValueError(f"it is a JSON array, {rule}. Convert it with `jq -c '.[]' FILE`")
    if first.lstrip() == "{":
        raise ValueError(f"it is indented JSON, {rule}. Convert it with `jq -c . FILE`")
    if not starts_with_json and not any(line.lstrip().startswith("{") for line in lines):
        raise ValueError(f'it looks like CSV or plain text, {rule}, such as {{"name": "Ada"}}')


def _is_json(line: str) -> bool:
    try:
        read_json(line)
    except ValueError:
        return False
    return True
