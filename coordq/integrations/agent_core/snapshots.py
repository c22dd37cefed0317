"""Finds the changes that a tool made to its context object, and applies them in a replay.

A change is `(action, path, value)`. The path is a sequence of keys, indexes and attribute names.
The action is "set", "insert" or "delete".

The actions "set link" and "insert link" assign an object that exists elsewhere in the context.
Their value is the path of that object.

An object that was changed in place is restored in place, since the application may refer to it.

An insert is skipped if the item is already at that index, because a hook that runs in each replay
may have inserted it.
"""

from __future__ import annotations

import dataclasses
import marshal
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import cache, cached_property, lru_cache, partial
from types import CellType, MemberDescriptorType
from typing import Any, Final

from pydantic import BaseModel

from coordq.base.source_files import file_of, is_library
from coordq.work.handlers.context import Context

Path = Sequence[Any]
Change = tuple[str, Path, Any]
SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None)})
_CONTAINERS: Final = dict, list, tuple, set, deque, BaseModel
LARGE_CONTAINER: Final = 200
"""A list or dict with more items is not examined item by item."""
CELL: Final = "cell_contents"
"""The only attribute of a cell, which holds a variable of a closure."""
_MISSING: Final = object()


class ContextSnapshot:
    """A record of an agent's context at one moment, used to find out what a tool has changed.

    It holds a shallow copy of each object in `roots`, and of each nested object that `is_inspected`
    accepts. If there is an `is_tracked(owner, member)`, that function decides instead. Of an object
    whose `id()` is in `attributes`, only the attributes with those names count.
    """

    def __init__(
        self,
        roots: dict[str, Any],
        is_tracked: Callable[[object, object], bool] | None = None,
        attributes: Mapping[int, Collection[str] | None] | None = None,
    ) -> None:
        self._roots = roots
        self._members: dict[int, dict[Any, Any]] = {id(roots): dict(roots)}
        """Maps each tracked object's `id()` to its items or attributes.

        Holding these values keeps the objects alive, so that Python cannot reuse their IDs.
        """
        self._frozen: dict[int, bytes] = {}
        """The content of the objects whose members are not tracked one by one. See `_freeze`."""
        context = roots.get("context")
        # Track the top-level objects whatever their class, because the user's context can be any
        # object.
        pending = [one for one in roots.values() if type(one) not in SCALARS]
        pending = [one for one in pending if not isinstance(one, Context)]
        while pending:
            owner = pending.pop()
            if owner is not context and (content := _freeze(owner)):
                self._frozen[id(owner)] = content
                self._members[id(owner)] = {}
            elif id(owner) not in self._members:
                members = members_of(owner, is_context=owner is context)
                if attributes and (names := attributes.get(id(owner))) is not None:
                    members = {name: one for name, one in members.items() if name in names}
                self._members[id(owner)] = members
                tracks = partial(is_tracked, owner) if is_tracked else is_inspected
                pending += [
                    one for one in members.values() if type(one) not in SCALARS and tracks(one)
                ]

    def ids_in_common(self, other: ContextSnapshot) -> set[int]:
        """Returns the `id()` of each object that appears in both snapshots."""
        return self._members.keys() & other._members.keys()

    def changes_since(self, earlier: ContextSnapshot) -> Iterator[Change]:
        """Yields the changes that were made to the tracked objects since the `earlier` snapshot."""
        paths: dict[int, Path] = {}
        for action, path, value in list(self._compare(earlier, self._roots, (), paths, set())):
            if id(value) in paths:
                # The value also exists elsewhere in the context, as after `context.current =
                # context.orders[0]`. Record a link, so that a replay assigns the same object
                # instead of a copy.
                yield f"{action} link", path, list(paths[id(value)])
                continue
            yield action, path, value
            yield from self._links_inside(value, path, paths)

    def _links_inside(self, value: Any, path: Path, paths: dict[int, Path]) -> Iterator[Change]:
        """Yields a "set link" change for each object in `value` that also exists at another path.

        A replay then restores a reference to the same object, rather than a copy.
        """
        if id(value) not in self._members:
            return
        paths[id(value)] = path
        for key, member in self._members[id(value)].items():
            if id(member) not in paths:
                yield from self._links_inside(member, (*path, key), paths)
            # Record a link, unless the container is a tuple. A replay could not assign to a tuple's
            # item.
            elif not isinstance(value, tuple):
                yield "set link", (*path, key), list(paths[id(member)])

    def _compare(
        self,
        earlier: ContextSnapshot,
        owner: Any,
        path: Path,
        paths: dict[int, Path],
        outer: set[int],
    ) -> Iterator[Change]:
        """Yields the changes inside `owner` since the `earlier` snapshot, recursively.

        Args:
            paths: An output parameter. It collects the path of each object that has not moved
                between the two snapshots.
            outer: The IDs of the objects that contain `owner`, for detecting cycles.
        """
        paths.setdefault(id(owner), path)
        outer = outer | {id(owner)}
        is_frozen = id(owner) in self._frozen or id(owner) in earlier._frozen
        if is_frozen and self._frozen.get(id(owner)) == earlier._frozen.get(id(owner)):
            return
        old, new = earlier._members_of(owner), self._members_of(owner)
        # Delete in reverse order, so that the remaining list indexes stay valid.
        for key in reversed(old):
            if key not in new:
                yield "delete", (*path, key), None
        for key, value in new.items():
            old_value = old.get(key, _MISSING)
            if old_value is _MISSING and isinstance(owner, list | deque):
                yield "insert", (*path, key), value
            elif value is old_value:
                is_tracked = id(value) in self._members and id(value) in earlier._members
                # Visit an ordinary object once. Those of an ORM are linked by countless paths.
                visited = outer if is_inspected(value) else paths
                if is_tracked and id(value) not in visited:
                    yield from self._compare(earlier, value, (*path, key), paths, outer)
            elif not (_is_same_data if is_frozen else _is_same_scalar)(value, old_value):
                yield "set", (*path, key), value

    def _members_of(self, owner: object) -> dict[Any, Any]:
        if content := self._frozen.get(id(owner)):
            return members_of(marshal.loads(content))  # noqa: S302 - this process has written it
        return self._members[id(owner)]


def _freeze(value: Any) -> bytes | None:
    """Returns the content of a LangChain message or a large container, if it is plain data.

    Each node of a graph gets the whole state. Comparing bytes is ten times as fast as visiting each
    member, but a changed member is then restored as a whole.
    """
    if type(value) in (list, dict) and len(value) > LARGE_CONTAINER:
        return _as_bytes(value)
    is_message = type(value).__module__.startswith("langchain_core.messages.")
    return _as_bytes(vars(value)) if is_message else None


def _as_bytes(value: Any) -> bytes | None:
    try:
        return marshal.dumps(value, 2)  # Later versions also depend on reference counts.
    except ValueError:
        return None


def _is_same_data(first: object, second: object) -> bool:
    content = _as_bytes(first)
    return content is not None and content == _as_bytes(second)


def is_container(value: object) -> bool:
    """Returns whether a value is a container of the standard library, such as a list."""
    is_standard = type(value).__module__ in {"builtins", "collections"}
    return is_standard and issubclass(type(value), _CONTAINERS)


def is_inspected(value: object) -> bool:
    """Returns whether changes inside a value are tracked: containers, dataclasses and models.

    Other objects of libraries, such as HTTP clients, change their internal state all the time.
    """
    kind = type(value)
    if kind in SCALARS:
        return False
    return issubclass(kind, _CONTAINERS) or dataclasses.is_dataclass(kind)


def is_own_object(value: object, task_package: str) -> bool:
    """Returns whether a value is an instance of one of the application's classes."""
    kind = type(value)
    return not issubclass(kind, Enum | type | Context) and is_own_module(
        kind.__module__, task_package
    )


@lru_cache(maxsize=1024)
def is_own_class(kind: type, task_package: str) -> bool:
    """Returns whether a class is the application's, and `is_inspected` does not cover it."""
    is_covered = issubclass(kind, _CONTAINERS) or dataclasses.is_dataclass(kind)
    is_data = not issubclass(kind, Enum | type | Context)
    return is_data and not is_covered and is_own_module(kind.__module__, task_package)


@cache
def is_own_module(name: str, task_package: str) -> bool:
    """Returns whether a module is the application's. The task's package is, even if installed."""
    package = name.partition(".")[0]
    path = file_of(sys.modules.get(name))
    return package != "coordq" and (package == task_package or bool(path and not is_library(path)))


def _is_same_scalar(first: object, second: object) -> bool:
    return type(first) in SCALARS and type(first) is type(second) and first == second


def members_of(owner: Any, *, is_context: bool = False) -> dict[Any, Any]:
    """Returns the items or the public attributes of an object, by key, position or name."""
    if isinstance(owner, list | tuple | deque):
        return dict(enumerate(list(owner)))
    if isinstance(owner, set):
        return dict.fromkeys(owner)
    if isinstance(owner, dict) and not is_context:
        # Keep all keys of a dict. A key such as "_id" is data, not a private attribute.
        return dict(owner)
    members = dict(owner) if isinstance(owner, dict) else attributes_of(owner)
    return {key: value for key, value in members.items() if not str(key).startswith("_")}


def attributes_of(owner: Any) -> dict[str, Any]:
    """Returns the attributes of an object by name, including the private ones."""
    if type(owner) is CellType:
        return {CELL: owner.cell_contents} if owner != CellType() else {}
    attributes = dict(getattr(owner, "__dict__", {}))
    if isinstance(owner, BaseModel):
        attributes |= (owner.model_extra or {}) | (owner.__pydantic_private__ or {})
    slots, caches = _descriptors_of(owner.__class__)
    attributes |= {name: getattr(owner, name) for name in slots if hasattr(owner, name)}
    return {name: value for name, value in attributes.items() if name not in caches}


@lru_cache(maxsize=256)
def _descriptors_of(kind: Any) -> tuple[list[str], list[str]]:
    """Returns the names of a class's `__slots__`, and the names of its cached properties."""
    members = [pair for base in kind.__mro__ for pair in vars(base).items()]
    slots = [name for name, one in members if isinstance(one, MemberDescriptorType)]
    caches = [name for name, one in members if isinstance(one, cached_property)]
    return slots, caches


def apply_change(roots: dict[str, Any], action: str, path: Path, value: Any) -> None:
    """Applies a change. Raises LookupError, AttributeError or TypeError for a missing path."""
    owner, key = find_at(roots, path[:-1]), path[-1]
    if action.endswith(" link"):
        value = find_at(roots, value)
    if action == "delete":
        _delete(owner, key)
    elif action.startswith("set"):
        _set(owner, key, value)
    elif key >= len(owner) or owner[key] != value:
        owner.insert(key, value)


def _set(owner: Any, key: Any, value: Any) -> None:
    if isinstance(owner, set):
        owner.add(key)
    elif isinstance(owner, dict | list | deque):
        owner[key] = value
    elif isinstance(owner, type) or (
        isinstance(owner, BaseModel) and key not in type(owner).model_fields
    ):
        setattr(owner, key, value)
    else:
        # Bypass validation, because the value was already validated when the tool first set it.
        object.__setattr__(owner, key, value)
        if isinstance(owner, BaseModel):
            owner.model_fields_set.add(key)


def _delete(owner: Any, key: Any) -> None:
    with suppress(LookupError, AttributeError):
        if isinstance(owner, set):
            owner.remove(key)
        elif isinstance(owner, dict | list | deque):
            del owner[key]
        else:
            delattr(owner, key)


def find_at(value: Any, path: Path) -> Any:
    """Follows `path` into `value`, and returns the nested object found there."""
    for key in path:
        has_items = isinstance(value, dict | list | tuple | deque)
        value = value[key] if has_items else getattr(value, key)
    return value
