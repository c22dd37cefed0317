"""The processes of the demo: four workers in two zones, and two supervisors."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

from coordq.base import settings
from coordq.base.process_table import signal_session
from coordq.errors import CoordqError
from coordq.work.worker.child.startup.loader import builtin_workers

ZONES: Final = {"east": ("east-1", "east-2"), "west": ("west-1", "west-2")}
"""The worker names in each zone.

Each zone has two workers, because a single silent worker is not reported as a network partition.
"""
SUPERVISORS: Final = ("supervisor-1", "supervisor-2")
CONCURRENCY: Final = 4
"""The slots per worker process. Parsing is CPU-bound, so more slots would not help."""


def short_name(name: str) -> str:
    """Returns the name that the demo gave a process, without the suffix that coordq adds."""
    return name.partition(".")[0]


class DemoFleet:
    """Starts the demo's workers and supervisors as subprocesses, and sends signals to them."""

    def __init__(self, url: str, namespace: str, folder: Path) -> None:
        self._environment = settings.environment(COORDQ_URL=url, TMPDIR=str(folder))
        self._namespace = namespace
        self._folder = folder
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, processes: int) -> None:
        """Starts the supervisors and the workers. Each worker has `processes` child processes."""
        for name in SUPERVISORS:
            self._start(name, "supervisor", "--zone", "control")
        worker = ["worker", str(builtin_workers() / "audit.py"), "--no-log-tasks"]
        worker += ["--processes", str(processes), "--concurrency", str(CONCURRENCY)]
        for zone, names in ZONES.items():
            for name in names:
                self._start(name, *worker, "--zone", zone)

    def _start(self, name: str, *command: str) -> None:
        options = ("--name", name, "--namespace", self._namespace)
        with (self._folder / f"{name}.log").open("wb") as log:
            self._processes[name] = subprocess.Popen(
                [sys.executable, "-P", "-m", "coordq", *command, *options],
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # so one signal reaches a worker and its child processes
            )

    def check(self) -> None:
        """Raises CoordqError if a process has exited without being killed by the demo."""
        for name, process in self._processes.items():
            if process.poll() is not None:
                log = (self._folder / f"{name}.log").read_text(errors="replace")
                raise CoordqError(f"{name} has exited. Its output:\n{log[-2000:].strip()}")

    def send(self, name: str, number: signal.Signals) -> None:
        """Sends a signal to a process and its children."""
        signal_session(self._processes[name].pid, number)

    def kill(self, name: str) -> None:
        """Ends a process and its children without warning, as a loss of power would."""
        self.send(name, signal.SIGKILL)
        self._processes.pop(name).wait()

    def close(self) -> None:
        """Kills all processes. SIGKILL also works on frozen processes."""
        for name in list(self._processes):
            self.kill(name)
