"""`coordq rq worker` and `rq worker` as real processes, and ways to wait for their jobs."""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from rq.job import Job
from rq.utils import as_text

from coordq.base.process_table import in_session, signal_each
from tests.waiting import wait_until
from tests.work.worker.process_tree import ProcessTree

APPLICATION = Path(__file__).parent / "application"
FAST_LEASE = ("--heartbeat-interval", "0.5s", "--lease", "3s")
"""For a worker whose lease must expire."""


class RQWorkerProcess(ProcessTree):
    """`coordq rq worker` with these arguments, which can import `jobs`."""

    ready_text = "serves:"

    def __init__(self, folder: Path, url: str, *arguments: str) -> None:
        super().__init__(folder)
        self._arguments = ["--url", url, *arguments]
        if "--lease" not in arguments:  # the machine may freeze
            self._arguments += ["--lease", "60s"]

    def command(self) -> list[str]:
        program = [sys.executable, "-m", "coordq", "rq", "worker"]
        return in_application(*program, *self._arguments)

    def signal_all(self, number: int) -> None:
        """Signal the parent and its children, but not their horses."""
        children = [one.pid for one in in_session(self.pid) if one.parent == self.pid]
        if number == signal.SIGKILL:
            self.signal_all(signal.SIGSTOP)
        is_stop = number == signal.SIGSTOP
        signal_each([self.pid, *children] if is_stop else [*children, self.pid], number)

    def children(self) -> list[int]:
        """The process ids of all children that ever served, in order."""
        return [int(pid) for pid in re.findall(r"child \d+ \(pid (\d+)\) serves", self.log())]


class PlainRQProcess(ProcessTree):
    """`rq worker` with these arguments."""

    ready_text = "Listening on"

    def __init__(self, folder: Path, url: str, *arguments: str) -> None:
        super().__init__(folder)
        self._arguments = ["--url", url, *arguments]

    def command(self) -> list[str]:
        program = [sys.executable, "-u", "-m", "rq.cli", "worker"]
        return in_application(*program, *self._arguments)

    def signal_all(self, number: int) -> None:
        """Signal the worker's group, which its horse has left."""
        os.killpg(self.pid, number)


NewWorker = Callable[..., RQWorkerProcess]


def in_application(*command: str) -> list[str]:
    """A command that can import `jobs`. The given PYTHONPATH stays: it may have another rq."""
    path = os.pathsep.join(filter(None, [str(APPLICATION), os.environ.get("PYTHONPATH")]))
    return ["/usr/bin/env", f"PYTHONPATH={path}", *command]


def wait_for_status(job: Job, *statuses: str) -> None:
    """Wait until RQ has the job in one of these states."""
    wait_until(lambda: job.get_status().value in statuses, what=f"{job.description} in {statuses}")


def result_of(job: Job) -> object:
    """Wait until a job has finished, and return what it returned."""
    wait_for_status(job, "finished", "failed")
    assert job.get_status().value == "finished", failure_of(job)
    return job.return_value(refresh=True)


def failure_of(job: Job) -> str:
    """Wait until a job is in RQ's failed registry, and return the text of its failure."""
    wait_until(lambda: job.id in job.failed_job_registry, what=f"{job.id} among the failed")
    result = job.latest_result()
    assert result is not None
    return result.exc_string or ""


def runs(job: Job) -> list[int]:
    """The process of each run of a job, for those jobs that write it down."""
    return [int(pid) for pid in job.connection.lrange(f"runs:{job.id}", 0, -1)]


def wait_for_run(job: Job, number: int = 1) -> int:
    """Wait until a job has been started so often; returns the process of that run."""
    return wait_until(lambda: runs(job)[number - 1 :], what=f"run {number} of {job.id}")[0]


def wait_at_gate(job: Job) -> None:
    """Wait until `jobs.gated` has reached its gate, where it survives the loss of Redis.

    After `wait_for_run`, the job may still be waiting for the reply to its first command.
    """
    wait_until(lambda: job.connection.exists(f"at-gate:{job.id}"), what=f"{job.id} at its gate")


def callbacks(job: Job) -> list[str]:
    """The callbacks of a job that were called, in order."""
    return [as_text(one) for one in job.connection.lrange(f"callbacks:{job.id}", 0, -1)]


def task_id(job: Job) -> str:
    """The id of the job's latest task."""
    found = wait_until(lambda: job.connection.hget(job.key, "coordq_task"), what="a task")
    assert isinstance(found, bytes)
    return found.decode()


def is_gone(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
    except OSError:
        return True
