"""Repeats calls that Redis did not take."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Final

from coordq.errors import CoordqError, InvalidInput, is_error

RETRY_S: Final = 0.2


def retry_until_accepted[T](attempt: Callable[[], T]) -> T:
    """Repeats a call until Redis has taken it.

    Raises InvalidInput, and NotFound (session-not-found): a session that a failover has lost does
    not return.
    """
    while True:
        try:
            return attempt()
        except CoordqError as error:
            if is_error(error, InvalidInput, "session-not-found"):
                raise
            sys.stderr.write(f"{error.code}: {error}\n")
            time.sleep(RETRY_S)
