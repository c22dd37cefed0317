"""Runs the workers of a benchmark."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from benchmarks.noop_worker import ROW
from chaos.system import process_tree
from coordq.base import clock

TIMEOUT_S = 120.0
_TARGET = Path(__file__).with_name("noop_worker.py")


class RunTimesFile:
    """A file in which tasks record when they ran."""

    def __init__(self, size: int) -> None:
        descriptor, self.path = tempfile.mkstemp(prefix="coordq-bench-")
        os.ftruncate(descriptor, size * ROW.size)
        os.close(descriptor)

    def read(self) -> list[tuple[float, int]]:
        """(time, pid) by row; pid 0 where no task has written yet."""
        return list(ROW.iter_unpack(Path(self.path).read_bytes()))

    def records(self) -> list[tuple[float, int]]:
        """(time, pid) of the tasks that have run."""
        return [(moment, pid) for moment, pid in self.read() if pid]

    def wait_for(self, amount: int) -> list[tuple[float, int]]:
        """Returns the records once `amount` tasks have run. Raises TimeoutError."""
        deadline = clock.monotonic() + TIMEOUT_S
        while len(records := self.records()) < amount:
            if clock.monotonic() > deadline:
                raise TimeoutError(f"only {len(records)} of {amount} tasks ran")
            time.sleep(0.1)
        return records

    def close(self) -> None:
        """Removes the file."""
        with suppress(OSError):
            Path(self.path).unlink()


@contextmanager
def worker(
    url: str,
    run_times: RunTimesFile,
    *,
    children: int = 1,
    concurrency: int = 100,
    agents: Path = _TARGET,
) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a tuned worker for the file `agents`."""
    process = subprocess.Popen(
        [
            *(sys.executable, "-P", "-m", "coordq", "worker", str(agents), "--url", url),
            *("--processes", str(children), "--concurrency", str(concurrency)),
            *("--log-level", "warning"),
        ],
        env=process_tree.environment(COORDQ_BENCH_RUN_TIMES=run_times.path),
        start_new_session=True,
    )
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(10)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def drain_rate(records: list[tuple[float, int]], children: int) -> float:
    """Tasks a second from the first to the last; with several children, once all had begun."""
    moments = sorted(moment for moment, _ in records)
    first_of: dict[int, float] = {}
    for moment, pid in records:
        first_of[pid] = min(moment, first_of.get(pid, moment))
    begin = max(first_of.values()) if children > 1 else moments[0]
    after = sum(moment > begin for moment in moments)
    return after / (moments[-1] - begin)
