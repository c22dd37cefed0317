"""Follows a tool's code to the objects that the tool can change.

Snapshots cannot tell who has made a change, and take time. So they leave out the attributes and
variables that the tool's code does not name. In doubt, nothing is left out.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from inspect import getattr_static
from itertools import islice
from types import (
    BuiltinMethodType,
    CellType,
    CodeType,
    FunctionType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final

from coordq.integrations.agent_core.lifetimes import VISITED_MAX, defaults_of, lifetimes
from coordq.integrations.agent_core.snapshots import (
    CELL,
    SCALARS,
    attributes_of,
    is_container,
    is_own_module,
    is_own_object,
)
from coordq.integrations.agent_core.tool_source import Names, attributes_used, names_assigned
from coordq.work.handlers.context import Context

_FUNCTIONS: Final = FunctionType, MethodType, partial
_CALLBACKS: Final = *_FUNCTIONS, BuiltinMethodType


class Reach:
    """The modules, objects and cells of the application that a tool's code can change.

    Args:
        code: The tool's functions and bound methods, or an object that is a tool.
        context: The object that the framework passes to the tool. Only its callbacks are followed.
    """

    def __init__(self, code: Iterable[object] = (), context: object = None) -> None:
        self.owners: dict[str, Any] = {}
        """They have the same names in each run."""
        self.module_objects: dict[str, Any] = {}
        """The application's objects and classes in the module variables that the tool names."""
        self._attributes: dict[int, Names] = {}
        """What the tool uses of each object among the owners or in their cells, by its `id()`."""
        self.lifetimes = lifetimes()
        self._code = list(code)
        self._functions: set[object] = set()
        for part in self._code:
            self._follow(part, "self")
        self._follow_callbacks(context, "callback")
        searched = 0
        while names := list(self.owners)[searched:]:  # Callbacks lead to further owners.
            searched += len(names)
            for name in names:
                self._follow_callbacks(self.used_of(name)[0], name.rstrip("'"))

    def used_of(self, name: str) -> tuple[object, Names]:
        """Returns an owner, or the object in it if it is a cell, and what the tool uses of that."""
        owner = self.owners[name]
        content = attributes_of(owner).get(CELL) if type(owner) is CellType else owner
        return content, self._attributes.get(id(content))

    def uses(self, owner: object, attribute: str) -> bool:
        """Returns whether the tool may read or change an attribute of an object."""
        names = self._attributes.get(id(owner))
        return names is None or attribute in names

    def may_assign(self, variable: str) -> bool:
        """Returns whether the tool may assign a name, other than to fill it on first use."""
        return self._assigned is None or variable in self._assigned

    @cached_property
    def _assigned(self) -> set[str] | None:
        found = self.lifetimes.reachable_from(self._code, with_globals=True)
        functions = [one for one in found if type(one) is FunctionType and self._is_own(one)]
        assigned = [names_assigned(one.__code__) for one in functions]
        if len(found) > VISITED_MAX or None in assigned:
            return None
        return {name for names in assigned for name in names or ()}

    def _is_own(self, function: FunctionType) -> bool:
        return is_own_module(function.__globals__.get("__name__", ""), self.lifetimes.package)

    def _is_own_object(self, value: object) -> bool:
        return is_own_object(value, self.lifetimes.package)

    def _add(self, name: str, owner: object) -> None:
        is_new = all(one is not owner for one in self.owners.values())
        while is_new and self.owners.setdefault(name, owner) is not owner:
            name += "'"

    def _add_module(self, name: str) -> None:
        if name in sys.modules and is_own_module(name, self.lifetimes.package):
            self.owners[name] = sys.modules[name]

    def _follow(self, value: Any, name: str, method: object = None) -> None:
        kind = type(value)
        if kind is partial:
            numbered = {f"argument {n}": one for n, one in enumerate(value.args, start=1)}
            for label, part in {name: value.func, **numbered, **value.keywords}.items():
                self._follow(part, label)
        elif kind is MethodType:
            self._follow(value.__self__, name, value.__func__)
            self._follow(value.__func__, name)
        elif kind is BuiltinMethodType:  # For example, `notes.append`.
            self._follow(value.__self__, name)
        elif kind is FunctionType:
            self._follow_function(value)
        elif kind is type and is_own_module(value.__module__, self.lifetimes.package):
            self.module_objects[f"{value.__module__}.{value.__qualname__}"] = value
        elif self._is_own_object(value) or is_container(value) or kind is SimpleNamespace:
            self._add(name, value)
            self._add_module(kind.__module__)
            self._note_use(value, self._used_by_method(method))

    def _follow_function(self, function: FunctionType) -> None:
        if function in self._functions:
            return
        self._functions.add(function)
        self._follow(vars(function).get("__wrapped__"), "self")
        if is_own := self._is_own(function):
            self._follow_globals(function)
            for name, default in defaults_of(function).items():
                if not name.startswith("_"):
                    self._follow(default, name)
        code = function.__code__
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The cell is still empty.
                if type(cell.cell_contents) in _FUNCTIONS:
                    self._follow(cell.cell_contents, name)
                elif is_own:
                    self._follow_cell(cell, name, code)

    def _follow_globals(self, function: FunctionType) -> None:
        module = function.__globals__["__name__"]
        self._add_module(module)
        # A tool may set a variable of another module, itself or through a function of that module.
        for name in function.__code__.co_names:
            used = function.__globals__.get(name)
            if type(used) in {ModuleType, FunctionType}:
                self._add_module(used.__name__ if type(used) is ModuleType else used.__module__)
            elif self._is_own_object(used):
                self.module_objects[f"{module}.{name}"] = used
            elif type(used) is type:
                self._follow(used, name)

    def _follow_callbacks(self, owner: object, name: str) -> None:
        """Follows the functions that an object or a container holds, such as `self.on_result`."""
        members = {name: owner}
        if self._is_own_object(owner):
            members = {
                key: one for key, one in attributes_of(owner).items() if self.uses(owner, key)
            }
        for label, member in members.items():
            nearby = list(self._nearby(owner, member))
            # These are tracked as members already, unless they are private.
            ids = {id(value) for _, value in nearby}
            for holder, value in nearby:
                is_new = type(value) in _CALLBACKS and id(getattr(value, "__self__", 0)) not in ids
                if is_new and self._is_of_this_run(holder, value):
                    self._code.append(value)
                    self._follow(value, label)

    def _is_of_this_run(self, holder: object, callback: Any) -> bool:
        """Returns False for a callback that another task may have put into a shared object."""
        if type(callback) is FunctionType and not (callback.__closure__ or callback.__defaults__):
            return True
        is_known = id(getattr(callback, "__self__", None)) in self._attributes
        return is_known or self.lifetimes.is_isolated or not self.lifetimes.outlives_run(holder)

    def _follow_cell(self, cell: CellType, name: str, code: CodeType) -> None:
        content = cell.cell_contents
        if not name.startswith("_") and not issubclass(type(content), Context | ModuleType | type):
            self._add(name, cell)
            if self._is_own_object(content):
                self._note_use(content, attributes_used(code, name))

    def _note_use(self, owner: object, names: Names) -> None:
        """Notes these attributes of an object, and those that the methods among them use."""
        known = self._attributes.setdefault(id(owner), frozenset())
        if known is None or names is None or is_container(owner):
            self._attributes[id(owner)] = None
            return
        self._attributes[id(owner)] = known | names
        for name in names - known:
            member = getattr_static(owner, name, None)
            if type(member) is property:
                for method in filter(None, [member.fget, member.fset]):
                    self._note_use(owner, self._used_by_method(method))
            elif type(member) is FunctionType and member is getattr(type(owner), name, None):
                self._note_use(owner, self._used_by_method(member))
            elif name == "__dict__" or self._may_lead_to(owner, member):
                self._note_use(owner, None)

    def _used_by_method(self, method: Any) -> Names:
        while type(method) is FunctionType and not self._is_own(method):
            method = vars(method).get("__wrapped__")
        if type(method) is not FunctionType:
            return None
        code = method.__code__
        has_super = "__class__" in code.co_freevars
        if has_super or not code.co_argcount:
            return None
        return attributes_used(code, code.co_varnames[0])

    def _may_lead_to(self, owner: object, member: object) -> bool:
        """Returns whether an attribute holds its owner, or a callback that may change it."""
        values = (value for _, value in self._nearby(owner, member))
        return any(
            one is owner or (callable(one) and type(one) is not staticmethod) for one in values
        )

    def _nearby(self, holder: object, value: Any, depth: int = 3) -> Iterator[tuple[object, Any]]:
        """Yields a value and a sample of what it holds, each after the object that holds it."""
        if type(value) in SCALARS:
            return
        yield holder, value
        members: Iterable[object] = ()
        if depth and is_container(value):
            items = value.values() if isinstance(value, dict) else value
            members = list(islice(items, 5))  # They stand for the rest, unless it is a table.
            members = list(islice(items, 100)) if any(map(callable, members)) else members
        elif depth and (self._is_own_object(value) or type(value) is SimpleNamespace):
            members = list(getattr(value, "__dict__", {}).values())
        for member in members:
            yield from self._nearby(value, member, depth - 1)
