"""Runs a test's own functions as tasks, and reads and changes folders."""

from __future__ import annotations

import os
import stat
import subprocess
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import coordq
from coordq import Client, Task
from coordq.testing import run_burst
from tests.waiting import wait_until

Tree = dict[str, tuple[int, int, object]]


@dataclass
class Tasks:
    """Runs each task on a new worker, until the task waits for a person, is held or has ended."""

    client: Client
    disk: Path
    """The folder that holds the workspaces."""

    def start(self, handler: Callable[..., Any], **options: Any) -> Task:
        """Declares a handler as a task, and runs it."""
        self.declare(handler, **options)
        return self.run(self.client.tasks.enqueue("job", {}).id)

    def declare(self, handler: Callable[..., Any], **options: Any) -> None:
        """Makes later workers run this code, as a deploy would."""
        self.agent = coordq.Agent("files")
        self.agent.task(name="job", backoff=coordq.Backoff.fixed(0), **options)(handler)

    def run(self, task_id: str) -> Task:
        """Runs a task that has already been enqueued."""

        def has_stopped() -> Task | None:
            run_burst(self.client, self.agent)
            task = self.client.tasks.get(task_id)
            is_asking = task.state == "suspended" and self.client.tasks.approvals(task_id)
            return task if task.state.ended or task.held or is_asking else None

        task = wait_until(has_stopped)
        assert task is not None
        return task

    def approve(self, task: Task) -> Task:
        """Answers a task's approval, and replays the task."""
        (request,) = self.client.tasks.approvals(task.id)
        self.client.tasks.approve(task.id, request=request.id)
        return self.run(task.id)

    def finish(self, handler: Callable[..., Any], **options: Any) -> Any:
        """Runs a handler through all its approvals, and returns its result."""
        task = self.start(handler, **options)
        while task.state == "suspended":
            task = self.approve(task)
        assert task.state == "succeeded", task.error
        return task.result

    def stored_files(self, task: Task) -> dict[str, str]:
        """Returns the text of each file that a task has stored."""
        target = self.disk.parent / f"saved-{coordq.new_id()}"
        paths = self.client.tasks.save_files(task.id, target)
        return {path: (target / path).read_text() for path in paths}

    def changed_files(self, task: Task) -> dict[str, int]:
        """Returns the number of changed files for each step that has changed any."""
        steps = self.client.tasks.steps(task.id)
        return {step.key: step.changed_files for step in steps if step.changed_files}


def error_of(task: Task) -> str:
    """Returns the code and the message of a failed or held task."""
    assert task.error is not None, task
    return f"{task.error.get('code')}: {task.error['message']}"


def move_to_new_disk() -> None:
    """Makes the next worker start in an empty folder."""
    os.chdir(tempfile.mkdtemp(dir=Path.cwd().parent))


def sh(folder: Path, command: str) -> None:
    """Runs a shell command, so that Python does not see what it does."""
    subprocess.run(["sh", "-ec", command], cwd=folder, check=True)


def append(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(f"{text} ")


def tree(folder: Path) -> Tree:
    """Returns the mode, the modification time and the content of everything below a folder."""
    found: Tree = {}
    for parent, folders, files in os.walk(folder):
        for path in (Path(parent, name) for name in folders + files):
            status = path.lstat()
            content: object = None
            if stat.S_ISLNK(status.st_mode):
                content = path.readlink()
            elif stat.S_ISREG(status.st_mode):
                content = path.read_bytes()
            found[str(path.relative_to(folder))] = status.st_mode, status.st_mtime_ns, content
    return found
