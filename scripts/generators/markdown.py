"""Turns docstrings and help texts into Markdown that reads the same on GitHub and in the site."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable
from typing import Final

CODE_SPAN: Final = r"``.+?``|`[^`]*`"
EMPHASIS: Final = r"(?<![\w*\"'/.])(?P<stars>\*\*?)(?=[A-Za-z`])[^*]+(?<=\S)(?P=stars)(?![\w*])"
SPECIAL: Final = re.compile(
    rf"(?P<markup>{CODE_SPAN}|{EMPHASIS})|<(?=\S)|[*\[\]]|(?<!\w)_+(?=\w)", re.DOTALL
)
"""What would begin a tag, an emphasis or a link. Code and intended emphasis stay as they are."""
FENCED_BLOCK: Final = re.compile(r"^( *```.*?^ *```)$", re.DOTALL | re.MULTILINE)
INDENTED_BLOCK: Final = re.compile(r"(?:\A|(?<=\n\n)|(?<=:\n))((?:    .*(?:\n+|\Z))+)")


def slug(heading: str) -> str:
    """Returns the anchor that GitHub gives a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def headings(page: str) -> list[str]:
    """Returns the headings of a page, without the comments in its blocks of code."""
    return re.findall(r"^#+ (.*)$", FENCED_BLOCK.sub("", page), re.MULTILINE)


def joined(parts: Iterable[str]) -> str:
    """Returns the parts that are not empty, as paragraphs."""
    return "\n\n".join(part for part in parts if part)


def fenced(code: str, language: str = "text") -> str:
    """Returns a block of code."""
    return f"```{language}\n{textwrap.dedent(code).strip('\n')}\n```"


def escaped(text: str) -> str:
    """Returns text in which Markdown finds no links, tags or emphasis outside of backticks."""

    def escape(found: re.Match[str]) -> str:
        if found["markup"]:
            return found["markup"]
        return "&lt;" if found[0] == "<" else "".join(f"\\{sign}" for sign in found[0])

    return SPECIAL.sub(escape, text)


def prose(text: str) -> str:
    """Returns the text of a docstring as Markdown. Its indented lines become blocks of code."""
    parts = []
    for index, part in enumerate(FENCED_BLOCK.split(text)):
        if index % 2:
            parts.append(part)
            continue
        for position, piece in enumerate(INDENTED_BLOCK.split(part)):
            parts.append(fenced(piece) if position % 2 else escaped(piece.strip("\n")))
    # The site finds a list only after an empty line.
    return re.sub(r":\n(?=- )", ":\n\n", joined(parts))


def item(term: str, text: str) -> str:
    """Returns an item of a list. `text` is Markdown, and may have several paragraphs."""
    if not text:
        return f"- {term}"
    first_line, _, rest = text.partition("\n")
    has_paragraphs = "\n\n" in text
    lines = f"- {term}: {first_line}\n{textwrap.indent(rest, '    ')}".rstrip()
    return f"{lines}\n" if has_paragraphs else lines


def listed(items: Iterable[str]) -> str:
    """Returns a list of the items. The site needs empty lines around an item with paragraphs."""
    lines = "\n".join(f"\n{one}" if one.endswith("\n") else one for one in items)
    return lines.replace("\n\n\n", "\n\n").strip("\n")
