"""Updates all generated files, or checks that they are up to date."""

from __future__ import annotations

import argparse
import shutil
import sys
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
GENERATORS: Final = ("sync_client", "task_options", "lua_codes", "reference", "docs")
"""The sync client comes first, because later generators import the package.

The docs come last, because their index has the titles of the pages of the reference.
"""


def outdated_files(generator: str) -> dict[Path, str | None]:
    """Returns the new text of each file that is out of date, or None if it must be deleted."""
    wanted: Mapping[Path, str | None] = import_module(f"generators.{generator}").generate()
    return {
        path: text
        for path, text in wanted.items()
        if text != (path.read_text() if path.exists() else None)
    }


def write(path: Path, text: str | None) -> None:
    """Writes a file, or deletes it and a package that is then empty."""
    if text is not None:
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return
    path.unlink()
    if path.suffix == ".py" and not any(path.parent.glob("*.py")):
        shutil.rmtree(path.parent)


def main() -> None:
    """Runs the generators in order."""
    parser = argparse.ArgumentParser(prog="scripts/generate", description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if a file is out of date")
    parser.add_argument("--only", choices=GENERATORS, help="run only this generator")
    options = parser.parse_args()

    for generator in [options.only] if options.only else GENERATORS:
        outdated = outdated_files(generator)
        if options.check and outdated:
            names = ", ".join(str(path.relative_to(ROOT)) for path in outdated)
            sys.exit(f"Out of date: {names}. Edit their sources, and run scripts/generate.")
        for path, text in outdated.items():
            write(path, text)


if __name__ == "__main__":
    main()
