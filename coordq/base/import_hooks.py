"""Patches a module when the application imports it, since an eager import would slow startup."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import cache, wraps
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any


def once[**P](install: Callable[P, None]) -> Callable[P, None]:
    """Lets a function that applies patches run only once for the same arguments.

    With `functools.cache` alone, threads that call it at the same time would each run it.
    """
    lock = threading.RLock()
    cached: Any = cache(install)

    @wraps(install)
    def install_once(*args: P.args, **kwargs: P.kwargs) -> None:
        with lock:
            cached(*args, **kwargs)

    return install_once


@once
def when_imported(name: str, callback: Callable[[Any], None]) -> None:
    """Calls `callback(module)` once the module is imported, or immediately if it already is."""
    if name in sys.modules:
        callback(sys.modules[name])
    else:
        sys.meta_path.insert(0, _ImportHook(name, callback))


@dataclass(frozen=True)
class _ImportHook:
    name: str
    callback: Callable[[Any], None]

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name == self.name else None
        if spec is None or spec.loader is None:
            return None
        original = spec.loader

        def exec_module(module: Any) -> None:
            original.exec_module(module)
            # Python asks only the first hook for a module, so call the earlier hooks too.
            for hook in reversed(sys.meta_path.copy()):
                if isinstance(hook, _ImportHook) and hook.name == name:
                    hook.callback(module)

        loader: Any = copy(original)  # Modules in a zip file share one loader, so patch a copy.
        loader.exec_module = exec_module
        spec.loader = loader
        return spec
