"""Works out the dotted path by which an application imports one of its files."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

APP: Final = "_coordq_app_"
"""The name prefix of the private packages into which a worker loads files.

The rest of each name is a hash of the path.
"""

_SCRIPTS: Final = ("__main__", "__mp_main__")
_PROJECT_FILES: Final = ("pyproject.toml", "setup.py", "manage.py")


def module_path(name: str) -> str:
    """Returns the dotted path of an imported module, such as `shop.tasks`.

    This is usually `name`. However, a script is named `__main__`, and a file that a worker loaded
    by path has a generated name. For these modules, returns the name that a normal import would
    use, so that all processes agree.
    """
    if name not in _SCRIPTS and not name.startswith(APP):
        return name
    module = sys.modules.get(name)
    spec = getattr(module, "__spec__", None)
    if name in _SCRIPTS and spec is not None and spec.name not in _SCRIPTS:
        return str(spec.name)  # The module was run with `python -m`.
    if not getattr(module, "__file__", None):
        return name  # The module has no file, as in an interactive session.
    file = Path(getattr(module, "__file__", "")).resolve()
    # Ignore the script's own folder, which Python puts first in `sys.path`. A worker does not add
    # that folder, and must arrive at the same module name.
    has_script_folder = name in _SCRIPTS and sys.path and Path(sys.path[0]).resolve() == file.parent
    root = import_root(file.parent, sys.path[1:] if has_script_folder else sys.path)
    packages = file.parent.relative_to(root).parts if root else ()
    if file.stem == "__init__":
        return ".".join(packages) or file.parent.name
    return ".".join((*packages, file.stem))


def import_root(folder: Path, search_path: Sequence[str] | None = None) -> Path | None:
    """Returns the folder that dotted names of modules in `folder` are relative to, or None.

    The search goes upwards and skips packages. It stops at the working directory, a folder on
    `sys.path`, a folder with a project file, or the parent of the outermost package (such as
    `src`).

    Args:
        search_path: The import path to use instead of `sys.path`.
    """
    here = Path.cwd()
    entries = sys.path if search_path is None else search_path
    known = {here, *(Path(entry).resolve() for entry in entries)}
    above_package = False
    for place in (folder, *folder.parents):
        is_package = (place / "__init__.py").is_file() and place.name.isidentifier()
        if is_package:
            if place == here and place != folder:
                return place
            above_package = True
            continue
        if place in known or any((place / name).is_file() for name in _PROJECT_FILES):
            return place
        if not place.name.isidentifier():
            return place if above_package else None
        # The first folder above a package is normally the import root. Keep climbing if that folder
        # is inside the working directory and contains Python files, because it is then probably a
        # package without an `__init__.py`.
        if above_package and not (place.is_relative_to(here) and any(place.glob("*.py"))):
            return place
    return None
