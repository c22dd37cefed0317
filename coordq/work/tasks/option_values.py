"""Checks and converts the values of single task options. `option_table.py` says which is whose."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from datetime import datetime
from typing import Final
from urllib.parse import quote

from coordq.base.durations import DURATION_FORMS, as_seconds
from coordq.base.ids import as_id, is_id, is_uuid
from coordq.base.names import check_name
from coordq.base.number_validation import is_number
from coordq.errors import InvalidOption, invalid_time

DURATION_MAX_S: Final = 10 * 366 * 86400.0
"""Ten years: a longer time means that somebody used the wrong unit."""
ATTEMPTS_MAX: Final = 10_000
ASSIGNEE_PREFIX: Final = "only-for:"
"""Precedes the name of the assignee, which a route lists after the capabilities."""
CAPABILITIES_MAX: Final = 32
HEADERS_MAX: Final = 4096
"""Characters in all headers of a task."""


def to_seconds(option: str, value: object, *, zero: bool = True) -> float:
    """Converts a length of time to seconds.

    Raises InvalidOption (invalid-time) when it makes no sense.
    """
    value = as_seconds(value)
    is_nan = isinstance(value, float) and math.isnan(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or is_nan:
        raise invalid_time(option, f"{option}={value!r:.80}: give {DURATION_FORMS}.")
    if abs(value) > 10**18:
        value = math.inf if value > 0 else -math.inf
    if value <= 0 and not zero:
        raise invalid_time(option, f"{option}={value!r}: this time must be positive.")
    if value < 0:
        raise invalid_time(option, f"{option}={value!r}: a time must not be negative.")
    if value > DURATION_MAX_S:
        raise invalid_time(
            option, f"{option}={value!r} is more than ten years: the unit is seconds."
        )
    return float(value)


def to_unix_ms(at: object, option: str = "at") -> int:
    """Converts a point in time to milliseconds since 1970. Raises InvalidOption (invalid-time)."""
    latest_s = 2**33
    if isinstance(at, datetime):
        if at.tzinfo is None:
            advice = "use datetime.now(timezone.utc) or astimezone()"
            raise invalid_time(option, f"{option}={at!r} has no time zone: {advice}.")
        if not 0 <= at.timestamp() <= latest_s:
            raise invalid_time(option, f"{option}={at}: give a time in the years 1970 to 2241.")
        at = at.timestamp()
    if not is_number(at, 0, latest_s):
        raise invalid_time(
            option, f"{option}={at!r}: give seconds since 1970, or in Python an aware datetime."
        )
    return int(at * 1000)


def check_bool(option: str, value: object) -> None:
    """Refuses all but True and False."""
    if not isinstance(value, bool):
        raise InvalidOption(f"{option}={value!r}: use True or False.", option=option)


def check_text(option: str, value: object) -> None:
    """Refuses all but text that is not empty."""
    if not isinstance(value, str) or not value:
        raise InvalidOption(f"{option}={value!r}: give text that is not empty.", option=option)


def check_backoff(option: str, value: object) -> None:
    """Raises InvalidOption unless the value is a Backoff."""
    from coordq.work.tasks.backoff import Backoff  # only a task with a backoff pays for the import

    if not isinstance(value, Backoff):
        raise InvalidOption(f"{option}={value!r}: give a coordq.Backoff.", option=option)


def check_id(option: str, given: object) -> None:
    """Refuses an id that coordq has not made."""
    task_id = as_id(given)
    if isinstance(task_id, str) and is_id(task_id):
        return
    advice = "make ids with coordq.new_id()"
    if is_uuid(given):
        advice = (
            "make the UUID with coordq.new_uuid(), since an id contains its time and its shard. To"
            " enqueue a task once for a key of your own, use unique="
        )
    raise InvalidOption(f"{option}={given!r}: {advice}.", option=option)


def check_capabilities(option: str, names: object) -> None:
    """Refuses all but a small collection of names."""
    if not isinstance(names, tuple | list | set | frozenset):
        raise InvalidOption(f"{option}={names!r}: give a collection of names.", option=option)
    if len(names) > CAPABILITIES_MAX:
        raise InvalidOption(
            f"{len(names)} capabilities: at most {CAPABILITIES_MAX} may be required.", option=option
        )
    for name in names:
        if check_name("capability", name).startswith(ASSIGNEE_PREFIX):
            raise InvalidOption(
                f"The capability {name!r} is reserved: name the agent with assignee=.",
                option=option,
            )


def check_headers(option: str, headers: object) -> None:
    """Refuses all but a small mapping of text to text."""
    if not isinstance(headers, Mapping) or not all(
        isinstance(key, str) and isinstance(value, str) for key, value in headers.items()
    ):
        raise InvalidOption("headers: give a mapping of text to text.", option=option)
    try:
        "".join([*headers, *headers.values()]).encode()
    except UnicodeEncodeError as error:
        raise InvalidOption(
            "headers hold half a surrogate pair, which is not Unicode.", option=option
        ) from error
    size = sum(len(key) + len(value) for key, value in headers.items())
    if size > HEADERS_MAX or len(write_headers(dict(headers))) > 4 * HEADERS_MAX:
        size_limit = f"{HEADERS_MAX} characters, or {4 * HEADERS_MAX} bytes as percent-encoded JSON"
        raise InvalidOption(
            f"headers hold over {size_limit}. Use arguments instead.", option=option
        )


def write_headers(headers: Mapping[str, str]) -> str:
    """Writes the value of the option `h`."""
    return quote(json.dumps(headers, separators=(",", ":")))
