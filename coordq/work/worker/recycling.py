"""Decides when a child process is replaced by a new one: after many tasks, or for its memory."""

from __future__ import annotations

import os
import resource
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_STATM: Final = Path("/proc/self/statm")


def rss_mb() -> float:
    """The resident memory of this process in MiB; where the system does not tell, its peak."""
    try:
        pages = int(_STATM.read_bytes().split()[1])
    except (OSError, ValueError, IndexError):
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak / (1024 * 1024 if sys.platform == "darwin" else 1024)
    return pages * os.sysconf("SC_PAGE_SIZE") / (1024 * 1024)


@dataclass(frozen=True, slots=True)
class RecyclingLimits:
    """When a child process is replaced; 0 for never."""

    max_tasks: int = 0
    max_rss_mb: float = 0.0

    def remaining(self, wanted: int, *, started: int) -> int:
        """How many of `wanted` tasks may still be started after `started` others."""
        return min(wanted, self.max_tasks - started) if self.max_tasks else wanted

    def reached(self, started: int) -> bool:
        """Whether a child that has started so many tasks must start no more."""
        return bool(self.max_tasks) and started >= self.max_tasks

    def memory_excess(self) -> str | None:
        """Why a child should be replaced for the memory it uses; None if it may go on."""
        if self.max_rss_mb and (used := rss_mb()) > self.max_rss_mb:
            return f"it uses {used:.0f} MiB of memory"
        return None
