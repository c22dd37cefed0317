"""Preserves symlinks in a fleet's paths, so that new processes follow a deploy.

A deploy often unpacks a release into a new folder and points the symlink `current` at it. However,
the kernel and pip resolve symlinks, so the working directory and the shebang of the `coordq` script
name the release that was current at startup. These functions put the symlink back.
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
    """Returns the absolute path of a fleet file's folder, without resolving symlinks."""
    return file.parent if file.is_absolute() else _working_directory() / file.parent


def _working_directory() -> Path:
    real = Path.cwd()
    with suppress(OSError):
        entered = Path(settings.shell_directory())
        if entered.is_absolute() and entered != real and entered.samefile(real):
            return entered
    # $PWD does not show which symlink led to the working directory, perhaps because no shell
    # started this process. Search the parent folders for a `current` symlink that leads here.
    return _through(real, [folder / CURRENT for folder in real.parents])


def through_links(path: str, folder: Path) -> str:
    """Rewrites a path such as `releases/42/app` to `current/app`, if `current` links there.

    A path that is not behind such a symlink is returned unchanged.

    Args:
        folder: The result of `fleet_folder`. Symlinks are searched for in this path and in the path
            of the running program.
    """
    program = _working_directory() / sys.argv[0]
    linked = _through(Path(path), [folder, *folder.parents, *program.parents])
    return path if linked == Path(path) else str(linked)


def _through(path: Path, candidates: list[Path]) -> Path:
    """Rewrites `path` to go through a symlink, such as `releases/42/app` to `current/app`.

    Uses the first of the `candidates` that links to `path` or to a parent folder. If none does,
    returns `path` unchanged.
    """
    for link in candidates:
        if link.is_symlink() and path.is_relative_to(target := os.path.realpath(link)):
            return link / path.relative_to(target)
    return path


def current_python(python: str) -> str:
    """Resolves the symlinks in the folder of a Python executable.

    For example, `current/venv/bin/python` becomes `releases/42/venv/bin/python`. A process started
    with this path stays on release 42 even if a deploy repoints `current`. The file `python` itself
    is not resolved, because it links to a file outside the virtual environment.
    """
    folder, name = os.path.split(python)
    return str(Path(folder).resolve() / name) if folder else python
