"""Finds the functions that a live process has replaced, without a list of coordq's patches.

`describe_process` runs inside a worker, and notes where the code of each function comes from. Run
as a program, this file compares such a description with a fresh interpreter.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import json
import pkgutil
import re
import sys
import warnings
from collections.abc import Iterator
from functools import partial
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any, TypedDict

OBJECT_NAMES = {asyncio.AbstractEventLoop: "loop", SourceFileLoader: "loader"}
"""What the page calls the single objects that get a patch."""


class Description(TypedDict):
    """Each dictionary maps the name of a function to its origin."""

    standard: dict[str, str]
    """The functions and methods of the standard library."""
    libraries: dict[str, str]
    """The functions and methods of other libraries whose code is coordq's."""
    instances: dict[str, str]
    """The methods of the standard library that are hidden by an attribute of a single object."""


def is_standard(name: str) -> bool:
    return re.split(r"[.:]", name)[0] in sys.stdlib_module_names


def origin_of(value: Any) -> str:
    """Returns the module and name of a callable's code, which `functools.wraps` cannot hide."""
    if type(value) is partial:
        return origin_of(value.func)
    if type(value) in {staticmethod, classmethod} or inspect.ismethod(value):
        return origin_of(value.__func__)
    if type(value) is property:
        return origin_of(value.fget)
    if inspect.isfunction(value):
        return f"{value.__globals__.get('__name__')}:{value.__code__.co_qualname}"
    if inspect.isbuiltin(value) and value.__module__ is None:  # a method of an object written in C
        return f"{type(value.__self__).__module__}:{value.__qualname__}"
    named = value if inspect.isclass(value) or inspect.isbuiltin(value) else type(value)
    return f"{named.__module__}:{named.__qualname__}"


def _is_function(value: object) -> bool:
    return callable(value) or type(value) in {classmethod, property}


def _is_backport(value: object) -> bool:
    """typing_extensions patches `typing` in every program that uses pydantic."""
    return origin_of(value).startswith("typing_extensions:")


def _namespaces() -> Iterator[tuple[str, Any]]:
    """Yields each imported module, and each class that it defines, with a name for `pkgutil`."""
    for name, module in sys.modules.copy().items():
        if not inspect.ismodule(module) or module.__name__ != name:
            continue
        yield f"{name}:", module
        for key, value in vars(module).copy().items():
            if issubclass(type(value), type) and value.__module__ == name:
                yield f"{name}:{key}.", value


def _hidden_methods() -> Iterator[tuple[str, Any]]:
    for instance in gc.get_objects():
        kind = type(instance)
        bases = [base for base in kind.__mro__[:-1] if is_standard(str(base.__module__))]
        if not bases or not kind.__dictoffset__ or issubclass(kind, type | ModuleType):
            continue
        for key, value in dict(getattr(instance, "__dict__", {})).items():
            if any(callable(vars(base).get(key)) for base in bases):
                names = (name for base, name in OBJECT_NAMES.items() if issubclass(kind, base))
                yield f"{next(names, kind)}.{key}", value


def describe_process() -> Description:
    found = Description(standard={}, libraries={}, instances={})
    for prefix, namespace in _namespaces():
        is_ours = prefix.startswith(("coordq", "_coordq_app_", "tests.", "__main__"))
        for key, value in vars(namespace).copy().items():
            if is_ours or not _is_function(value):
                continue
            if is_standard(prefix) and not _is_backport(value):
                found["standard"][prefix + key] = origin_of(value)
            elif origin_of(value).startswith("coordq."):
                found["libraries"][prefix + key] = origin_of(value)
    for name, value in _hidden_methods():
        # The standard library hides some of its own methods, such as those of a Condition.
        if callable(value) and not is_standard(origin_of(value)) and not _is_backport(value):
            found["instances"][name] = origin_of(value)
    return found


def _is_replaced(name: str, origin: str) -> bool:
    module, _, path = name.partition(":")
    owner, _, key = path.rpartition(".")
    namespace = pkgutil.resolve_name(f"{module}:{owner}")
    original = inspect.getattr_static(namespace, key, None)
    return _is_function(original) and origin_of(original) != origin


if __name__ == "__main__":
    warnings.simplefilter("ignore")  # Some modules are deprecated.
    standard = json.loads(Path(sys.argv[1]).read_text())["standard"]
    # Import all modules first, because some replace the functions of others.
    for module_name in dict.fromkeys(name.partition(":")[0] for name in standard):
        __import__(module_name)
    json.dump([name for name in standard if _is_replaced(name, standard[name])], sys.stdout)
