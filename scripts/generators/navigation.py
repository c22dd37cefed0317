"""Reads the navigation in mkdocs.yml, from which the index and llms.txt list the pages."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import yaml

from generators.markdown import headings

ROOT: Final = Path(__file__).resolve().parents[2]


def navigation() -> dict[str, list[Any]]:
    """Returns the parts of the manual. An entry of a part is a page, or a named list of pages."""
    _index, *parts = yaml.safe_load((ROOT / "mkdocs.yml").read_text())["nav"]
    return {title: entries for part in parts for title, entries in part.items()}


def pages_in(entries: list[Any]) -> Iterator[str]:
    """Yields the pages of a part, relative to docs/. The site has the checkout below source/."""
    for entry in entries:
        if isinstance(entry, str):
            yield re.sub(r"^source/", "../", entry)
        else:
            yield from pages_in(*entry.values())


def title_of(page: str) -> str:
    """Returns the first heading of a page."""
    return headings((ROOT / "docs" / page).read_text())[0]


def list_of_pages() -> str:
    """Returns a link to each page by part. A folder's README stands for the pages beside it."""
    sections = []
    for part, entries in navigation().items():
        pages = list(pages_in(entries))
        readmes = [page for page in pages if page.endswith("/README.md")]
        folders = tuple(page.removesuffix("README.md") for page in readmes)
        shown = [page for page in pages if page in readmes or not page.startswith(folders)]
        links = (f"- [{title_of(page)}]({page})" for page in shown)
        sections += [f"## {part}", "\n".join(links)]
    return "\n\n".join(sections)
