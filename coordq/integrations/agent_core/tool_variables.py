"""Watches the variables that a tool sets in its module, or in an object that outlives the task.

No worker can know whether such a variable is a cache or the state of a run. It counts as state if
the tool assigns a string, a path or an ID, such as that of the current project. Other values, those
that are only filled on first use, and names that speak of a cache or a secret, are left alone.

All tasks of a process share the variable. So a run *claims* it until the run ends, and two runs
that claim it both fail. A change is found by comparing values, which cannot tell who has made it.
It therefore counts for each running tool whose code can assign that variable.
"""

from __future__ import annotations

import os
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import PurePath
from types import CellType, ModuleType
from typing import Any, Final, NamedTuple
from uuid import UUID, uuid4
from weakref import WeakKeyDictionary, WeakValueDictionary

from coordq.base.masking import is_secret_name
from coordq.errors import Refused
from coordq.integrations.agent_core.lifetimes import lifetimes
from coordq.integrations.agent_core.snapshots import (
    CELL,
    apply_change,
    attributes_of,
    is_container,
    is_own_object,
    members_of,
)
from coordq.integrations.agent_core.stored_values import TypedValues, looks_secret
from coordq.integrations.agent_core.tool_code import Reach
from coordq.work.replay.current import current_context, refuse_agent

# ruff: noqa: SLF001 - `Context` has no public names for its run

IN_CELL: Final = f".{CELL}"
"""Follows the name of a closure's variable in the name of the object that it holds."""
_NAMES: Final = str, PurePath, UUID
_INSTANCE: Final = uuid4().hex[:8]
_lock: Final = threading.RLock()
_last_setters: Final[dict[tuple[str, str], str]] = {}
"""The ID of the task that has last claimed each variable."""
_conflicts: Final[WeakKeyDictionary[Any, str]] = WeakKeyDictionary()
"""The error message for each `ctx` whose variable another task has claimed too."""


def process_id() -> str:
    """Returns an ID of this process, by which a replay knows that its changes are still there."""
    return f"{_INSTANCE}-{os.getpid()}"


def is_cache(name: object) -> bool:
    """Returns whether a name says that a replay can do without the value."""
    return "cache" in str(name).lower()


def is_exempt(name: object) -> bool:
    """Returns whether a variable that outlives the task is, by its name, no state of a run."""
    return is_cache(name) or is_secret_name(name)


class _Claim(NamedTuple):
    place: str
    value: Any


class _Namespace:
    """The variables of one module, object or cell, for all the tasks of the process."""

    def __init__(self, owner: Any) -> None:
        self.owner = owner
        self.running: list[tuple[ToolVariables, str]] = []
        """The running tools, each with its name for the owner."""
        self.claims: dict[str, WeakKeyDictionary[Any, _Claim]] = defaultdict(WeakKeyDictionary)
        """For each variable, the `ctx` of each run that has set it."""
        self.seen: dict[str, Any] = {}

    def look(self) -> None:
        """Tells the running tools about each change since the last look."""
        is_module = type(self.owner) is ModuleType
        before = self.seen
        self.seen = vars(self.owner).copy() if is_module else members_of(self.owner)
        for variable, value in self.seen.items() if self.running else ():
            old = before.get(variable)
            if value is not old and self._is_state(variable, old, value):
                setters = [
                    (tool, name)
                    for tool, name in self.running
                    if tool.reach.may_assign(name.rstrip("'") if variable == CELL else variable)
                ]
                is_alone = len({id(tool._ctx) for tool, _ in setters}) == 1
                for tool, name in setters:
                    tool.note_change(name, variable, value, is_alone=is_alone)

    def _is_state(self, variable: str, old: object, new: object) -> bool:
        was_name = issubclass(type(old), _NAMES)
        is_name = issubclass(type(new), _NAMES) or (new is None and was_name)
        label = self.running[0][1].rstrip("'") if variable == CELL else variable
        # A counter starts with a number. An ID starts with None, or its name says what it is.
        may_be_id = old is None or was_name or variable in self.claims or label.endswith("_id")
        if not (is_name or (may_be_id and type(new) is int)) or is_exempt(label):
            return False
        return lifetimes().outlives_run(self.owner)


_namespaces: Final[WeakValueDictionary[int, _Namespace]] = WeakValueDictionary()


class ToolVariables:
    """The variables of one call of a tool.

    Args:
        reach: What the tool can change.
        place: How error messages refer to the tool.
    """

    def __init__(self, reach: Reach, place: str) -> None:
        self.reach = reach
        self._ctx: Any = current_context()
        self._place = place
        self._is_isolated = reach.lifetimes.is_isolated
        self._changes: dict[tuple[str, str], list[Any]] = {}
        """The new value of each variable in a list, which is empty if it must not be stored."""
        self._has_run = False
        self._lengths: dict[tuple[str, str], int] = {}
        objects = {name: one for name, one in reach.owners.items() if not is_container(one)}
        objects |= reach.module_objects
        for name, cell in reach.owners.items():
            content = members_of(cell).get(CELL) if type(cell) is CellType else None
            if is_own_object(content, reach.lifetimes.package):
                objects[name + IN_CELL] = content
        with _lock:
            self._namespaces = {
                name: _namespaces.setdefault(id(one), _Namespace(one))
                for name, one in objects.items()
            }

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Looks for changes while the tool runs. Call `changes` at its end."""
        self._has_run = True
        self._lengths = {key: len(items) for key, items in self._lists()}
        with _lock:
            self._look()
            for name, namespace in self._namespaces.items():
                namespace.running.append((self, name))
        try:
            yield
        finally:
            with _lock:
                for name, namespace in self._namespaces.items():
                    namespace.running.remove((self, name))

    def _look(self) -> None:
        with _lock:
            for namespace in self._namespaces.values():
                namespace.look()
        if conflict := _conflicts.get(self._ctx):
            raise refuse_agent(conflict)

    def _lists(self) -> Iterator[tuple[tuple[str, str], list[Any]]]:
        """Yields the lists in the tool's own objects and cells. Those of modules are caches."""
        for name, one in self._namespaces.items():
            if type(one.owner) is not ModuleType and name not in self.reach.module_objects:
                used = self._used_members(one.owner)
                yield from (((name, key), value) for key, value in used if type(value) is list)

    def _used_members(self, owner: object) -> Iterator[tuple[str, Any]]:
        """Yields the attributes that the tool uses, and those of the private objects among them."""
        for variable, value in attributes_of(owner).items():
            if self.reach.uses(owner, variable):
                yield variable, value
                if variable[:1] == "_" and is_own_object(value, self.reach.lifetimes.package):
                    inner = attributes_of(value).items()
                    yield from ((f"{variable}.{name}", one) for name, one in inner)

    def note_change(self, name: str, variable: str, value: object, *, is_alone: bool) -> None:
        """Claims a variable that this tool may have set. Any task may call this, with the lock.

        Args:
            is_alone: Whether no tool of another run may have set it.
        """
        label = _label(name, variable)
        if rivals := self._rivals(name, variable, value):
            for ctx in (self._ctx, *rivals):
                _conflicts[ctx] = (
                    f"Two tasks of one process would overwrite each other's {label}, which "
                    f'{self._place} sets. Declare the task with isolation="process", or keep the '
                    'value in an object that the handler creates. If it is a cache, put "cache" '
                    "in its name."
                )
                ctx._fail(Refused(_conflicts[ctx], code="no-durable-context"))
        self._claim(name, variable, value)
        is_public = not variable.startswith("_") and not looks_secret(variable, value)
        self._changes[name, variable] = [value] if is_alone and is_public else []

    def _rivals(self, name: str, variable: str, value: object) -> list[Any]:
        """Returns the `ctx` of each other run that needs another value, or that may need one."""
        ours = self._ctx
        # A FakeContext has no permits, and no end. An isolated task shares a process only in tests.
        if ours._run.backend.permits is None or self._is_isolated:
            return []
        return [
            ctx
            for ctx, claim in list(self._namespaces[name].claims[variable].items())
            if ctx.task_id != ours.task_id and not ctx._over
            # Another kind of task may only have been running while this one set the variable.
            if ctx.name == ours.name or claim.place == self._place
            # If both have seen one and the same value, either may have set it last.
            if claim.value != value or (claim.value is value and self._has_run)
        ]

    def _claim(self, name: str, variable: str, value: object) -> None:
        namespace = self._namespaces[name]
        if self._ctx not in namespace.claims[variable]:
            self._ctx._run.kept_alive.append(namespace)
        namespace.claims[variable][self._ctx] = _Claim(self._place, value)
        _last_setters[name, variable] = self._ctx.task_id

    def changes(self) -> list[Any]:
        """Returns the changes as JSON. Raises Refused if another task has set the same variable."""
        self._look()
        values = TypedValues(self._place)
        found = [[*key, values.dump(value)] for key, value in self._changes.items()]
        # What a tool collects in a list is no cache. But the list cannot be stored if other tasks'
        # items may be among it, or if it is private.
        for (name, variable), items in self._lists():
            has_grown = len(items) > self._lengths.get((name, variable), len(items))
            if not has_grown or is_exempt(_label(name, variable)):
                continue
            is_private, owner = variable.startswith("_"), self._namespaces[name].owner
            lasts = any(map(lifetimes().outlives_run, [owner, items]))
            if self._is_isolated or not lasts:
                found += [[name, variable, []]] if is_private else []
            elif not is_private:
                found.append([name, variable, f"{process_id()} {id(owner)} {id(items)}"])
        return found

    def apply(self, changes: list[Any]) -> list[str]:
        """Sets the variables in a replay. Returns the names of those that cannot be restored."""
        with _lock:
            lost = [one for one in changes if not self._has_run and not self._restore(*one)]
        return [_label(name, variable) for name, variable, _ in lost]

    def _restore(self, name: str, variable: str, stored: Any) -> bool:
        if (namespace := self._namespaces.get(name)) is None:
            return False
        if isinstance(stored, str):
            # The list is still there, unless each run puts a new object into a module's variable.
            process, *ids = stored.split()
            current = namespace.owner, attributes_of(namespace.owner).get(variable)
            return process == process_id() and any(str(id(one)) in ids for one in current)
        namespace.look()
        if stored:
            (value,) = TypedValues(self._place).load(stored)
        elif _last_setters.get((name, variable)) == self._ctx.task_id:
            value = namespace.seen.get(variable)
        else:
            return False
        if self._rivals(name, variable, value):
            return False
        apply_change({name: namespace.owner}, "set", (name, variable), value)
        namespace.seen[variable] = value
        self._claim(name, variable, value)
        return True


def _label(name: str, variable: str) -> str:
    return f"{name}.{variable}".replace(IN_CELL, "")
