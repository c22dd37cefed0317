"""Writes text to stdout and stderr so that it cannot control a terminal or forge a line.

Names, senders, errors and logs are untrusted. All plain output and all logs go through
`write_lines` or `write_text`; tables and live views go through `interfaces/cli/views/console.py`.
Both paths escape with `printable`. tests/lint/test_output.py checks that the package has no other
output path.
"""

from __future__ import annotations

import json
import re
import traceback
import unicodedata
from collections.abc import Callable, Iterable
from typing import Final, TextIO

Line = str | tuple[str, ...]
"""One line of output: a string, or a tuple of cells to be separated by tabs."""

CONTINUATION: Final = "  | "
"""The prefix of every line but the first in a multi-line error or log record."""
_NOT_PLAIN_ASCII: Final = re.compile("[^ -~]")


def printable(text: str, *, keep: str = "") -> str:
    r"""Returns `text` with escaped control characters, so that it cannot control the terminal.

    Args:
        keep: Characters that are not escaped, such as "\n".
    """
    if text.isprintable():
        return text

    def escape(match: re.Match[str]) -> str:
        character = match[0]
        # Escape with `ascii` rather than `str.encode`, because a codec may fail to load during
        # interpreter shutdown.
        return character if _is_safe(character, keep) else ascii(character)[1:-1]

    return _NOT_PLAIN_ASCII.sub(escape, text)


def printable_json(document: str) -> str:
    """Returns an equivalent JSON document with all unprintable characters escaped."""
    if document.isprintable():
        return document
    return _json_escape(document, keep=lambda character: _is_safe(character, "\n"))


def _json_escape(text: str, *, keep: Callable[[str], bool]) -> str:
    """Applies JSON escapes to characters outside printable ASCII, unless `keep` accepts them."""

    def escape(match: re.Match[str]) -> str:
        character = match[0]
        return character if keep(character) else json.dumps(character)[1:-1]

    return _NOT_PLAIN_ASCII.sub(escape, text)


def _is_safe(character: str, keep: str) -> bool:
    """Returns whether a character is printable, in `keep`, or a kind of space (Zs)."""
    return character.isprintable() or character in keep or unicodedata.category(character) == "Zs"


def continued_lines(text: str) -> list[str]:
    """Splits `text` into lines, and prefixes all but the first with CONTINUATION.

    The prefix stops untrusted text from using a line break to fake a separate message.
    """
    first, *rest = text.rstrip("\n").split("\n")
    return [first, *(CONTINUATION + line for line in rest)]


def traceback_lines(error: BaseException) -> list[str]:
    """Returns the lines of `error`'s traceback. All but the first start with CONTINUATION."""
    return continued_lines("".join(traceback.format_exception(error)))


def write_lines(lines: Iterable[Line], stream: TextIO) -> None:
    """Writes exactly one line for each item, and flushes.

    Escapes line breaks, other control characters, tabs inside cells, and characters that the
    stream's encoding lacks. Raises OSError or ValueError if the stream is closed.
    """
    _write("".join(f"{_escaped(line)}\n" for line in lines), stream)


def write_text(text: str, stream: TextIO) -> None:
    """Writes and flushes escaped text like `write_lines`, but preserves line breaks and tabs."""
    _write(printable(text, keep="\n\t"), stream)


def _write(text: str, stream: TextIO) -> None:
    encoding = getattr(stream, "encoding", None) or "utf-8"
    try:
        text.encode(encoding)
    except UnicodeEncodeError:
        # Escape the characters that the stream's encoding lacks. Use JSON's `\uXXXX` form, so that
        # JSON output stays valid.
        text = _json_escape(text, keep=lambda character: bool(character.encode(encoding, "ignore")))
    stream.write(text)
    stream.flush()


def _escaped(line: Line) -> str:
    return printable(line, keep="\t") if isinstance(line, str) else "\t".join(map(printable, line))
