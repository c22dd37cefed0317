"""Decides when to replace a child process, based on its task count and memory use."""

from __future__ import annotations

import os
import resource
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_MIB: Final = 1024 * 1024


def resident_bytes(pid: int | str) -> int | None:
    """Returns the resident memory of a process; None if it is gone, or there is no /proc."""
    try:
        _total_pages, resident_pages, *_ = map(int, Path(f"/proc/{pid}/statm").read_bytes().split())
    except OSError, ValueError:
        return None
    return resident_pages * os.sysconf("SC_PAGE_SIZE")


def rss_mb() -> float:
    """Returns the resident memory of this process in MiB, or its peak where there is no /proc."""
    if resident := resident_bytes("self"):
        return resident / _MIB
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return peak * unit_bytes / _MIB


@dataclass(frozen=True, slots=True)
class RecyclingLimits:
    """The task count and memory use at which a child is replaced. 0 means no limit."""

    max_tasks: int = 0
    max_rss_mb: float = 0.0

    def remaining(self, wanted: int, *, started: int) -> int:
        """Returns how many of `wanted` more tasks a child may start within `max_tasks`.

        `started` is the number of tasks that the child has started so far.
        """
        return min(wanted, self.max_tasks - started) if self.max_tasks else wanted

    def reached(self, started: int) -> bool:
        """Returns whether `started` has reached `max_tasks`."""
        return bool(self.max_tasks) and started >= self.max_tasks

    def memory_excess(self) -> str | None:
        """Describes this process's memory use if it exceeds `max_rss_mb`, or else returns None."""
        if not self.max_rss_mb:
            return None
        used_mb = rss_mb()
        return f"it uses {used_mb:.0f} MiB of memory" if used_mb > self.max_rss_mb else None
