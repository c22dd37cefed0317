"""Serializes task arguments to JSON, rejecting values that are not JSON or are too large."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Mapping
from typing import Any, Final

from pydantic_core import to_json

from coordq.base.number_validation import DIGITS_MAX, has_long_number
from coordq.errors import InvalidArguments, too_large
from coordq.work.values.blob_reference import INLINE_MAX
from coordq.work.values.plain_json import is_plain_json

PAYLOAD_MAX: Final = INLINE_MAX
"""The maximum size of a task's arguments or result in Redis, in bytes of JSON."""
DEPTH_MAX: Final = 100
PATH_CHARS_MAX: Final = 120
VALUES_MAX: Final = 2**19
"""The maximum number of values to check in containers that are referenced more than once.

The limit ensures that checking a cyclic structure terminates.
"""

FLAT: Final = frozenset({str, int, bool, type(None)})
"""The types whose values need no check."""


def dump_args(name: str, args: Any, size_max: int = PAYLOAD_MAX) -> bytes:
    """Writes `args`, a mapping of parameter names to values, as compact JSON.

    Raises InvalidArguments, PayloadTooLarge.
    """
    if type(args) is not dict:
        args = _as_dict(name, args)
    for key, value in args.items():
        if type(key) is not str:
            raise _refused(name, f"the parameter name {key!r} is not a string")
        if type(value) not in FLAT and (why := why_not_json(key, value)):
            raise _refused(name, why)
    try:
        text = to_json(args)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise _refused(name, _reason(error)) from error
    if len(text) > size_max:
        raise too_large(f"The arguments of task {name!r}", len(text), size_max)
    if len(text) > DIGITS_MAX and has_long_number(text):
        _read_back(name, text)
    return text


def _read_back(name: str, text: bytes) -> None:
    try:
        json.loads(text)
    except ValueError as error:
        raise _refused(name, f"an integer has more than {DIGITS_MAX:,} digits") from error


def _as_dict(name: str, args: Any) -> dict[str, Any]:
    if args is None:
        return {}
    if isinstance(args, Mapping):
        return dict(args)
    raise _refused(name, f"they are {type(args).__name__}, not a mapping of names to values")


def _reason(error: Exception) -> str:
    if "surrogates not allowed" in str(error):
        return "text holds half a surrogate pair, which is not Unicode"
    return str(error)


def is_model_class(kind: Any) -> bool:
    """Returns whether a value is the class of a pydantic model or of a dataclass."""
    is_model = dataclasses.is_dataclass(kind) or hasattr(kind, "model_validate")
    return is_model and isinstance(kind, type)


def why_not_json(path: str, value: Any, *, allow_models: bool = False) -> str:
    """Returns why JSON would silently change or reject a value, or "" if it would not.

    Args:
        path: The name of the value in the returned message.
        allow_models: Whether to accept models and dataclasses without checking their fields.
    """
    return "" if is_plain_json(value) else _find_problem(path, value, allow_models=allow_models)


def _find_problem(path: str, value: Any, *, allow_models: bool) -> str:
    stack = [(path, value, 1)]
    values_left = VALUES_MAX
    seen: set[int] = set()
    while stack:
        item_path, item, depth = stack.pop()
        # Truncate the path to bound memory use. Each nested value gets a copy of it as a prefix.
        item_path = item_path[:PATH_CHARS_MAX]
        if isinstance(item, dict):
            if keys := [key for key in item if not isinstance(key, str)]:
                return f"{item_path} has the key {keys[0]!r}, which is not a string"
            inside = [
                (f"{item_path}.{key}", child)
                for key, child in item.items()
                if type(child) not in FLAT
            ]
        elif isinstance(item, list | tuple):
            inside = [
                (f"{item_path}[{n}]", child)
                for n, child in enumerate(item)
                if type(child) not in FLAT
            ]
        elif isinstance(item, float) and not math.isfinite(item):
            return f"{item_path} is {item}: NaN and infinity are not JSON"
        elif isinstance(item, str | int | float) or (allow_models and is_model_class(type(item))):
            continue
        else:
            return f"{item_path} is {type(item).__name__}, which is not JSON"
        if id(item) in seen:
            values_left -= len(item)
        seen.add(id(item))
        if depth > DEPTH_MAX:
            return f"{item_path[:60]} is nested more than {DEPTH_MAX} levels deep"
        if values_left < 0:
            return f"{path} holds more than {VALUES_MAX:,} values in repeated parts"
        stack += [(inner_path, child, depth + 1) for inner_path, child in inside]
    return ""


def _refused(name: str, why: str) -> InvalidArguments:
    message = f"The arguments of task {name!r} cannot be sent: {why}."
    return InvalidArguments(message, task=name, problem=why)
