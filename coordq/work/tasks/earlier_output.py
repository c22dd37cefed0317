"""Stores a handler's buffered chunks before its next message or task.

Without this, the job's stream could show an answer ahead of the words that led to it.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from typing import Final

from coordq.base.handler_state import claims_of_caller
from coordq.engine.async_concurrency import wait_until_done

WAIT_MAX_S: Final = 1.0
"""The longest wait. In an outage of Redis, the caller's own timeout has to apply."""


async def flush_earlier_output() -> None:
    """Waits until the chunks that the calling task has emitted are stored."""
    for claim in claims_of_caller():
        if flush := getattr(claim, "flush_output", None):
            await wait_until_done(flush(), WAIT_MAX_S)
