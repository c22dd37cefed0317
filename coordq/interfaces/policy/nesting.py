"""Bounds the memory that is needed to check a caller's JSON."""

from __future__ import annotations

from typing import Final

from coordq.errors import PayloadTooLarge
from coordq.work.tasks.payload import DEPTH_MAX

PATH_BYTES_MAX: Final = 64 << 20
_LEVEL_BYTES: Final = 8


def check_nesting(data: object) -> None:
    """Raises PayloadTooLarge if the paths to all values are too long together.

    pydantic copies the path of each wrong value, so a long key above a long list takes gigabytes.
    """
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
