"""Tells the objects of one run from those that outlive it, which other tasks may use too."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from functools import cache, cached_property
from types import CodeType, CoroutineType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from coordq.integrations.agent_core.snapshots import SCALARS, is_own_module
from coordq.work.handlers.catalog_entry import module_of
from coordq.work.handlers.context import Context
from coordq.work.handlers.injection import worker_values
from coordq.work.replay.current import current_context

# ruff: noqa: SLF001 - `Context` has no public names for its handler and its run

VISITED_MAX: Final = 20_000
"""The most objects that a search visits."""
_NOT_FOLLOWED: Final = ModuleType, FrameType, CoroutineType, GeneratorType
_CACHED_FUNCTION: Final = type(cache(id))
_SCHEDULERS: Final = ("coordq", "asyncio", "_asyncio", "_contextvars", "threading", "uvloop")
"""The packages whose objects lead to running code, and so to the objects of a run."""

_first_users: Final[dict[int, tuple[ref[Any], Callable[[], object]]]] = {}
"""Records which handler run first used each agent context object, keyed by the object's `id()`.

Each value holds weak references to the object and to that run's `ctx`.
"""


class Lifetimes:
    """What one run knows about the objects of its process."""

    def __init__(self, ctx: Context[Any]) -> None:
        handler = ctx._handler
        self.package = module_of(handler).partition(".")[0] if handler else ""
        """The package of the task's handler."""
        self.is_isolated = bool(handler and handler.declares_isolation)
        """Whether the run has a process of its own, so that no other task uses any object."""

    @cached_property
    def global_ids(self) -> set[int]:
        """The `id()` of each module-level object of the application."""
        return set(map(id, self._globals()))

    def outlives_run(self, value: object) -> bool:
        """Returns whether a module, the handler or a worker's resource refers to an object."""
        is_global = type(value) is ModuleType or id(value) in self.global_ids
        return is_global or was_in_other_run(value) or id(value) in self._reachable_ids

    def _globals(self) -> list[object]:
        modules = sys.modules.copy()
        own = [module for name, module in modules.items() if is_own_module(name, self.package)]
        values = [value for module in own for value in self._variables_of(module)]
        return [value for value in values if type(value) not in SCALARS]

    def _variables_of(self, owner: object) -> list[object]:
        return [one for name, one in list(vars(owner).items()) if not name.startswith("__")]

    @cached_property
    def _reachable_ids(self) -> set[int]:
        found = self.lasting()
        current_context()._create_run().kept_alive.append(found)  # Python would reuse the IDs.
        return set(map(id, found))

    def lasting(self) -> list[Any]:
        """Returns the objects that a module, the handler or a worker's resource refers to."""
        handler = current_context()._handler
        roots = [handler and handler.fn, *worker_values.copy().values()]
        # A large application's modules alone would use up one search.
        return self.reachable_from(roots, with_globals=True) + self.reachable_from(self._globals())

    def reachable_from(self, roots: list[object], *, with_globals: bool = False) -> list[Any]:
        """Returns these objects and those that they refer to, the nearest first.

        Args:
            with_globals: Whether a function also leads to the module variables that it names.
        """
        found = roots.copy()
        ids = set(map(id, found))
        for value in found:
            if len(found) > VISITED_MAX:
                break
            members = self._members_of(value)[:VISITED_MAX]
            if with_globals and type(value) is FunctionType:
                members += self._named_by(value.__code__, value.__globals__)
            for member in members:
                if type(member) not in SCALARS and id(member) not in ids:
                    ids.add(id(member))
                    found.append(member)
        return found

    def _named_by(self, code: CodeType, variables: dict[str, Any]) -> list[object]:
        """Returns the values that code can name in its module, and in the modules that it names."""
        if not is_own_module(variables.get("__name__", ""), self.package):
            return []
        names = {name for one in with_nested(code) for name in one.co_names}
        named = list(map(variables.get, names))
        modules = [one for one in named if type(one) is ModuleType]
        own = [vars(one) for one in modules if is_own_module(one.__name__, self.package)]
        return named + [module.get(name) for module in own for name in names]

    def _members_of(self, value: Any) -> list[object]:
        kind = type(value)
        if kind is FunctionType:
            return [*(value.__closure__ or ()), vars(value), *defaults_of(value).values()]
        if issubclass(kind, type):
            is_own = is_own_module(str(value.__module__), self.package)
            members = [*self._variables_of(value), *value.__bases__] if is_own else []
            # The keys in a method's cache are the objects of earlier and current runs.
            return [one for one in members if type(one) is not _CACHED_FUNCTION]
        is_scheduler = str(kind.__module__).partition(".")[0] in _SCHEDULERS
        return [] if is_scheduler or issubclass(kind, _NOT_FOLLOWED) else gc.get_referents(value)


def defaults_of(function: FunctionType) -> dict[str, object]:
    """Returns the default values of a function's parameters."""
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    positional = zip(reversed(names), reversed(function.__defaults__ or ()), strict=False)
    return dict(positional) | (function.__kwdefaults__ or {})


def with_nested(code: CodeType) -> Iterator[CodeType]:
    """Yields the code of a function, and that of the functions and comprehensions inside it."""
    yield code
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from with_nested(constant)


_by_context: Final[WeakKeyDictionary[Any, Lifetimes]] = WeakKeyDictionary()


def lifetimes() -> Lifetimes:
    """Returns the `Lifetimes` of the caller's run."""
    ctx = current_context()
    return _by_context.get(ctx) or _by_context.setdefault(ctx, Lifetimes(ctx))


def was_in_other_run(root: object) -> bool:
    """Returns whether another run has already used the context object `root`.

    This happens, for example, if the object is a module-level variable.
    """
    ctx = current_context()
    root_id = id(root)
    try:
        users = ref(root, lambda _: _first_users.pop(root_id, None)), ref(ctx)
    # Reuse cannot be tracked for objects that do not support weak references, such as plain dicts
    # and lists.
    except TypeError:
        return False
    if _first_users.setdefault(root_id, users)[1]() is ctx:
        return False
    # The first run may still be going on, and has to learn that the object is shared.
    _first_users[root_id] = users[0], lambda: None
    return True
