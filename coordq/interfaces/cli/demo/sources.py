"""Finds the Python files for the audit demo."""

from __future__ import annotations

import os
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from coordq.errors import InvalidOption

SKIPPED_FOLDERS: Final = frozenset(
    {"site-packages", "dist-packages", "node_modules", "__pycache__"}
)


def find_sources(path: Path | None, limit: int | None = None) -> list[Path]:
    """The Python files in `path`, by default those of Python's standard library.

    Skips installed packages, caches and hidden folders. Raises InvalidOption if there are no files.
    """
    root = path if path is not None else Path(sysconfig.get_path("stdlib"))
    if not root.exists():
        raise InvalidOption(f"There is no folder {str(root)!r} to audit.", option="path")
    found = [root.resolve()] if root.is_file() else sorted(_walk(root.resolve()))
    if not found:
        raise InvalidOption(f"There is no Python file in {str(root)!r}.", option="path")
    return found[: limit or None]


def _walk(root: Path) -> Iterator[Path]:
    for folder, subfolders, names in os.walk(root):
        subfolders[:] = [
            name for name in subfolders if name not in SKIPPED_FOLDERS and not name.startswith(".")
        ]
        yield from (Path(folder, name) for name in names if name.endswith(".py"))
