"""The worker of the audit demo, one of whose child processes is killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import coordq
from coordq.base import clock
from coordq.errors import CoordqError
from coordq.work.worker.executor.loader import builtin_workers

if TYPE_CHECKING:
    from coordq._sync.client import Client

START_S: Final = 120.0
"""Time limit for the start of the worker."""
POLL_S: Final = 0.1
CONCURRENCY: Final = 4
"""Low, because parsing uses the processor and does not wait."""


class DemoWorker:
    """A process of `coordq worker` that runs workers/audit.py."""

    def __init__(self, url: str, namespace: str, folder: Path, processes: int) -> None:
        self.processes = processes
        self._output = folder / "worker.log"
        home = Path(coordq.__path__[0]).resolve().parent
        command = [sys.executable, "-m", "coordq", "worker", str(builtin_workers() / "audit.py")]
        command += ["--url", url, "--namespace", namespace, "--queues", "default"]
        command += ["--processes", str(processes), "--concurrency", str(CONCURRENCY)]
        with self._output.open("wb") as output:
            self._process = subprocess.Popen(
                command,
                # Not the current folder, whose files could hide libraries.
                cwd=folder if home.name in {"site-packages", "dist-packages"} else home,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C only reaches the demo, which ends the worker
            )

    def children(self, client: Client) -> list[dict[str, Any]]:
        """The info of the child processes that run tasks: pid, running and others."""
        for view in client.workers.list():
            if view.info.get("pid") == self._process.pid:
                return [one for one in view.info["children"] if one["state"] == "serving"]
        return []

    def wait_ready(self, client: Client) -> None:
        """Wait until all child processes run. Raises CoordqError if they do not start."""
        deadline = clock.monotonic() + START_S
        while len(self.children(client)) < self.processes:
            if self._process.poll() is not None or clock.monotonic() > deadline:
                output = self._output.read_text(errors="replace")[-2000:].strip()
                raise CoordqError(f"The worker did not start. Its output:\n{output or '(none)'}")
            time.sleep(POLL_S)

    def kill_one(self, client: Client) -> int | None:
        """Kill the child process with most running tasks. Returns its pid; None without one."""
        running = {int(one["pid"]): int(one["running"]) for one in self.children(client)}
        pid = max(running, key=lambda one: running[one], default=None)
        if pid is not None:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return pid

    def end(self) -> None:
        """End the worker and its child processes."""
        for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):
            with suppress(subprocess.TimeoutExpired):
                self._process.send_signal(number)
                self._process.wait(5.0)
                break
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)  # the remaining processes of its session
