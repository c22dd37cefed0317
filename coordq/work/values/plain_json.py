"""Recognizes ordinary JSON values quickly, so that they can skip the detailed checks.

The detailed checks, `why_not_json` and `check_json`, track paths and repeated parts in order to
explain a problem. That makes them several times slower. The check here explains nothing, and never
rejects a value: if it is in doubt, the detailed check decides.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import filterfalse
from math import isfinite
from typing import Any, Final

# These limits must not exceed the limits of the detailed checks.
_DEPTH_MAX: Final = 32
_VALUES_MAX: Final = 2**19
_INT_BITS_MAX: Final = 1024

PartsOf = Callable[[object], Collection[object] | None]
"""Returns the values inside an object, or None if it has none. Raises if the object is invalid."""


def is_plain_json(value: object, parts_of_other: PartsOf | None = None) -> bool:
    """Returns True if `value` certainly has nothing that JSON cannot represent.

    Args:
        parts_of_other: Checks values of other types than JSON's own, such as models. By default,
            the result for such a value is False.
    """
    level = [value]
    values_left = _VALUES_MAX
    for _ in range(_DEPTH_MAX):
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
            is_valid = item.bit_length() <= _INT_BITS_MAX
        elif kind is float:
            is_valid = isfinite(item)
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
