"""Runs the processes of several versions of coordq on one Redis."""

from __future__ import annotations

import io
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Final, Self

from coordq.base.process_table import signal_session
from tests.servers import Server, dying_with_parent
from tests.upgrade.releases import COMMITS

PRESENT: Final = Path(__file__).parents[2]
"""A version is a folder with the source of coordq. This is the checkout."""
SOURCE: Final = ("coordq", "lua", "workers")
MARKER: Final = "pyproject.toml"
"""coordq looks for lua/ only beside this file."""
APPLICATION: Final = "tests/upgrade/application.py"
QUEUES: Final = "default,paused,children"


def git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=PRESENT, capture_output=True, check=True).stdout


def check_out(release: str, folder: Path, *paths: str) -> Path:
    """Returns a folder with some paths of a release, by default its source and its application."""
    is_shallow = git("rev-parse", "--is-shallow-repository").strip() == b"true"
    assert not is_shallow, "the history is incomplete: run git fetch --unshallow"
    archive = git("archive", COMMITS[release], *(paths or (*SOURCE, MARKER, APPLICATION)))
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")
    return folder


def changed_copy(folder: Path, pattern: str, replacement: str) -> Path:
    """Returns a copy of the present version, in whose source a regular expression is replaced."""
    changed = 0
    for name in SOURCE:
        shutil.copytree(PRESENT / name, folder / name, ignore=shutil.ignore_patterns("*.pyc"))
    shutil.copy(PRESENT / MARKER, folder)
    for file in [*folder.rglob("*.py"), *folder.rglob("*.lua")]:
        text, count = re.subn(pattern, replacement, file.read_text())
        file.write_text(text)
        changed += count
    assert changed, f"the source no longer has {pattern}, so plant another change"
    return folder


class WorkWentWrong(AssertionError):
    """The application has found a wrong outcome, or the audit an inconsistency."""


class Deployment:
    """A folder with the application, and the processes that run in it.

    Args:
        application_of: The version whose application runs. It must be the oldest one in use.
    """

    def __init__(self, server: Server, home: Path, application_of: Path = PRESENT) -> None:
        self.server = server
        self.home = home
        self._processes: list[subprocess.Popen[bytes]] = []
        self._log = home / "processes.log"
        home.mkdir(exist_ok=True)
        self._log.touch()
        shutil.copy(application_of / APPLICATION, home)

    def begin(self, version: Path) -> None:
        """Leaves work in every state, and kills the worker in the middle of it."""
        self.start_fleet(version, "begin")
        self.run(version, "application.py", "begin")
        self.kill_fleet()

    def finish(self, version: Path) -> None:
        """Finishes the work with the fleet that runs, and the client of a version."""
        self.run(version, "application.py", "finish")
        self.run(version, "-m", "coordq", "queue", "audit")

    def start_fleet(self, version: Path, phase: str = "finish") -> None:
        """Starts a supervisor and a worker, beside those that already run."""
        worker = ["worker", "application.py", "--processes", "1", "--queues", QUEUES]
        for arguments in (["supervisor"], worker):
            options = ["--name", f"{phase}-{len(self._processes)}", "--zone", "one"]
            self.start(version, "-m", "coordq", *arguments, *options, PHASE=phase)

    def start(self, version: Path, *arguments: str, **variables: str) -> subprocess.Popen[bytes]:
        """Starts Python with the source of a version, and with more environment variables."""
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                dying_with_parent(sys.executable, *arguments),
                cwd=self.home,
                env=self._environment(version) | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._processes.append(process)
        return process

    def run(self, version: Path, *arguments: str) -> str:
        """Runs Python with the source of a version, and returns what it has printed."""
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=self.home,
            env=self._environment(version),
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            fleet = self._log.read_text()[-3000:]
            raise WorkWentWrong(f"{done.stdout}{done.stderr}\nThe fleet has logged:\n{fleet}")
        return done.stdout

    def kill_fleet(self) -> None:
        while self._processes:
            process = self._processes.pop()
            if process.returncode is None:  # otherwise another process may have its pid
                signal_session(process.pid, signal.SIGKILL)
            process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill_fleet()

    def _environment(self, version: Path) -> dict[str, str]:
        return os.environ | {
            "PYTHONPATH": str(version),  # it comes before the installed package
            "COORDQ_URL": self.server.url,
            "COORDQ_BLOB_URL": str(self.home / "blobs"),
        }
