"""Evaluates edge conditions in the worker, so that Redis need not decode a large result.

A condition is a JSON tree built by `condition_parser.py`. lua/flows/lib/condition.lua defines the
semantics, and this module must give the same answers. A malformed tree evaluates to false.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from operator import ge, gt, le, lt
from typing import Any, Final

from coordq.base.json_fields import read_json
from coordq.base.number_validation import is_whole
from coordq.engine.codes import CONDITION, FLOWS


class _InvalidTree(Exception):
    """The tree is malformed."""


def encode_condition_values(conditions: Sequence[str], result: bytes) -> str:
    """Evaluates edge conditions on a result, and encodes each true or false value for Lua.

    The string is read by lua/flows/lib/resolve_edges.lua.
    """
    try:
        value = read_json(result)
        lines = []
        for condition in conditions:
            sign = CONDITION.TRUE if evaluate(read_json(condition), value) else CONDITION.FALSE
            lines.append(f"\n{condition}\t{sign}")
        return "".join(lines)
    # If the JSON cannot be parsed, send no values. The Lua script then evaluates the conditions.
    except ValueError:
        return ""


def evaluate(tree: Any, result: Any) -> bool:
    """Returns whether a condition holds for `result`, a JSON value."""
    try:
        return bool(_value(tree, result, 0))
    except _InvalidTree:
        return False


def _value(tree: Any, result: Any, depth: int) -> Any:
    if isinstance(tree, dict):
        raise _InvalidTree
    if not isinstance(tree, list | tuple):
        return tree
    if depth >= FLOWS.CONDITION_DEPTH_MAX or not tree:
        raise _InvalidTree
    word, *parts = tree
    if word in ("get", "has"):
        exists, value = _get(result, parts)
        return value if word == "get" else exists
    if word == "lit" and len(parts) == 1:
        return parts[0]
    values = [_value(part, result, depth + 1) for part in parts]
    if word in ("and", "or"):
        return all(values) if word == "and" else any(values)
    return _apply(word, values)


def _apply(word: object, values: Sequence[Any]) -> Any:
    """Applies the named operator. Raises _InvalidTree for a wrong name or operand count."""
    if not isinstance(word, str) or word not in _OPERATIONS:
        raise _InvalidTree
    operand_count, operation = _OPERATIONS[word]
    if operand_count != len(values):
        raise _InvalidTree
    return operation(*values)


def _get(value: Any, path: Sequence[Any]) -> tuple[bool, Any]:
    """Returns whether there is a value at the end of a path, and the value."""
    for segment in path:
        try:
            value = value[_key(value, segment)]
        except LookupError, TypeError:
            return False, None
    return True, value


def _key(value: Any, segment: Any) -> Any:
    """Converts a path segment to a key or index of `value`. Raises TypeError if it is neither."""
    if isinstance(value, dict) and isinstance(segment, str):
        return segment
    if isinstance(value, list) and _kind(segment) == "number" and segment == int(segment):
        return int(segment)
    raise TypeError


def _length(value: Any) -> int | None:
    return len(value) if isinstance(value, str | list | tuple | dict) else None


def _kind(value: Any) -> str:
    if value is None or isinstance(value, bool):
        return "null" if value is None else "boolean"
    if isinstance(value, int | float):
        return "number"
    if isinstance(value, str):
        return "text"
    if not value:
        return "empty"
    return "object" if isinstance(value, dict) else "list"


def _equal(left: Any, right: Any) -> bool:
    kind = _kind(left)
    if kind != _kind(right):
        return False
    if kind == "list":
        return len(left) == len(right) and all(map(_equal, left, right, strict=True))
    if kind == "object":
        return left.keys() == right.keys() and all(_equal(left[key], right[key]) for key in left)
    return kind in ("null", "empty") or bool(_double(left) == _double(right))


def _contains(part: Any, whole: Any) -> bool:
    if isinstance(whole, list | tuple):
        return any(_equal(part, member) for member in whole)
    return isinstance(whole, str | dict) and isinstance(part, str) and part in whole


def _ordered(compare: Callable[[Any, Any], Any]) -> Callable[[Any, Any], bool]:
    def ordered(left: Any, right: Any) -> bool:
        kind = _kind(left)
        if kind != _kind(right) or kind not in ("number", "text"):
            return False
        return bool(compare(_double(left), _double(right)))

    return ordered


def _double(value: Any) -> Any:
    """Converts an integer to a double, to match Lua. Other values are returned unchanged."""
    if not is_whole(value):
        return value
    try:
        return float(value)
    except OverflowError:
        return math.inf if value > 0 else -math.inf


_OPERATIONS: Final[dict[str, tuple[int, Callable[..., Any]]]] = {
    "not": (1, lambda value: not value),
    "len": (1, _length),
    "==": (2, _equal),
    "!=": (2, lambda left, right: not _equal(left, right)),
    "<": (2, _ordered(lt)),
    "<=": (2, _ordered(le)),
    ">": (2, _ordered(gt)),
    ">=": (2, _ordered(ge)),
    "in": (2, _contains),
}
