"""Serializes task arguments to JSON, rejecting values that are not JSON or are too large."""

from __future__ import annotations

import dataclasses
import json
import math
import re
from collections.abc import Callable, Collection, Mapping
from itertools import filterfalse
from typing import Any, Final

from pydantic_core import to_json

from coordq.base.number_validation import DIGITS_MAX, has_long_number
from coordq.errors import InvalidArguments, too_large
from coordq.work.values.blob_reference import INLINE_MAX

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
_PLAIN_DEPTH_MAX: Final = 32
_PLAIN_INT_BITS_MAX: Final = 1024
_ESCAPE: Final = re.compile(rb"\\.")
_AS_SQUARE_BRACKETS: Final = bytes.maketrans(b"{}", b"[]")
_NO_BRACKET_OR_QUOTE: Final = bytes(byte for byte in range(256) if byte not in b'[]{}"')

PartsOf = Callable[[object], Collection[object] | None]
"""Returns the values inside an object, or None if it has none. Raises if the object is invalid."""


class WrittenArguments(dict[str, Any]):
    """Arguments that `Signature.bind` has checked and written, which need no second walk.

    Give the user a plain `dict` instead, since an edit could add anything.
    """

    is_checked = True
    """False if a serializer may have written something that is not valid."""


def dump_args(name: str, args: Any, size_max: int = PAYLOAD_MAX) -> bytes:
    """Writes `args`, a mapping of parameter names to values, as compact JSON.

    Raises InvalidArguments, PayloadTooLarge.
    """
    if not (isinstance(args, WrittenArguments) and args.is_checked):
        if type(args) is not dict:
            args = _as_dict(name, args)
        for key, value in args.items():
            if type(key) is not str:
                raise _refused(name, f"the parameter name {key!r} is not a string")
            if type(value) not in FLAT and (why := why_not_json(key, value)):
                raise _refused(name, why)
    try:
        # For a subclass, pydantic-core sets up more state on first use. It holds native locks
        # meanwhile, and a handler's fork that inherited one would hang here.
        text = to_json(dict(args))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise _refused(name, _reason(error)) from error
    if len(text) > size_max:
        raise too_large(f"The arguments of task {name!r}", len(text), size_max)
    if len(text) > DIGITS_MAX and has_long_number(text):
        _read_back(name, text)
    return text


def is_plain_json_text(text: bytes) -> bool:
    """Returns True if JSON certainly has no NaN, infinity, overlong number or deep nesting."""
    if b"NaN" in text or b"Infinity" in text or (len(text) > DIGITS_MAX and has_long_number(text)):
        return False
    if len(text) <= 2 * DEPTH_MAX:  # Each level takes two brackets.
        return True
    # Keep only the brackets outside strings. Each round then removes the innermost pairs.
    marks = _ESCAPE.sub(b"", text).translate(_AS_SQUARE_BRACKETS, _NO_BRACKET_OR_QUOTE)
    brackets = b"".join(marks.replace(b'""', b"").split(b'"')[::2])
    for _ in range(min(len(brackets), DEPTH_MAX)):
        brackets = brackets.replace(b"[]", b"")
    return not brackets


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


def is_plain_json(value: object, parts_of_other: PartsOf | None = None) -> bool:
    """Returns True if `value` certainly has nothing that JSON cannot represent.

    `why_not_json` and `check_json` track paths and repeated parts in order to explain a problem,
    which makes them several times slower. They decide whenever this function is in doubt.

    Args:
        parts_of_other: Checks values of other types than JSON's own, such as models. By default,
            the result for such a value is False.
    """
    level = [value]
    values_left = VALUES_MAX
    for _ in range(_PLAIN_DEPTH_MAX):
        try:
            inside = _next_level(level, values_left, parts_of_other)
        except Exception:  # noqa: BLE001 - the detailed check reports the first problem
            return False
        if not inside:
            return inside is not None
        level = inside
        values_left -= len(level)
    return False


def _next_level(
    level: list[Any], values_max: int, parts_of_other: PartsOf | None
) -> list[Any] | None:
    """Checks the values of one nesting level. Returns the values inside them, or None if in doubt.

    Raises UnicodeEncodeError for a string with half a surrogate pair.
    """
    inside: list[Any] = []
    keys: list[Any] = []
    for item in level:
        kind = type(item)
        if kind is str:
            is_valid = item.isascii() or item.encode()
        elif kind is int:
            is_valid = item.bit_length() <= _PLAIN_INT_BITS_MAX
        elif kind is float:
            is_valid = math.isfinite(item)
        elif item is None or kind is bool:
            continue
        else:
            if kind is dict:
                keys += item
                inside += item.values()
            elif kind is list or kind is tuple:
                inside += item
            elif parts_of_other is not None:
                inside += parts_of_other(item) or ()
            else:
                return None
            is_valid = len(inside) <= values_max
        if not is_valid:
            return None
    return inside if not keys or _are_strings(keys) else None


def _are_strings(keys: list[Any]) -> bool:
    """Returns whether all keys are strings. Raises UnicodeEncodeError like `_next_level`."""
    if set(map(type, keys)) != {str}:
        return False
    return all(map(str.encode, filterfalse(str.isascii, keys)))
