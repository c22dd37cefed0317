"""Helps to read data that anybody may have written, so that one bad record harms itself only."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

from coordq.base.wording import warn_once
from coordq.errors import UnrecognizedData

T = TypeVar("T")

READ_ERRORS: Final = (
    ValueError,
    TypeError,
    LookupError,
    AttributeError,
    ArithmeticError,
    RecursionError,
    UnrecognizedData,
)
"""What code raises when data has another form than it expects."""
NUMBER_MAX: Final = 2**63
TIME_MAX_MS: Final = 2**47
"""In the year 6429: `datetime` can show it."""

_log = logging.getLogger("coordq")


def read_each(noun: str, read: Callable[..., T], rows: Iterable[Iterable[Any]]) -> list[T]:
    """Returns `read(*row)` for each row. One that cannot be read is logged and left out.

    Args:
        noun: What a row is, for the log; its first value names it there.
    """
    records = []
    for name, *rest in rows:
        try:
            records.append(read(name, *rest))
        except READ_ERRORS as error:
            log_unreadable(noun, name, error)
    return records


def log_unreadable(noun: str, name: object, error: object) -> None:
    """Logs that a record is left out; only once, because loops meet it in every round."""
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
    """Reads a counter or a time that is only shown; 0 when it is missing or out of range."""
    try:
        return read_int(text or 0, 0, TIME_MAX_MS)
    except ValueError:
        return 0


def has_shape(value: Any, shape: Any) -> bool:
    """Returns whether parsed JSON has a shape.

    A shape is one of these:

    - A type, or None. `float` stands for any number, and numbers must not exceed NUMBER_MAX.
    - `[shape]`, for a list of such values.
    - `{"name": shape}`, for an object with at least these fields.
    - `{str: shape}`, for an object with any names.
    - A tuple of alternative shapes.
    """
    if shape is int or shape is float:
        return type(value) in {int, shape} and abs(value) <= NUMBER_MAX
    if type(value) is shape:  # the usual case, before the slower ones
        return True
    if isinstance(shape, tuple):
        return any(has_shape(value, alternative) for alternative in shape)
    if isinstance(shape, list):
        return type(value) is list and all(has_shape(item, shape[0]) for item in value)
    if isinstance(shape, dict):
        return type(value) is dict and _has_fields(value, shape)
    return value is None if shape is None else isinstance(value, shape)


def _has_fields(fields: dict[str, Any], shapes: dict[Any, Any]) -> bool:
    if str in shapes:
        return all(has_shape(value, shapes[str]) for value in fields.values())
    return all(name in fields and has_shape(fields[name], shape) for name, shape in shapes.items())


def check_shape(value: Any, shape: Any) -> Any:
    """Returns `value`. Raises ValueError unless it has the shape, see `has_shape`."""
    if not has_shape(value, shape):
        raise ValueError(f"{value!r:.80} does not have the form that coordq writes")
    return value


def valid_fields(fields: dict[str, Any], shapes: dict[str, Any]) -> dict[str, Any]:
    """Returns the fields without those of a wrong shape. Unknown ones stay: they may be newer."""
    return {
        name: value for name, value in fields.items() if has_shape(value, shapes.get(name, object))
    }
