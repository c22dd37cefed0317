"""The format of edits, and the checks that both local and received edits must pass."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from pydantic_core import from_json

from coordq.base.names import KEY_MAX, NAME, check_name
from coordq.base.number_validation import is_number
from coordq.base.untrusted_data import has_shape
from coordq.errors import InvalidInput
from coordq.work.tasks.options.table import PRIORITIES

EDIT_BYTES_MAX: Final = 256 * 1024
TITLE_MAX: Final = 1000
DEPTH_MAX: Final = 32
AMOUNT_MAX: Final = 2**53
TIME_MAX_MS: Final = 2**47
SHARED_KINDS: Final = ("register", "map", "set", "counter")
SUPERSEDED: Final = "superseded."
"""The prefix of the item field `superseded.<task_id>`.

That field holds the status that an agent set to override the task's status; see `rework.py`.
"""
_SHOWN_MAX: Final = 4096

to_json: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), sort_keys=True).encode
"""Encodes a value as canonical JSON.

Unlike `==`, comparing the output tells 1, 1.0 and True apart.
"""


def hash_of(*values: Any, size: int = 8) -> str:
    """Returns a hex digest (`size` bytes) of JSON values, which is the same on every replica."""
    return blake2b(to_json(values).encode(), digest_size=size).hexdigest()


def shortened(value: Any) -> Any:
    """Returns `value` unchanged if it is short, or else the start of its JSON."""
    text = to_json(value)
    return value if len(text) <= _SHOWN_MAX else f"{text[:_SHOWN_MAX]}..."


def both_from_tasks(writer: str, other: str) -> bool:
    """Returns whether both author names are `task:<id>`.

    Such authors only copy a task's state into an item, so losing one of their writes is harmless.
    """
    return writer.startswith("task:") and other.startswith("task:")


class FieldWrite(NamedTuple):
    """What an edit does to one field; see `PlanChange`."""

    item: str
    field: str
    action: str
    value: Any = None
    observed: Sequence[str] = ()
    """The state that the writer saw when making the write.

    - For a label, it lists the IDs of the edits that had added the label.
    - For a description, it holds the ID of the edit that last replaced the text. A partial edit
      (splice) also holds the `text_name` of that replacement.
    - For `after`, it holds the old list of dependencies; see `dependencies.py`.
    """

    @property
    def content(self) -> tuple[str, str, str, Any]:
        """The write without `observed`."""
        return self.item, self.field, self.action, self.value

    @property
    def adds_item(self) -> bool:
        """Whether this write adds the item to the plan."""
        return self.field == "exists" and self.action == "set"

    @property
    def is_difference(self) -> bool:
        """Whether this write adds or removes individual dependencies in the item's `after` field.

        Such a write does not replace the whole list, so it merges with concurrent writes.
        """
        return self.field == "after" and self.action == "set" and bool(self.observed)

    @property
    def text_name(self) -> str:
        """The name of the loro text object that this write to the description affects.

        Replacing the description creates a new text object. Concurrent replacements that are
        identical get the same name.
        """
        if self.action == "splice":
            return self.observed[1]
        version = hash_of(self.value, list(self.observed)) if self.observed else ""
        return f"{version}:{self.item}"

    @property
    def removes_item(self) -> bool:
        """Whether this write removes the item from the plan."""
        return self.field == "exists" and self.action == "unset"


class PlanEdit(NamedTuple):
    """Writes that take effect together. Each writer numbers its edits from 1."""

    writer: str
    number: int
    by: str
    at_ms: int
    writes: Sequence[FieldWrite]

    @property
    def id(self) -> str:
        """The edit's ID, which stays the same when the edit is reapplied after a compaction."""
        return f"{self.writer}#{self.number}"

    def text(self) -> str:
        """The edit as JSON."""
        rows = [write if write.observed else write.content for write in self.writes]
        return to_json([self.writer, self.number, self.by, self.at_ms, *rows])


def read_edit(text: Any) -> PlanEdit:
    """Parses `PlanEdit.text`. Raises ValueError or TypeError if coordq did not write it."""
    writer, number, by, at_ms, *writes = from_json(text)
    check_origin(writer, number, by, at_ms)
    return PlanEdit(writer, number, by, at_ms, [check_write(FieldWrite(*row)) for row in writes])


def check_origin(writer: str, number: int, by: str, at_ms: int) -> None:
    """Validates an edit's writer, number, author and time. Raises ValueError or TypeError."""
    _check_names(writer, by)
    whole = type(number) is int and type(at_ms) is int
    if not (whole and 1 <= number <= AMOUNT_MAX and 0 <= at_ms <= TIME_MAX_MS):
        raise ValueError("the number or the time of an edit is out of range")


@lru_cache(maxsize=1024)
def _check_names(writer: str, by: str) -> None:
    check_name("writer", writer)
    check_name("agent", by)


def _is_name(value: object) -> bool:
    return isinstance(value, str) and NAME.match(value) is not None


def _is_text(value: object, shortest: int, longest: int) -> bool:
    return isinstance(value, str) and shortest <= len(value) <= longest


FIELD_RULES: Final[dict[str, tuple[Callable[[Any], bool], str]]] = {
    "title": (lambda value: _is_text(value, 0, TITLE_MAX), "a string of at most 1,000 characters"),
    "status": (_is_name, "a name such as todo, running, blocked or done"),
    "assignee": (lambda value: _is_text(value, 0, KEY_MAX), "a string of at most 200 characters"),
    "progress": (lambda value: is_number(value, 0, 100), "a number from 0 to 100"),
    "priority": (lambda value: value in PRIORITIES, f"one of {', '.join(PRIORITIES)}"),
    "estimate": (lambda value: is_number(value, 0, 1e9), "seconds, or a duration such as '90m'"),
    "role": (lambda value: value == "" or _is_name(value), "a name"),
    "capabilities": (lambda value: has_shape(value, [str]), "a list of names"),
    "task": (lambda _: True, "JSON"),
    "args": (lambda value: isinstance(value, dict), "a dict of arguments"),
    "options": (lambda value: isinstance(value, dict), "a dict of task options"),
    "after": (lambda value: has_shape(value, [str]), "a list of items"),
    "task_id": (_is_name, "the id of a task"),
    "reason": (lambda value: isinstance(value, str), "a string"),
    "round": (lambda value: type(value) is int and value >= 1, "a whole number from 1"),
    "earlier_task_id": (_is_name, "the id of a task"),
}
"""Maps each single-valued item field to its validator and its description for error messages."""


def check_write(write: FieldWrite) -> FieldWrite:
    """Returns `write` if it is valid. Raises InvalidInput (invalid-plan-edit, invalid-name)."""
    item, field, action, value, _ = write
    is_plain = type(value) is str and value.isascii() and action == "set" and field in FIELD_RULES
    if is_plain and NAME.match(item) and FIELD_RULES[field][0](value):
        return write  # A fast path for the common case, since every replica checks every edit.
    kind, slash, name = str.rpartition(item, "/")
    check_name(kind or "item", name)
    wanted = "a known kind of value" if slash and kind not in SHARED_KINDS else _broken_rule(write)
    # Allow one more nesting level for a conflict, whose value is a dict that holds the two
    # conflicting values.
    depth = DEPTH_MAX + 1 if action == "conflict" else DEPTH_MAX
    if wanted is None and not (is_json(write.value, depth) and is_json(write.field)):
        wanted = (
            "JSON: valid text, finite numbers of 64 bits, True, False, None, lists, and dicts with "
            f"string keys, at most {DEPTH_MAX} levels deep"
        )
    if wanted is not None:
        raise invalid(write.item, write.field, write.value, wanted)
    return write


def invalid(item: str, field: str, value: object, wanted: str) -> InvalidInput:
    """The error for a value that a field cannot take."""
    try:
        shown = repr(value)
    except ValueError, RecursionError:
        shown = f"this {type(value).__name__}"
    return InvalidInput(
        f"{field!r:.60} of {item!r} cannot take {shown:.60}: give {wanted}.",
        code="invalid-plan-edit",
        item=item,
        field=field,
    )


def _broken_rule(write: FieldWrite) -> str | None:
    """Returns None for a valid write, or else a description of the expected value."""
    _, field, action, value, observed = write
    group = str.partition(field, ".")[:2]
    if write.is_difference and not has_shape(observed, [str]):
        return "the list that it was before"
    if action == "set" and field in FIELD_RULES:
        test, wanted = FIELD_RULES[field]
        return None if test(value) else wanted
    wanted = "a known field and action"
    if action in {"add", "discard"}:
        valid = field == "labels" and _is_text(value, 1, KEY_MAX)
        valid = valid and all(type(edit) is str and edit.isascii() for edit in observed)
        wanted = f"a string of 1 to {KEY_MAX} characters"
    elif action == "increment":
        valid = group == ("counters", ".") and is_number(value, -AMOUNT_MAX, AMOUNT_MAX)
        wanted = "a number from -2**53 to 2**53"
    elif field == "description" and action in {"set", "splice"}:
        valid = has_shape(value, str if action == "set" else [[(int, str, None)]])
        valid = valid and has_shape(observed, [str]) and is_json(observed)
        valid = valid and len(observed) == (2 if action == "splice" else 1)
        wanted = "a string"
    elif action == "conflict":
        valid = has_shape(value, {"kept": object, "lost": object, "kept_by": str})
    elif field.startswith(SUPERSEDED):
        valid = action == "unset" or (action == "set" and _is_name(value))
    else:
        known = field in FIELD_RULES or field == "exists"
        valid = action in {"set", "unset"} and (known or field.startswith(("fields.", "reads.")))
    return None if valid else wanted


def is_json(value: Any, depth: int = DEPTH_MAX) -> bool:
    """Returns whether a value survives a JSON round trip unchanged."""
    if isinstance(value, str):
        return value.isascii() or value.encode(errors="replace").decode() == value
    if isinstance(value, list):
        return depth > 0 and all(is_json(element, depth - 1) for element in value)
    if isinstance(value, dict):
        keys_valid = all(isinstance(key, str) and is_json(key) for key in value)
        return keys_valid and is_json(list(value.values()), depth)
    if isinstance(value, float):
        return math.isfinite(value)
    return value is None or (isinstance(value, int) and abs(value) < 2**64)
