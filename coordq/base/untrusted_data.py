"""Reads stored records, so that a damaged one does not affect the others.

A parser is written for valid data, and raises one of READ_ERRORS for anything else. That is caught
once for each record: `read_each` skips the record, `none_if_damaged` treats it as missing, and
`reading` raises UnrecognizedData.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache, partial, wraps
from typing import Any, Final, cast, get_args, get_origin, get_type_hints

from coordq.base.wording import warn_once
from coordq.errors import UnrecognizedData

_Reader = Callable[[Any], Any]

READ_ERRORS: Final = (
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    ArithmeticError,
    RecursionError,
    zlib.error,
    UnrecognizedData,
)
"""The exceptions that parsing code raises when data is malformed."""
NUMBER_MAX: Final = 2**63
TIME_MAX_MS: Final = 2**47
"""The largest accepted timestamp. It is in the year 6429, so `datetime` can represent it."""
_COUNT_MAX: Final = 2**53 - 1

_log = logging.getLogger("coordq")


def read_each[T](noun: str, read: Callable[..., T], rows: Iterable[Iterable[Any]]) -> list[T]:
    """Returns `read(*row)` for each row. Malformed rows are logged and skipped.

    Args:
        noun: The kind of record, for the log message. A row's first value is logged as its name.
    """
    records = []
    for name, *rest in rows:
        try:
            records.append(read(name, *rest))
        except READ_ERRORS as error:
            log_unreadable(noun, name, error)
    return records


def none_if_damaged[**P, T](read: Callable[P, T]) -> Callable[P, T | None]:
    """Makes the parser of one record return None if the record is malformed."""

    @wraps(read)
    def read_or_none(*args: P.args, **kwargs: P.kwargs) -> T | None:
        with suppress(*READ_ERRORS):
            return read(*args, **kwargs)
        return None

    return read_or_none


@contextmanager
def reading(record: str, advice: str = "", **facts: Any) -> Iterator[None]:
    """Raises UnrecognizedData if the block finds that its one record is malformed.

    Args:
        record: The subject of the message, such as "The output of task X".
        advice: A sentence that says what to do.
        facts: The facts of the error.
    """
    try:
        yield
    except READ_ERRORS as error:
        message = f"{record} is damaged, or was not written by coordq ({error!r:.200}). {advice}"
        raise UnrecognizedData(message.strip(), **facts) from error


def log_unreadable(noun: str, name: object, error: object) -> None:
    """Logs that a record was skipped, but only once, since polling loops see it repeatedly."""
    shown = name.decode(errors="replace") if isinstance(name, bytes) else name
    warn_once(_log, f"{noun} {shown!r:.80} cannot be read and is left out: {str(error)!r:.200}")


def read_int(text: bytes | str | int, low: int = -NUMBER_MAX, high: int = NUMBER_MAX) -> int:
    """Reads a whole number. Raises ValueError unless it is between `low` and `high`."""
    number = int(text)
    if not low <= number <= high:
        raise ValueError(f"{text!r:.40} is not a number from {low} to {high}")
    return number


def read_ms(text: bytes | str | int) -> int:
    """Reads a time or duration in milliseconds. Raises ValueError when it is out of range."""
    return read_int(text, 0, TIME_MAX_MS)


def count_or_zero(text: bytes | str | int | None) -> int:
    """Parses a counter or a time for display. Returns 0 if it is missing or invalid."""
    try:
        return read_int(text or 0, 0, TIME_MAX_MS)
    except ValueError:
        return 0


def has_shape(value: Any, shape: Any) -> bool:
    """Returns whether parsed JSON matches a shape, which is a minimal schema.

    A shape is one of these:

    - A type, or None. `float` stands for any number, and numbers must not exceed NUMBER_MAX.
    - `[shape]`, for a list of such values.
    - `{"name": shape}`, for an object with at least these fields.
    - `{str: shape}`, for an object with any names.
    - A tuple of alternative shapes.
    """
    if shape is int or shape is float:
        return type(value) in {int, shape} and abs(value) <= NUMBER_MAX
    if type(value) is shape:  # Check the most common case first, because it is the cheapest.
        return True
    if isinstance(shape, tuple):
        return any(has_shape(value, alternative) for alternative in shape)
    if isinstance(shape, list):
        return type(value) is list and all(has_shape(item, shape[0]) for item in value)
    if isinstance(shape, dict):
        return type(value) is dict and _has_fields(value, shape)
    return value is None if shape is None else isinstance(value, shape)


def _has_fields(stored: dict[str, Any], shapes: dict[Any, Any]) -> bool:
    if str in shapes:
        return all(has_shape(value, shapes[str]) for value in stored.values())
    return all(name in stored and has_shape(stored[name], shape) for name, shape in shapes.items())


def check_shape(value: Any, shape: Any) -> Any:
    """Returns `value` if it matches the shape (see `has_shape`), or raises ValueError."""
    if not has_shape(value, shape):
        raise ValueError(f"{value!r:.80} does not have the form that coordq writes")
    return value


def read_fields(kind: type, stored: Any) -> dict[str, Any]:
    """Returns the arguments for a class: the fields of a JSON object that fit their types.

    See `read_as` for the types. Raises ValueError if `stored` is not an object.
    """
    readers = _field_readers(kind)
    known = (name for name in check_shape(stored, dict) if name in readers)
    return _read_valid((name, readers[name], stored[name]) for name in known)


def read_as[T](kind: type[T], value: Any) -> T:
    """Converts parsed JSON to a type. Raises one of READ_ERRORS if the value does not fit.

    The type is a JSON type (an `int` is not negative), a string enum, a dataclass, or a list,
    tuple, set, dict or optional of these. Unknown fields of a dataclass are ignored, and an invalid
    field counts as missing, so it gets its default if it has one. A list or dict leaves out invalid
    items. A tuple, a set and a list of numbers are valid only as a whole.
    """
    hint: Any = kind  # mypy does not consider a class hashable.
    return cast("T", _reader(hint)(value))


@cache
def _reader(kind: Any) -> _Reader:  # noqa: PLR0911 - one for each kind of type
    """Returns the function that reads a type.

    Each type is analyzed only once, because a leader reads thousands of records every few seconds.
    """
    origin = get_origin(kind)
    if kind is Any:
        return lambda value: value
    if kind is int:
        return _read_count
    if is_dataclass(kind) and isinstance(kind, type):
        return lambda value: kind(**read_fields(kind, value))
    if origin is None:
        return kind if issubclass(kind, Enum) else partial(check_shape, shape=kind)
    read = _reader(get_args(kind)[1 if origin is dict else 0])
    if origin is dict:
        return lambda items: _read_valid((key, read, item) for key, item in items.items())
    if origin in {tuple, set}:
        return lambda items: origin(map(read, check_shape(items, list)))
    if origin is list:
        return partial(_read_list, read)
    return lambda optional: None if optional is None else read(optional)


@cache
def _field_readers(kind: Any) -> dict[str, _Reader]:
    hints = get_type_hints(kind)
    return {field.name: _reader(hints[field.name]) for field in fields(kind)}


def _read_count(value: Any) -> int:
    if type(value) is not int or not 0 <= value <= _COUNT_MAX:
        raise ValueError(f"{value!r:.80} is not a count")
    return value


def _read_list(read_item: _Reader, items: Any) -> list[Any]:
    check_shape(items, list)
    if read_item is _read_count:  # Leaving out a number would shift the buckets of a histogram.
        return list(map(read_item, items))
    by_position = _read_valid((position, read_item, item) for position, item in enumerate(items))
    return list(by_position.values())


def _read_valid[T](entries: Iterable[tuple[T, _Reader, Any]]) -> dict[T, Any]:
    """Converts (key, reader, value) entries to a dict, leaving out the invalid ones."""
    valid = {}
    for key, read, value in entries:
        try:
            valid[key] = read(value)
        except READ_ERRORS:
            continue
    return valid
