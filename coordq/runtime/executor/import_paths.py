"""Decides under which name a worker's file is imported, and what that needs on `sys.path`.

A file gets the name by which its application imports it (`myapp/tasks.py` is `myapp.tasks`), so
that it runs once. A file without such a name, or whose name belongs to a library, is imported from
a *private package* that is named after its folder.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from typing import Final

from coordq.content_hash import short_hash

APP: Final = "_coordq_app_"
"""The prefix of the names of private packages; a digest of the folder's path follows."""

_PROJECT_FILES: Final = ("pyproject.toml", "setup.py", "manage.py")
_RELATIVE_IMPORT: Final = re.compile(rb"^[ \t]*from[ \t]+\.", re.MULTILINE)


def import_root(folder: Path) -> Path | None:
    """The folder from which the modules in `folder` are named; None outside of any application.

    It is the nearest one that is no package and is the current folder, is on `sys.path`, has a
    project file, or holds the outermost package (as `src` does).
    """
    here = Path.cwd()
    known = {here, *(Path(entry).resolve() for entry in sys.path)}
    above_package = False
    for place in (folder, *folder.parents):
        if (place / "__init__.py").is_file() and place.name.isidentifier():
            if place == here != folder:
                return place
            above_package = True
            continue
        if place in known or any((place / name).is_file() for name in _PROJECT_FILES):
            return place
        if not place.name.isidentifier():
            return place if above_package else None
        # Below the current folder, one with modules is a package even without `__init__.py`.
        if above_package and not (place.is_relative_to(here) and any(place.glob("*.py"))):
            return place
    return None


def add_to_path(root: Path, files: Sequence[Path]) -> None:
    """Put a folder first on `sys.path`, as `python -m` does; last if it would hide a library.

    That is so if it has a module with the name of a standard or already imported one, or if one of
    the worker's `files` in it has the name of anything that is installed.
    """
    if str(root) in sys.path:
        return
    names = {file.stem for file in root.glob("[!_]*.py")}
    names.update(file.parent.name for file in root.glob("*/__init__.py"))
    taken = (names & {*sys.stdlib_module_names, *sys.modules}) | {
        file.stem for file in files if file.parent == root
    }
    hides = any(_folder_of(name) not in (None, root) for name in taken)
    sys.path.insert(len(sys.path) if hides else 0, str(root))


def module_name(file: Path, root: Path | None) -> str:
    """The name that imports a file: its own below `root`, else one in a private package."""
    last = () if file.stem == "__init__" else (file.stem,)
    if root is not None:
        parts = (*file.parent.relative_to(root).parts, *last)
        needs_package = file.parent == root and _has_relative_imports(root)
        if parts and not needs_package and _folder_of(parts[0]) == root:
            return ".".join(parts)
    package = APP + short_hash(os.fsencode(file.parent))
    if (entry := str(file.parent / package)) not in sys.path:
        sys.path.append(entry)
    return ".".join((package, *last))


def _folder_of(name: str) -> Path | None:
    """The folder in which `import name` finds its module; None if it finds none."""
    try:
        spec = None if "." in name else find_spec(name)
    except ValueError:  # imported, but not from a file
        return Path()
    if spec is None:
        return None
    place = next(iter(spec.submodule_search_locations or ()), spec.has_location and spec.origin)
    return Path(place).parent.resolve() if place else Path()


def _has_relative_imports(folder: Path) -> bool:
    for file in folder.glob("*.py"):
        with contextlib.suppress(OSError):
            if _RELATIVE_IMPORT.search(file.read_bytes()):
                return True
    return False


class _PrivatePackageFinder:
    """Finds a private package by its entry on `sys.path`: `<folder>/<name of the package>`.

    No such path exists, so other imports ignore it. `multiprocessing` gives `sys.path` to the
    processes that it spawns, and imports the main module there, and with it this finder.
    """

    @staticmethod
    def find_spec(name: str, _path: object = None, _target: object = None, /) -> ModuleSpec | None:
        if not name.startswith(APP):
            return None
        for entry in map(Path, sys.path):
            if entry.name == name:
                init = entry.with_name("__init__.py")
                if init.is_file():
                    return spec_from_file_location(name, init)
                spec = ModuleSpec(name, None, is_package=True)
                spec.submodule_search_locations = [str(entry.parent)]
                return spec
        return None


sys.meta_path.append(_PrivatePackageFinder)
