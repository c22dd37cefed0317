"""Logs a warning once in each process, for mistakes that every call or every round repeats."""

from __future__ import annotations

from functools import lru_cache
from logging import Logger


@lru_cache(maxsize=4096)
def warn_once(log: Logger, message: str) -> None:
    """Logs a warning, unless the same one is among the last 4,096 different ones."""
    log.warning("%s", message)
