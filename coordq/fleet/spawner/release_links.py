"""Keeps the links in the paths of a fleet, so that new processes follow a deploy that moves one.

A deploy often unpacks a release into a folder of its own, and then points the link `current` to
it. But the kernel and pip resolve such a link: the working directory, and the Python in the first
line of the program `coordq`, name the release that was current at the start.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordq.base import settings

CURRENT: Final = "current"


def fleet_folder(file: Path) -> Path:
    """Returns the absolute path of a fleet file's folder, with the links that lead to it."""
    return file.parent if file.is_absolute() else _working_directory() / file.parent


def _working_directory() -> Path:
    real = Path.cwd()
    with suppress(OSError):
        entered = Path(settings.shell_directory())
        if entered.is_absolute() and entered != real and entered.samefile(real):
            return entered
    # Only a shell says through which link it has entered a folder, so look for the usual one.
    return _through(real, [folder / CURRENT for folder in real.parents])


def through_links(path: str, folder: Path) -> str:
    """Returns a path within a release by way of its link, and any other path as it is.

    Args:
        folder: The result of `fleet_folder`. The links in it count, and those by which this
            program was started.
    """
    program = _working_directory() / sys.argv[0]
    linked = _through(Path(path), [folder, *folder.parents, *program.parents])
    return path if linked == Path(path) else str(linked)


def _through(path: Path, candidates: list[Path]) -> Path:
    """Returns `path` by way of the first candidate that is a link to a folder above it."""
    for link in candidates:
        if link.is_symlink() and path.is_relative_to(target := os.path.realpath(link)):
            return link / path.relative_to(target)
    return path


def current_python(python: str) -> str:
    """Returns a Python in the release that is current now, which a process then keeps for life.

    The file itself is not resolved, because that would lead out of its virtual environment.
    """
    folder, name = os.path.split(python)
    return str(Path(folder).resolve() / name) if folder else python
