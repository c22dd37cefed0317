"""Writes text to stdout and stderr so that it cannot control a terminal or forge a line.

Names, senders, errors and logs are written by others. All plain output and all logs go through
`write_lines`; tables and live views go through `interfaces/cli/views/console.py`. Both escape with
`printable`. tests/lint/test_output.py checks that the package has no other way.
"""

from __future__ import annotations

import json
import re
import traceback
import unicodedata
from collections.abc import Iterable
from typing import Final, TextIO

Line = str | tuple[str, ...]
"""One line: a text, or cells that are separated by tabs."""

CONTINUATION: Final = "  | "
"""Begins each further line of an error or a log record."""
_NOT_PLAIN_ASCII: Final = re.compile("[^ -~]")


def printable(text: str, *, keep: str = "") -> str:
    r"""`text` with escaped control characters, so that it cannot control the terminal.

    keep: characters that are not escaped, such as "\n".
    """
    if text.isprintable():
        return text
    return _NOT_PLAIN_ASCII.sub(
        lambda one: one[0] if _is_safe(one[0], keep) else one[0].encode("unicode_escape").decode(),
        text,
    )


def printable_json(document: str) -> str:
    """The same JSON document, with JSON's escapes for all that `printable` would escape."""
    if document.isprintable():
        return document
    return _NOT_PLAIN_ASCII.sub(
        lambda one: one[0] if _is_safe(one[0], "\n") else json.dumps(one[0])[1:-1], document
    )


def _is_safe(character: str, keep: str) -> bool:
    return character.isprintable() or character in keep or unicodedata.category(character) == "Zs"


def continued_lines(text: str) -> list[str]:
    """The lines of `text`; all but the first are marked, so that none looks like a new message."""
    first, *rest = text.rstrip("\n").split("\n")
    return [first, *(CONTINUATION + line for line in rest)]


def traceback_lines(error: BaseException) -> list[str]:
    """The traceback of `error`, marked as by `continued_lines`."""
    return continued_lines("".join(traceback.format_exception(error)))


def write_lines(lines: Iterable[Line], stream: TextIO) -> None:
    """Write exactly one line for each item, and flush.

    Escapes line breaks, other control characters, tabs inside cells, and characters that the
    stream's encoding lacks. Raises OSError or ValueError if the stream is closed.
    """
    encoding = getattr(stream, "encoding", None) or "utf-8"
    text = "".join(f"{_escaped(line)}\n" for line in lines)
    try:
        text.encode(encoding)
    except UnicodeEncodeError:  # JSON's escapes, because a line may be a JSON document
        text = _NOT_PLAIN_ASCII.sub(
            lambda one: one[0] if one[0].encode(encoding, "ignore") else json.dumps(one[0])[1:-1],
            text,
        )
    stream.write(text)
    stream.flush()


def _escaped(line: Line) -> str:
    return printable(line, keep="\t") if isinstance(line, str) else "\t".join(map(printable, line))
