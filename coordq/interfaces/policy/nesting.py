"""Bounds the memory and the time that are needed to check a caller's JSON."""

from __future__ import annotations

from typing import Final

from coordq.errors import PayloadTooLarge
from coordq.work.values.payload import DEPTH_MAX

PATH_BYTES_MAX: Final = 64 << 20
VALUES_MAX: Final = 100_000
"""The maximum number of JSON values in a request.

The limit exists because the server handles no other requests while it validates these values.
"""
_LEVEL_BYTES: Final = 8


def count_values(data: object, most: int) -> int:
    """Counts the values in parsed JSON, including nested ones. Stops early above `most`."""
    values = [data]
    for value in values:  # The list grows during the loop, which makes this breadth-first.
        if isinstance(value, dict | list):
            values += value.values() if isinstance(value, dict) else value
        if len(values) > most:
            break
    return len(values)


def check_value_count(data: object) -> None:
    """Raises PayloadTooLarge if a request has more than VALUES_MAX values."""
    if count_values(data, VALUES_MAX) > VALUES_MAX:
        raise PayloadTooLarge(
            f"A request may have {VALUES_MAX:,} JSON values. Send large data as text, or send a "
            "reference to it."
        )


def check_nesting(data: object) -> None:
    """Raises PayloadTooLarge if validating this JSON data could use too much memory.

    pydantic copies each invalid value's path (the keys that lead to it) into its error. A long list
    under a long key could therefore take gigabytes. So this limits the total length of all paths,
    as well as the number of values and the nesting depth.
    """
    check_value_count(data)
    total = 0
    stack = [(data, 0, 0)]
    while stack:
        value, path_bytes, depth = stack.pop()
        total += path_bytes
        if total > PATH_BYTES_MAX or depth > 2 * DEPTH_MAX:
            raise PayloadTooLarge(
                "The request is nested too deeply, or has too many values under long keys. Use "
                "shorter keys, or send a reference to the data."
            )
        path_bytes += _LEVEL_BYTES
        if isinstance(value, dict):
            stack += [(item, path_bytes + len(str(key)), depth + 1) for key, item in value.items()]
        elif isinstance(value, list):
            stack += [(item, path_bytes, depth + 1) for item in value]
