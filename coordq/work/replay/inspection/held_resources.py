"""Finds out whether a waiting handler holds a lock or a connection that other tasks may need.

Such a handler must not wait in the run cache, where it would keep holding the resource.

The answer is a guess, based on the names of open context managers. A wrong guess only costs time.
After a false positive, the run is replayed needlessly. After a false negative, the run keeps its
resource until it is evicted from the cache.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from itertools import zip_longest
from types import FunctionType, MethodType
from typing import Any, Final

from coordq.work.replay.inspection.asyncio_tasks import function_name, stack_of

_LOCKS: Final = ("Lock", "Semaphore", "CapacityLimiter")
"""The class name suffixes of locks, including the locks of anyio, filelock and redis-py."""
_RESOURCE_PACKAGES: Final = (
    "aiomysql.",
    "aiosqlite.",
    "asyncpg.",
    "coordq.coordination.consensus.",
    "coordq.fleet.breakers.",
    "psycopg.",
    "psycopg_pool.",
    "sqlalchemy.",
)
"""The packages whose context managers hold something that other tasks may be waiting for.

Examples are a connection, a transaction, a leadership or a circuit breaker's trial call.
"""
_NESTED_MANAGERS_MAX: Final = 5


def holds_resource(task: asyncio.Task[Any]) -> bool:
    """Returns whether a paused asyncio task is inside the `with` block of a lock or connection."""
    return any(
        _has_open_resource(coroutine)
        for coroutine, frame in stack_of(task)
        if not function_name(frame).startswith("coordq.work.")  # Ignore the worker's own locks.
    )


def _has_open_resource(coroutine: object, depth: int = 0) -> bool:
    for manager in _open_managers(coroutine):
        if _is_resource(manager):
            return True
        if any(_has_open_resource(inner, depth + 1) for inner in _wrapped_by(manager, depth)):
            return True
    return False


def _open_managers(coroutine: object) -> Iterator[object]:
    """Yields the context managers of the `with` blocks that a coroutine or generator is in."""
    values = gc.get_referents(coroutine)
    for value, following in zip_longest(values, values[1:]):
        if type(value) is MethodType and _is_exit(value.__func__, value.__self__):
            yield value.__self__
        elif type(value) is FunctionType and _is_exit(value, following):
            # A `with` block stores the unbound `__exit__` function and its context manager as two
            # consecutive values.
            yield following


def _is_exit(function: object, manager: object) -> bool:
    return any(function is getattr(type(manager), name, None) for name in ("__aexit__", "__exit__"))


def _is_resource(manager: Any) -> bool:
    """Returns whether a context manager holds something that other tasks may need, like a lock."""
    if type(manager).__module__ == "contextlib" and hasattr(manager, "gen"):
        frame = getattr(manager.gen, "ag_frame", None) or getattr(manager.gen, "gi_frame", None)
        return frame is not None and function_name(frame).startswith(_RESOURCE_PACKAGES)
    return any(
        kind.__name__.endswith(_LOCKS) or f"{kind.__module__}.".startswith(_RESOURCE_PACKAGES)
        for kind in type(manager).__mro__
    )


def _wrapped_by(manager: object, depth: int) -> tuple[object, ...]:
    """Returns the generator of a `contextmanager`, or the entries of an `ExitStack`."""
    if type(manager).__module__ != "contextlib" or depth >= _NESTED_MANAGERS_MAX:
        return ()
    return (getattr(manager, "gen", None), *getattr(manager, "_exit_callbacks", ()))
