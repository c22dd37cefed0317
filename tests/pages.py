"""The pages of the documentation, for tests that run their examples."""

from __future__ import annotations

from pathlib import Path

DOCS = Path(__file__).parents[1] / "docs"


def read_page(name: str) -> str:
    """The text of a page, such as `agents/memory`."""
    return (DOCS / f"{name}.md").read_text()
