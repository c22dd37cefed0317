"""The headers that travel with a task's arguments: their limits and their encoding."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote

from coordq.errors import InvalidOption

HEADERS_MAX: Final = 4096
"""The maximum total length of a task's header names and values, in characters."""
DETAILS_HEADER: Final = "coordq-details"
"""The header of `value_details.py`. It grows with the arguments, so it has its own limit."""
DETAILS_MAX: Final = 2**16


def check_headers(option: str, headers: object) -> None:
    """Raises InvalidOption unless the value maps strings to strings, within the size limit."""
    if not isinstance(headers, Mapping) or not all(
        isinstance(key, str) and isinstance(value, str) for key, value in headers.items()
    ):
        raise InvalidOption("headers: give a mapping of strings to strings.", option=option)
    text = "".join([*headers, *headers.values()])
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise InvalidOption(
            "headers hold half a surrogate pair, which is not Unicode.", option=option
        ) from error
    others = dict(headers)
    details = others.pop(DETAILS_HEADER, "")
    if len(details) > DETAILS_MAX:
        raise InvalidOption(
            "The arguments hold too many values with different time zones or unset fields. Send "
            "them in several tasks.",
            option=option,
        )
    if len(text) - len(details) > HEADERS_MAX or len(write_headers(others)) > 4 * HEADERS_MAX:
        size_limit = f"{HEADERS_MAX} characters, or {4 * HEADERS_MAX} bytes as percent-encoded JSON"
        raise InvalidOption(
            f"headers hold over {size_limit}. Use arguments instead.", option=option
        )


def write_headers(headers: Mapping[str, str]) -> str:
    """Encodes headers as percent-encoded JSON for the spec line's `h` field."""
    return quote(json.dumps(headers, separators=(",", ":")))
