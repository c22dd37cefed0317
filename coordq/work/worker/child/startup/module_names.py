"""Makes the files of a worker's targets importable, and chooses their module names.

As with `python -m`, the current folder is importable. A file is imported under the name that its
application uses, so `myapp/tasks.py` becomes `myapp.tasks`. This keeps it from being imported
twice.

Some files have no such name, or have the name of a library. They are imported inside a generated
*private package*, which is named after their folder. As a result, a user's `redis.py` does not
shadow the library, two folders can each have an `echo.py`, and relative imports work.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from typing import Final

from coordq.base.content_hash import short_hash
from coordq.base.module_paths import APP

_IMPORTED_LATER: Final = ("cronsim", "pydantic", "redis", "tenacity")
"""Libraries that a worker imports lazily, and that the application's files must not shadow."""
_RELATIVE_IMPORT: Final = re.compile(rb"^[ \t]*from[ \t]+\.", re.MULTILINE)


def add_to_path(root: Path, files: Sequence[Path]) -> None:
    """Prepends a folder to `sys.path`, or appends it if it would shadow a library.

    The folder would shadow a library if one of its modules has the name of a standard library
    module, an imported module or a module that the worker imports lazily. The same applies if one
    of the target `files` has the name of any installed module.
    """
    if str(root) in sys.path:
        return
    names = {file.stem for file in root.glob("[!_]*.py")}
    names.update(file.parent.name for file in root.glob("*/__init__.py"))
    library_names = {*sys.stdlib_module_names, *sys.modules, *_IMPORTED_LATER}
    target_names = {file.stem for file in files if file.parent == root}
    possible_clashes = (names & library_names) | target_names
    hides_library = any(_folder_of(name) not in (None, root) for name in possible_clashes)
    if hides_library:
        sys.path.append(str(root))
    else:
        sys.path.insert(0, str(root))


def module_name(file: Path, root: Path | None) -> str:
    """Returns the module name under which to import a file.

    If possible, this is its dotted path from `root`, such as `myapp.tasks`. Otherwise the file is
    placed in a generated package, as the module docstring explains.
    """
    last = () if file.stem == "__init__" else (file.stem,)
    if root is not None:
        parts = (*file.parent.relative_to(root).parts, *last)
        needs_package = file.parent == root and _has_relative_imports(root)
        if parts and not needs_package and _folder_of(parts[0]) == root:
            return ".".join(parts)
    package = APP + short_hash(os.fsencode(file.parent))
    entry = str(file.parent / package)
    if entry not in sys.path:
        sys.path.append(entry)
    return ".".join((package, *last))


def _folder_of(name: str) -> Path | None:
    """Returns the folder in which `import name` finds its module.

    Returns None if there is no such module, and an empty path for a module without a file.
    """
    try:
        spec = None if "." in name else find_spec(name)
    except ValueError:  # The module is already imported, but has no spec.
        return Path()
    if spec is None:
        return None
    file = spec.origin if spec.has_location else None
    package_folders = spec.submodule_search_locations or ()
    place = next(iter(package_folders), file)
    return Path(place).parent.resolve() if place else Path()


def _has_relative_imports(folder: Path) -> bool:
    for file in folder.glob("*.py"):
        with suppress(OSError):
            if _RELATIVE_IMPORT.search(file.read_bytes()):
                return True
    return False


class _PrivatePackageFinder:
    """An import finder for private packages, which wrap files that have no importable name.

    Each private package is registered on `sys.path` as `<folder>/<package name>`. That path does
    not exist on disk, so other finders ignore it.

    Processes that `multiprocessing` spawns can import these packages too. They inherit `sys.path`,
    and get this finder when they import the main module.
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
