"""A private redis-server without persistence, and its counters."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from benchmarks.raw_redis import RawClient
from chaos.system import process_tree
from coordq.base import clock
from coordq.engine.embedded.redis_binary import find_binary
from coordq.engine.schema import read_info

START_S = 10.0
_OWN = frozenset({"info", "flushall", "ping", "config|resetstat", "hello", "client|setname"})


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The counters of the server at one moment."""

    calls: int
    """Commands, including those inside scripts, without those of the measurement."""
    cpu_s: float
    memory: int
    """Bytes in use."""
    script_calls: int


class BenchmarkServer:
    """A redis-server on a free loopback port, which ends with the object.

    words: more arguments for it. port: 0 for any. launcher: a command that runs it.
    """

    def __init__(self, *words: str, port: int = 0, launcher: Sequence[str] = ()) -> None:
        binary = find_binary()
        self.version = ".".join(map(str, binary.version))
        self._dir = tempfile.mkdtemp(prefix="coordq-bench-")
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            self.port: int = probe.getsockname()[1]
        self.url = f"redis://127.0.0.1:{self.port}/0"
        self._process = subprocess.Popen(
            [
                *launcher,
                str(binary.path),
                *("--port", str(self.port), "--bind", "127.0.0.1", "--dir", self._dir),
                *("--save", "", "--appendonly", "no", "--loglevel", "warning"),
                *words,
            ],
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        self.raw = self._connect()

    def _connect(self) -> RawClient:
        deadline = clock.monotonic() + START_S
        while True:
            try:
                return RawClient(self.port)
            except OSError:
                if clock.monotonic() > deadline:
                    raise
                time.sleep(0.02)

    @property
    def pid(self) -> int:
        """The pid of its process."""
        return self._process.pid

    def flush(self) -> None:
        """Deletes all data."""
        self.raw.command("FLUSHALL")

    def snapshot(self) -> Snapshot:
        """Reads the counters."""
        fields = read_info(self.raw.command("INFO", "everything"))
        calls = {
            name.removeprefix("cmdstat_"): int(value.split(",")[0].partition("=")[2])
            for name, value in fields.items()
            if name.startswith("cmdstat_")
        }
        return Snapshot(
            calls=sum(amount for command, amount in calls.items() if command not in _OWN),
            cpu_s=float(fields["used_cpu_sys"]) + float(fields["used_cpu_user"]),
            memory=int(fields["used_memory"]),
            script_calls=calls.get("evalsha", 0) + calls.get("eval", 0),
        )

    def script_us(self) -> float:
        """How long scripts have run so far, in microseconds."""
        fields = read_info(self.raw.command("INFO", "commandstats"))
        rows = [fields.get(f"cmdstat_{name}", "") for name in ("evalsha", "eval")]
        return sum(float(row.partition("usec=")[2].partition(",")[0] or 0) for row in rows)

    def close(self) -> None:
        """Ends it and removes its directory."""
        self.raw.close()
        self._process.terminate()
        self._process.wait()
        shutil.rmtree(self._dir, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def pss_mb(pid: int) -> float:
    """The proportional memory share of a process in MiB; 0 without /proc."""
    try:
        rows = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    except OSError:
        return 0.0
    return sum(int(row.split()[1]) for row in rows if row.startswith("Pss:")) / 1024


def peak_rss_kb(pid: int) -> float:
    """The most resident memory that a process has had, in kB; 0 without /proc."""
    try:
        rows = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0.0
    return sum(int(row.split()[1]) for row in rows if row.startswith("VmHWM:")) * 1.024


def reset_peak_rss(pid: int) -> float:
    """Lowers `peak_rss_kb` to the memory that the process has now, and returns that."""
    with suppress(OSError):
        Path(f"/proc/{pid}/clear_refs").write_text("5")
    return peak_rss_kb(pid)


def cpu_seconds(pid: int) -> float:
    """The CPU seconds of a process and of its ended children; 0 without /proc."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return 0.0
    fields = text.rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def tree_cpu_seconds(pid: int) -> float:
    """The CPU seconds of a process and of all below it."""
    return sum(map(cpu_seconds, process_tree.tree(pid)))


def machine() -> dict[str, Any]:
    """The machine on which the figures were taken."""
    model = ""
    try:
        rows = Path("/proc/cpuinfo").read_text().splitlines()
        model = next((row.partition(":")[2].strip() for row in rows if "model name" in row), "")
    except OSError:
        pass
    return {"cores": os.cpu_count(), "cpu": model}
