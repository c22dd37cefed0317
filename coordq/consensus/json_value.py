"""Values in registers: JSON that reads back as it was written, or is refused."""

from __future__ import annotations

import json
from typing import Any, Final

from coordq.errors import InvalidInput, PayloadTooLarge, UnrecognizedData
from coordq.json_fields import read_json
from coordq.stored_data import check_shape

JSON_BYTES_MAX: Final = 1_000_000
"""Leaves room for a header in a register."""


def encode_value(value: Any, *, what: str = "The value") -> bytes:
    """Returns compact JSON. Raises InvalidInput (invalid-value), PayloadTooLarge."""
    try:
        text = json.dumps(value, allow_nan=False, ensure_ascii=False, separators=(",", ":"))
        encoded = text.encode()
        is_changed = len(encoded) <= JSON_BYTES_MAX and read_json(text) != value
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidInput(
            f"{what} is not JSON: {error}. Use dicts, lists, text, numbers, booleans and None.",
            code="invalid-value",
        ) from None
    if len(encoded) > JSON_BYTES_MAX:
        raise PayloadTooLarge(
            f"{what} takes {len(encoded):,} bytes as JSON; {JSON_BYTES_MAX:,} are allowed. "
            "Store the data elsewhere and write where it is.",
            size=len(encoded),
        )
    if is_changed:
        raise InvalidInput(
            f"{what} would not read back as it is. Use lists for tuples, and text for dict keys.",
            code="invalid-value",
        )
    return encoded


def decode_value(stored: bytes, *, key: str, shape: Any = object) -> Any:
    """Reads JSON of a shape, see `has_shape`. Raises UnrecognizedData."""
    try:
        return check_shape(read_json(stored), shape)
    except ValueError:
        raise unrecognized(key) from None


def unrecognized(key: str) -> UnrecognizedData:
    """Returns the error for a register whose value cannot be read."""
    return UnrecognizedData(
        f"{key!r} in the consensus store holds data that coordq did not write. Use another name.",
        key=key,
    )
