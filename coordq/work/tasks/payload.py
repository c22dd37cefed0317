"""Turns the arguments of a task into JSON; refuses what is not JSON, or too large."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any, Final

from pydantic_core import to_json

from coordq.base.number_validation import DIGITS_MAX, has_long_number
from coordq.errors import InvalidArguments, too_large
from coordq.work.tasks.blobs.model import INLINE_MAX

PAYLOAD_MAX: Final = INLINE_MAX
"""Bytes of JSON that the arguments, or the result, of a task may take in Redis."""
DEPTH_MAX: Final = 100
VALUES_MAX: Final = 2**19
"""Values in containers that occur again: the check ends for a list that contains itself."""

_FLAT: Final = frozenset({str, int, bool, type(None)})


def dump_args(name: str, args: Any, size_max: int = PAYLOAD_MAX) -> bytes:
    """Write `args`, a mapping of parameter names to values, as compact JSON.

    Raises InvalidArguments, PayloadTooLarge.
    """
    if type(args) is not dict:
        args = _as_dict(name, args)
    for key, value in args.items():
        if type(key) is not str:
            raise _refused(name, f"the parameter name {key!r} is not text")
        if type(value) not in _FLAT:
            _check_value(name, key, value)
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


def _check_value(name: str, path: str, value: Any) -> None:
    """Raise InvalidArguments for a value that json would change without a word, or fail on."""
    stack, values_left = [(path, value, 1)], VALUES_MAX
    seen: set[int] = set()
    while stack:
        item_path, item, depth = stack.pop()
        inside = _items_in(name, item_path, item)
        if inside:
            values_left -= len(inside) if id(item) in seen else 0
            seen.add(id(item))
        if depth > DEPTH_MAX:
            raise _refused(name, f"{item_path[:60]} is nested more than {DEPTH_MAX} levels deep")
        if values_left < 0:
            raise _refused(name, f"{path} holds more than {VALUES_MAX:,} values in repeated parts")
        stack += [
            (inner_path, inner, depth + 1)
            for inner_path, inner in inside
            if type(inner) not in _FLAT
        ]


def _items_in(name: str, path: str, item: Any) -> list[tuple[str, Any]]:
    """The values in a container, each with its path; nothing for other values."""
    if isinstance(item, dict):
        _check_keys(name, path, item)
        return [(f"{path}.{key}", inner) for key, inner in item.items()]
    if isinstance(item, list | tuple):
        return [(f"{path}[{at}]", inner) for at, inner in enumerate(item)]
    _check_leaf(name, path, item)
    return []


def _check_keys(name: str, path: str, value: dict[Any, Any]) -> None:
    for key in value:
        if not isinstance(key, str):
            raise _refused(name, f"{path} has the key {key!r}, which is not text")


def _check_leaf(name: str, path: str, value: Any) -> None:
    if isinstance(value, float) and not math.isfinite(value):
        raise _refused(name, f"{path} is {value}: NaN and infinity are not JSON")
    if not isinstance(value, str | int | float):
        raise _refused(name, f"{path} is {type(value).__name__}, which is not JSON")


def _refused(name: str, why: str) -> InvalidArguments:
    return InvalidArguments(f"The arguments of task {name!r} cannot be sent: {why}.", task=name)
