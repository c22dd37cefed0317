"""Serializes the results of nodes and tools, without repeating what the journal already has."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from typing import Any, Final

from langchain_core.messages import BaseMessage
from langgraph.types import Send

from coordq.integrations.agent_core.snapshots import (
    LARGE_CONTAINER,
    Path,
    find_at,
    is_inspected,
    members_of,
)
from coordq.integrations.agent_core.stored_values import TypedValues

_TEXT_MIN: Final = 100
"""Shorter strings are stored again, since a path would save nothing."""


class StoredValues(TypedValues):
    """Converts values to JSON and back. A value that is part of `roots` is stored as its path.

    A node often returns the old messages with a new one, so its record would otherwise grow with
    the conversation. LangGraph also gives messages new random IDs in each run and merges them by
    ID, so a stored ID would match nothing in a replay.

    Args:
        source: The node or tool that returned the values, for error messages.
    """

    def __init__(self, source: str) -> None:
        super().__init__(source)
        self.roots: dict[Any, Any] = {}
        """What a replay has too, such as the fields of the state."""
        self.used_roots: set[Any] = set()
        self._paths: dict[int | str, Path] = {}
        """The path of each object by its `id()`, and of each long string by its text."""
        self._items: dict[int, tuple[Path, list[Any], int]] = {}
        """The path of the list that holds an object, that list, and the object's position."""

    def refer_to(self, name: object, root: Any, *, only_text: bool = False) -> None:
        """Lets later values refer to the parts of `root`, or only to its strings."""
        self.roots[name] = root
        pending: deque[tuple[Path, Any]] = deque([((name,), root)])
        seen = set()
        while pending:
            path, value = pending.popleft()
            if type(value) is str and len(value) >= _TEXT_MIN:
                self._paths.setdefault(value, path)
            elif isinstance(value, BaseMessage):
                self._paths.setdefault(id(value), path)
                self._paths.setdefault(value.id or id(value), (*path, "id"))
                pending.append(((*path, "content"), value.content))
            elif is_inspected(value) and id(value) not in seen and not isinstance(value, set):
                seen.add(id(value))
                if not only_text:
                    self._note_object(path, value)
                members = () if _is_large_list(value) else members_of(value).items()
                pending += [((*path, key), one) for key, one in members if _has_place(key, one)]

    def _note_object(self, path: Path, value: Any) -> None:
        self._paths.setdefault(id(value), path)
        for position, item in enumerate(value if type(value) is list else ()):
            if position == 0 or _has_place(position, item):
                self._items.setdefault(id(item), (path, value, position))

    def dump(self, value: Any) -> Any:
        """Returns a value as JSON. Raises InvalidInput (`result-not-json`)."""
        if path := self._paths.get(value if type(value) is str else id(value)):
            return self._reference("same", path)
        if type(value) is list and len(value) > 1:
            return self._dump_list(value)
        return super().dump(value)

    def _dump_list(self, value: list[Any]) -> Any:
        """Stores each stretch of items that an existing list also has as a slice of that list."""
        parts = []
        done = 0
        while done < len(value):
            path, source, start = self._items.get(id(value[done]), ((), [], 0))
            most = min(len(value) - done, len(source) - start)
            differing = (n for n in range(most) if value[done + n] is not source[start + n])
            length = next(differing, most)
            if length > 1 and (length == len(source) or _has_place(start, value[done])):
                parts.append(self._reference("slice", path, start, start + length))
                done += length
            else:
                parts.append(self.dump(value[done]))
                done += 1
        return parts

    def _reference(self, tag: str, path: Path, *bounds: int) -> Any:
        self.used_roots.add(path[0])
        return {"$": tag, "value": [list(path), *bounds]}

    def load(self, stored: Any) -> Any:
        """Returns the value that `dump` has stored. Raises InvalidInput (`result-not-json`)."""
        if not isinstance(stored, list):
            return super().load(stored)
        items: list[Any] = []
        for part in stored:
            is_slice = isinstance(part, dict) and part.get("$") == "slice"
            items += self.load(part) if is_slice else [self.load(part)]
        return items

    def _describe(self, value: Any) -> tuple[str, Any]:
        if isinstance(value, Send):
            return "send", self.dump([value.node, value.arg, value.timeout])
        return super()._describe(value)

    def _rebuild(self, tag: str, parts: list[Any]) -> Any:
        match tag, parts:
            case "same", [path]:
                return find_at(self.roots, path)
            case "slice", [path, start, stop]:
                return find_at(self.roots, path)[start:stop]
            case "send", [node, arg, timeout]:
                return Send(node, arg, timeout=timeout)
        return super()._rebuild(tag, parts)


def _has_place(key: object, member: object) -> bool:
    """Returns whether a replay will find this member of an object under the same key."""
    # A reducer such as `list(set(old + new))` orders its items differently in each process.
    return type(key) is str or (type(key) is int and not isinstance(member, Hashable))


def _is_large_list(value: object) -> bool:
    """Returns whether a list has too many items to refer to their parts, which would be slow."""
    is_large = type(value) is list and len(value) > LARGE_CONTAINER
    return is_large and not isinstance(value[0], BaseMessage)  # type: ignore[index]
