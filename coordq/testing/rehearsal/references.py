"""Looks up the value of an expression in a running frame, without running any of its code."""

from __future__ import annotations

import ast
import inspect
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType, MemberDescriptorType, ModuleType
from typing import Any, Final

REACHABLE_MAX: Final = 20_000
"""The most objects that are examined inside one value."""
CONTENT: Final = object()
"""The key of a slot that stands for all items of a container."""
_MISSING: Final = object()
_CONTAINERS: Final = dict, list, set, deque, tuple
_SCALARS: Final = str, bytes, int, float, type(None)

Slot = tuple[int | str, object]
"""A place that holds a value: the `id()` of its owner, and a name or key.

The owner of a closure's variable is the name of the outermost function around it.
"""


@dataclass(frozen=True, eq=False)
class Reference:
    """A variable, or an attribute or item of another reference."""

    text: str
    """The source code, such as `self.notes`."""
    name: str
    """The last variable or attribute in that code."""
    value: Any
    slot: Slot | None = None
    """None for a local variable, which no other code can read."""
    owner: Any = None
    outer: Reference | None = None
    alias: Slot | None = None
    """Names the slot by its class or function, for a later run, which has new objects."""

    is_item: bool = False
    """Whether the slot is an item of `owner` rather than an attribute. A global variable is too."""

    @property
    def is_global(self) -> bool:
        """Whether the expression starts with a global variable."""
        return self.path()[0].is_item

    def path(self) -> list[Reference]:
        """Returns the references from the variable to this one, such as `self` and `self.notes`."""
        return [*self.outer.path(), self] if self.outer else [self]

    def content(self) -> Reference:
        """Returns a reference to all items of the value, which must be a container."""
        slot = id(self.value), CONTENT
        return Reference(
            self.text, self.name, None, slot, self.value, self, self.alias, is_item=True
        )

    def snapshot(self) -> list[object]:
        """Returns the objects that the slot holds now."""
        assert self.slot is not None
        if self.slot[1] is CONTENT:
            return members_of(self.owner)
        value = _member(self.owner, self.slot[1], is_item=self.is_item)
        # A closure or a library's container cannot be read, so it counts as changed.
        is_opaque = self.owner is None or (self.is_item and not is_container(self.owner))
        return [object() if is_opaque else value]


def resolve(node: ast.expr, frame: FrameType) -> Reference | None:
    """Returns what an expression such as `self.notes[key]` refers to, or None for other code."""
    match node:
        case ast.Name(name):
            return _variable(name, frame)
        case ast.Attribute(owner, name) if outer := resolve(owner, frame):
            return _attribute(outer, name)
        case ast.Subscript(owner, key) | ast.Call(
            ast.Attribute(owner, "get" | "setdefault"), [key, *_]
        ) if outer := resolve(owner, frame):
            return _item(outer, key, frame)
    return None


def _variable(name: str, frame: FrameType) -> Reference:
    code = frame.f_code
    if name in code.co_freevars or name in code.co_cellvars:
        slot = f"{code.co_filename} {code.co_qualname.partition('.<locals>')[0]}", name
        return Reference(name, name, frame.f_locals.get(name, _MISSING), slot, alias=slot)
    if name in code.co_varnames:
        return Reference(name, name, frame.f_locals.get(name, _MISSING))
    return _global(name, name, frame.f_globals)


def _global(text: str, name: str, variables: dict[str, Any]) -> Reference:
    value = variables.get(name, _MISSING)
    return Reference(text, name, value, (id(variables), name), variables, is_item=True)


def _attribute(outer: Reference, name: str) -> Reference:
    owner, text = outer.value, f"{outer.text}.{name}"
    if issubclass(type(owner), ModuleType):
        return _global(text, name, vars(owner))
    value = _member(owner, name, is_item=False)
    if owner is _MISSING or (is_container(owner) and callable(value)):
        return outer  # A method such as `items` stands for its container.
    alias = id(type(owner)), name
    return Reference(text, name, value, (id(owner), name), owner, outer, alias)


def _item(outer: Reference, node: ast.expr, frame: FrameType) -> Reference:
    index = resolve(node, frame)
    key = node.value if isinstance(node, ast.Constant) else index.value if index else _MISSING
    if outer.value is _MISSING:
        return outer
    if not issubclass(type(key), str | int) or issubclass(type(outer.value), list | deque):
        return outer.content()  # The key is unknown, or is a position that may shift.
    value = _member(outer.value, key, is_item=True)
    text = f"{outer.text}[{ast.unparse(node)}]"
    slot = id(outer.value), key
    return Reference(text, outer.name, value, slot, outer.value, outer, outer.alias, is_item=True)


def _member(owner: Any, key: Any, *, is_item: bool) -> Any:
    if is_item:
        return dict.get(owner, key, _MISSING) if issubclass(type(owner), dict) else _MISSING
    value = inspect.getattr_static(owner, key, _MISSING)
    if type(value) is MemberDescriptorType:  # The class has `__slots__`.
        with suppress(AttributeError, TypeError):
            return value.__get__(owner)
        return _MISSING
    if value is _MISSING and key.startswith("_") and not key.startswith("__"):
        return _member(_member(owner, "__pydantic_private__", is_item=False), key, is_item=True)
    return value


def is_container(value: object) -> bool:
    """Returns whether a value is a dict, list, set, deque or tuple."""
    return issubclass(type(value), _CONTAINERS)


def members_of(container: Any) -> list[object]:
    """Returns the items of a container, or the keys and values of a dict."""
    if issubclass(type(container), dict):
        return [*dict.keys(container), *dict.values(container)]
    return list(container) if is_container(container) else [object()]


def are_same(first: list[object], second: list[object]) -> bool:
    """Returns whether two snapshots have the same objects, or equal strings and numbers."""
    return len(first) == len(second) and all(
        one is other or (type(one) is type(other) and type(one) in _SCALARS and one == other)
        for one, other in zip(first, second, strict=True)
    )


def reachable(root: object, *, with_attributes: bool) -> Iterator[object]:
    """Yields a value, and the objects in its containers and optionally in its attributes."""
    seen: set[int] = set()
    pending = [root]
    while pending and len(seen) < REACHABLE_MAX:
        value = pending.pop()
        if type(value) in _SCALARS or id(value) in seen:
            continue
        seen.add(id(value))
        yield value
        if is_container(value):
            pending += members_of(value)
        elif with_attributes and not callable(value) and type(value) is not ModuleType:
            with suppress(AttributeError):
                pending += members_of(object.__getattribute__(value, "__dict__"))
