"""Raises a worker's limit of open files, which its child processes inherit."""

from __future__ import annotations

import logging
import resource
from contextlib import suppress
from typing import Final

FILES_PER_PROCESS: Final = 128
FILES_PER_SLOT: Final = 4
"""A `def` task with `asyncio.run` has three files for its event loop, and a connection."""

_log: Final = logging.getLogger("coordq.worker")


def raise_limit(concurrency: int) -> None:
    """Raises the soft limit to twice the likely need, and warns if it stays below that need."""
    needed = FILES_PER_PROCESS + FILES_PER_SLOT * concurrency
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return
    # Do not simply take the hard limit, since some subprocesses close every possible descriptor.
    wanted = 2 * needed if hard == resource.RLIM_INFINITY else min(2 * needed, hard)
    if soft < wanted:
        with suppress(ValueError, OSError):  # macOS has another ceiling below the hard limit.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            soft = wanted
    if soft < needed:
        _log.warning(
            "a process may open only %d files, but --concurrency %d can need %d. Raise the hard "
            "limit to %d (`ulimit -Hn`, or LimitNOFILE in systemd), or use more --processes with a "
            "lower --concurrency",
            soft,
            concurrency,
            needed,
            2 * needed,
        )
