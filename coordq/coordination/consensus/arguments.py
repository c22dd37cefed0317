"""Checks the arguments of `client.consensus`, before anything is sent."""

from __future__ import annotations

import os
import re
import socket
from math import inf
from typing import Final

from coordq.base import clock
from coordq.base.names import KEY_MAX, invalid_name
from coordq.base.number_validation import whole
from coordq.errors import invalid_time
from coordq.work.tasks.options.values import to_seconds

LEASE_MIN_S: Final = 0.1
LEASE_MAX_S: Final = 3600.0
NUMBER_MAX: Final = 2**52
"""The largest version, index or epoch floor that a caller may pass.

It leaves room to count up without losing precision in Lua or JavaScript.
"""
_KEY: Final = re.compile(r"[A-Za-z0-9_./:@=-]{1,200}\Z")


def check_key(key: object) -> None:
    """Raises InvalidInput (invalid-name) unless `key` is valid for `client.consensus.set`."""
    if not isinstance(key, str) or _KEY.match(key) is None:
        raise invalid_name("key", key, "use 1 to 200 ASCII letters, digits and '_./:@=-'")


def check_number(option: str, value: object) -> None:
    """Validates an optional version number or log index. Raises InvalidOption."""
    if value is not None:
        whole(option, value, 0, NUMBER_MAX)


def holder_name(holder: object) -> str:
    """Validates a leader's name, which defaults to HOST:PID. Raises InvalidInput (invalid-name)."""
    if holder is None:
        return f"{socket.gethostname()}:{os.getpid()}"
    if not isinstance(holder, str) or not holder.isprintable() or not 0 < len(holder) <= KEY_MAX:
        raise invalid_name("holder", holder, f"use 1 to {KEY_MAX} printable characters")
    return holder


def lease_seconds(lease: object) -> float:
    """Converts a lease's duration to seconds. Raises InvalidOption (invalid-time)."""
    seconds = to_seconds("lease", lease)
    if not LEASE_MIN_S <= seconds <= LEASE_MAX_S:
        raise invalid_time(
            "lease", f"lease={lease!r}: give {LEASE_MIN_S:g} to {LEASE_MAX_S:g} seconds."
        )
    return seconds


def request_seconds(timeout: object) -> float:
    """Converts a request's timeout to seconds. Raises InvalidOption (invalid-time)."""
    if seconds := to_seconds("timeout", timeout):
        return seconds
    raise invalid_time("timeout", f"timeout={timeout!r}: give more than 0 seconds.")


def wait_seconds(timeout: object) -> float:
    """Returns how long to wait; infinity for None. Raises InvalidOption (invalid-time)."""
    return inf if timeout is None else to_seconds("timeout", timeout)


def deadline_after(timeout: object) -> float:
    """Returns the monotonic time at which `timeout` expires.

    Raises InvalidOption (invalid-time).
    """
    return clock.monotonic() + wait_seconds(timeout)
