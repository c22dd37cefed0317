"""Encodes the bodies of messages as JSON, compressed on request."""

from __future__ import annotations

import math
import zlib
from typing import Any, Final

from pydantic_core import from_json, to_json

from coordq.errors import InvalidInput, PayloadTooLarge
from coordq.number_validation import DIGITS_MAX, has_long_number

BODY_MAX: Final = 1024 * 1024
"""Bytes of JSON in one message, before compression."""
DEPTH_MAX: Final = 100
VALUES_MAX: Final = 2**19
COMPRESS_FROM: Final = 4096
"""Smaller bodies, in bytes, are never compressed."""
PACKED: Final = b"Z:"
"""Prefix of a compressed body. No JSON begins with it."""

_SCALARS: Final = frozenset({str, int, bool, type(None)})


def dump(body: Any, *, compress: bool = False) -> bytes:
    """`body` as compact JSON. Raises InvalidInput (invalid-message), PayloadTooLarge."""
    if type(body) not in _SCALARS and not _is_simple(body):
        _check(body)
    try:
        text = to_json(body)
        if len(text) > DIGITS_MAX and has_long_number(text):
            from_json(text)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        why = "the text holds half a surrogate pair" if "surrogate" in str(error) else str(error)
        raise _invalid(why) from error
    if len(text) > BODY_MAX:
        raise PayloadTooLarge(
            f"The body takes {len(text):,} bytes as JSON; {BODY_MAX:,} are allowed. Store the data "
            "elsewhere and send its address.",
            size=len(text),
        )
    if compress and len(text) >= COMPRESS_FROM:
        compressed = PACKED + zlib.compress(text, 1)
        return compressed if len(compressed) < len(text) else text
    return text


def load(body: bytes) -> Any:
    """Decode a body. Raises ValueError for data that coordq did not write."""
    if body[:2] == PACKED:
        decompressor = zlib.decompressobj()
        try:
            body = decompressor.decompress(body[len(PACKED) :], BODY_MAX)
        except zlib.error as error:
            raise ValueError(str(error)) from error
        if not decompressor.eof:
            raise ValueError("a compressed body is longer than allowed, or cut off")
    return from_json(body)


def _is_simple(body: Any) -> bool:
    """Whether it is a dict without nested values or floats, as most are. Needs no other check."""
    if type(body) is not dict:
        return False
    for key, value in body.items():
        if type(key) is not str or type(value) not in _SCALARS:
            return False
    return True


def _invalid(why: str) -> InvalidInput:
    return InvalidInput(f"The body cannot be sent: {why}.", code="invalid-message")


def _check(body: Any) -> None:
    """Raise InvalidInput (invalid-message) for values that JSON would change or cannot encode."""
    stack, left = [(body, 1)], VALUES_MAX
    while stack:
        item, depth = stack.pop()
        children = _children(item)
        left -= len(children)
        if depth > DEPTH_MAX:
            raise _invalid(f"it is nested more than {DEPTH_MAX} levels deep")
        if left < 0:
            raise _invalid(f"it holds more than {VALUES_MAX:,} values")
        stack += [(child, depth + 1) for child in children if type(child) not in _SCALARS]


def _children(item: Any) -> list[Any]:
    if isinstance(item, dict):
        for key in item:
            if not isinstance(key, str):
                raise _invalid(f"it has the key {key!r}, which is not text")
        return list(item.values())
    if isinstance(item, list | tuple):
        return list(item)
    if isinstance(item, float) and not math.isfinite(item):
        raise _invalid(f"it holds {item}: NaN and infinity are not JSON")
    if item is not None and not isinstance(item, str | int | float):
        raise _invalid(f"it holds {type(item).__name__}, which is not JSON")
    return []
