"""Lets a handler's type hints decide what people meant by a value without quotes.

`zip=10115` on the command line and `version: 1.10` in a flow file may be numbers or texts. The
writer has no type hints, so it sends the likelier reading, and names the other one in a header:

    {"zip": {}, "pins": {"python/0": "3.10"}}

For each such parameter it has the other readings by their path in the value. Where none is listed,
the other reading of a number or truth value is its JSON. A worker reads the header only after the
hints have refused the arguments. A message has the same text in its field `other_readings`.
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
from coordq.work.tasks.option_values import HEADERS_MAX

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails

HEADER: Final = "coordq-other-readings"
_WANTS_TEXT: Final = frozenset({"string_type", "literal_error", "enum", "path_type"})
"""Kinds of pydantic's errors."""


@dataclass(frozen=True, slots=True)
class AmbiguousValue:
    """An argument that can be read in two ways."""

    value: Any
    other_readings: dict[str, Any]
    """By path; "" is the whole value."""


def from_yaml(data: Any) -> Any:
    """Returns an argument of a flow file; an AmbiguousValue if it contains an `UnquotedScalar`."""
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
    """Returns plain arguments, and the options with the header for each AmbiguousValue.

    A parameter for which the headers have no room keeps its first reading only.
    """
    ambiguous = {
        name: argument for name, argument in args.items() if isinstance(argument, AmbiguousValue)
    }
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
    """Returns the arguments with the other reading of each value that was refused."""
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
            # Headers may be forwarded from strangers, so one must not bring a value of its own.
            if _is_spelling_of(value, other) or _is_spelling_of(other, value):
                changes.append((parent, path[-1], other))
    for parent, key, other in changes:
        parent[key] = other
    return json.dumps(values).encode()


def text_reading(name: str, value: Any, headers: object) -> Any:
    """Returns what a parameter of type `str` gets for an argument: its text, if it is ambiguous."""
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
    """Returns the container of a refused value, and its path without the labels of unions."""
    parent = None
    path = []
    for part in location:
        keys = range(len(value)) if isinstance(value, list) else value
        if isinstance(keys, dict | range) and part in keys:
            parent = value
            value = parent[part]
            path.append(part)
    return parent, path
