"""The agent for benchmarks of tasks: its tasks do nothing but record when they ran.

Row i of a memory-mapped file gets the time and the pid, so that recording adds no traffic.
"""

from __future__ import annotations

import mmap
import os
import struct
from functools import cache

from coordq import Agent
from coordq.base import clock, settings

ROW = struct.Struct("<dI4x")
agent = Agent("bench")


@cache
def _run_times() -> mmap.mmap:
    path = settings.get("BENCH_RUN_TIMES")
    assert path is not None, "the benchmark names the file"
    descriptor = os.open(path, os.O_RDWR)
    try:
        return mmap.mmap(descriptor, 0)
    finally:
        os.close(descriptor)


def record_time(row: int) -> None:
    """Writes the time and this process's pid to a row."""
    ROW.pack_into(_run_times(), row * ROW.size, clock.monotonic(), os.getpid())


@agent.task
async def noop(i: int, payload: str | None = None) -> int:  # noqa: ARG001 - only carried
    """Records the time in row `i`, and returns `i`."""
    record_time(i)
    return i
