"""Uses a handler's type hints to decide how to interpret an unquoted value.

`zip=10115` on the command line and `version: 1.10` in a flow file could be numbers or strings. Each
interpretation is called a reading. The sender has no type hints, so it sends the more likely
reading as the argument and lists the alternative in a header:

    {"zip": {}, "pins": {"python/0": "3.10"}}

For each ambiguous parameter, the header maps paths within the value to their alternative readings.
If a number or boolean is not listed, its alternative is its JSON representation as a string. A
worker uses the header only after the arguments have failed validation. A bus message carries the
same JSON in its `other_readings` field.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from coordq.base.file_reader import UnquotedScalar, as_value, scalar_value
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import READ_ERRORS
from coordq.work.values.headers import HEADERS_MAX

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails

HEADER: Final = "coordq-other-readings"
_WANTS_TEXT: Final = frozenset({"string_type", "literal_error", "enum", "path_type"})
"""The pydantic error types that passing a string instead might fix."""


@dataclass(frozen=True, slots=True)
class AmbiguousValue:
    """An unquoted argument, such as `1.10`, that could be either a string or another type."""

    value: Any
    other_readings: dict[str, Any]
    """The alternative values, keyed by their path within `value`. "" is the whole value."""


def from_yaml(data: Any) -> Any:
    """Wraps a flow file argument in an AmbiguousValue if it contains an `UnquotedScalar`."""
    unquoted = dict(_unquoted_in(data, ()))
    others = {path: str(word) for path, word in unquoted.items() if word != json.dumps(word.value)}
    return AmbiguousValue(as_value(data), others) if unquoted else data


def _unquoted_in(data: Any, path: tuple[str, ...]) -> Iterator[tuple[str, UnquotedScalar]]:
    if isinstance(data, UnquotedScalar):
        yield "/".join(path), data
    elif isinstance(data, dict | list):
        for key, inner in data.items() if isinstance(data, dict) else enumerate(data):
            yield from _unquoted_in(inner, (*path, str(key)))


def split_readings(
    args: Mapping[str, Any], options: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Unwraps each AmbiguousValue and moves its other interpretations into a header.

    Returns the new arguments and options. Alternatives that would exceed the size limit for headers
    are dropped.
    """
    ambiguous = {name: value for name, value in args.items() if isinstance(value, AmbiguousValue)}
    plain = {**args, **{name: argument.value for name, argument in ambiguous.items()}}
    headers = options.get("headers") or {}
    room = HEADERS_MAX - len(HEADER) - len(str(headers))
    kept: dict[str, Any] = {}
    for name in sorted(ambiguous):
        entry = {name: ambiguous[name].other_readings}
        if (size := len(json.dumps(entry))) <= room:
            room -= size
            kept |= entry
    if not kept or not isinstance(headers, Mapping):
        return plain, dict(options)
    header = json.dumps(kept, separators=(",", ":"))
    return plain, {**options, "headers": {**headers, HEADER: header}}


def with_other_readings(args: bytes, header: str, errors: Iterable[ErrorDetails]) -> bytes:
    """Replaces each invalid argument with its other interpretation, such as "10115" for 10115."""
    values = read_json(args)
    readings = read_json(header)
    changes = []
    for error in errors:
        parent, path = _locate(values, error["loc"])
        if not path or path[0] not in readings:
            continue
        value = parent[path[-1]]
        if isinstance(value, str) or error["type"] in _WANTS_TEXT:
            default = json.dumps(value) if isinstance(value, int | float) else value
            other = readings[path[0]].get("/".join(map(str, path[1:])), default)
            # Accept the header's alternative only if it spells the same value, like "10115" for
            # 10115. Headers may come from untrusted callers.
            if _is_spelling_of(value, other) or _is_spelling_of(other, value):
                changes.append((parent, path[-1], other))
    for parent, key, other in changes:
        parent[key] = other
    return json.dumps(values).encode()


def text_reading(name: str, value: Any, headers: object) -> Any:
    """Returns an ambiguous argument as it was typed, such as "1.10" for the number 1.1.

    Any other argument is returned unchanged.
    """
    header = headers.get(HEADER) if isinstance(headers, Mapping) else None
    with suppress(*READ_ERRORS):
        text = read_json(header or "{}")[name].get("", json.dumps(value))
        if isinstance(value, int | float) and _is_spelling_of(text, value):
            return text
    return value


def _is_spelling_of(text: Any, value: Any) -> bool:
    """Returns whether `text` is a way to write `value` in JSON or YAML."""
    if not isinstance(text, str):
        return False
    try:
        return bool(read_json(text) == value)
    except ValueError:
        return value is not None and scalar_value(text) == value


def _locate(value: Any, location: Iterable[str | int]) -> tuple[Any, list[str | int]]:
    """Returns the container and the path of the value at a pydantic error's `location`.

    pydantic also puts the names of union members into a location. These names are skipped.
    """
    parent = None
    path = []
    for part in location:
        keys = range(len(value)) if isinstance(value, list) else value
        if isinstance(keys, dict | range) and part in keys:
            parent = value
            value = parent[part]
            path.append(part)
    return parent, path
