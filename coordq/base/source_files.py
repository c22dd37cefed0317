"""Finds the source files of modules, and tells those of libraries from the application's."""

from __future__ import annotations

import sysconfig
from typing import Final

_STANDARD_LIBRARY: Final = sysconfig.get_path("stdlib")


def file_of(module: object) -> str:
    """Returns a module's source file or "", without triggering the import of a lazy module."""
    try:
        path = object.__getattribute__(module, "__dict__").get("__file__")
    except AttributeError:
        return ""
    return path if isinstance(path, str) and path.endswith(".py") else ""


def is_library(path: str) -> bool:
    """Returns whether a source file is installed, or is part of the standard library."""
    is_installed = "/site-packages/" in path or "/dist-packages/" in path
    return is_installed or path.startswith(_STANDARD_LIBRARY)
