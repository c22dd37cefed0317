"""The short and the long form of tests that take a number of examples, seeds or rounds.

Such a test chooses its numbers with `by_form` or `FULL`, and is marked `has_long_form`. It runs in
its short form at its own level, and again in `./scripts/test-full`, which sets `FULL_SUITES=1`.
"""

from __future__ import annotations

import os

FULL = bool(os.environ.get("FULL_SUITES"))


def by_form[T](*, short: T, long: T) -> T:
    """The value for the form that runs."""
    return long if FULL else short
