"""Computes the default release name, which is a hash of the application's source code."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Final

from coordq.base.content_hash import short_hash
from coordq.base.source_files import file_of, is_library
from coordq.work.handlers.agent import Agent, handlers_and_listeners
from coordq.work.handlers.catalog_entry import module_of

HASH_LENGTH: Final = 8


def hash_of_code(agents: Iterable[Agent]) -> str:
    """Returns a hash of the application's source files, which ignores where they are installed.

    Every loaded package counts as part of the application, except installed libraries that define
    no handlers. All of the application's files are hashed, even those not imported yet, because a
    handler may import them later.
    """
    handlers = (handler for agent in agents for handler in handlers_and_listeners(agent))
    with_handlers = {module_of(handler).partition(".")[0] for handler in handlers}
    digests: set[str] = set()
    for name, module in list(sys.modules.items()):
        package = name.partition(".")[0]
        if package not in {"coordq", "__main__"} and (path := file_of(module)):
            digests.update(_module_digests(path, has_handlers=package in with_handlers))
    return short_hash(repr(sorted(digests)).encode())[:HASH_LENGTH]


def _module_digests(path: str, *, has_handlers: bool) -> tuple[str, ...]:
    if is_library(path) and not has_handlers:
        return ()
    file = Path(path)
    return _package_digests(file.parent) if file.name == "__init__.py" else (_digest(file),)


@cache
def _package_digests(folder: Path) -> tuple[str, ...]:
    digests = list(map(_digest, folder.glob("*.py")))
    for inner in folder.glob("*/__init__.py"):
        if not inner.parent.is_symlink():  # A symlink could cause endless recursion.
            digests += _package_digests(inner.parent)
    return tuple(digests)


@cache
def _digest(file: Path) -> str:
    """Returns a file's name and content hash. Omits the folder, which differs between machines."""
    try:
        return f"{file.name} {short_hash(file.read_bytes())}"
    except OSError:  # The module may be inside a zip file.
        return file.name
