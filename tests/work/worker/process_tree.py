"""Process trees for tests: each is watched through its log and ended with its test.

A tree that does not get ready is ended as well, and none outlives the run (on Linux).
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from itertools import count
from pathlib import Path
from typing import Self

from coordq.base.process_table import signal_session
from tests.servers import dying_with_parent
from tests.waiting import wait_until

_numbers = count(1)


class ProcessTree:
    """A process and its children. A subclass defines the command; use it as a context manager."""

    ready_text = "started:"
    ready_count = 1
    """How many times the log contains `ready_text` once the tree is ready."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._log = folder / f"{type(self).__name__.lower()}-{next(_numbers)}.log"
        self._process: subprocess.Popen[bytes]

    def command(self) -> list[str]:
        raise NotImplementedError

    def start(self, *, ready: bool = True) -> Self:
        """Start the process and wait until it is ready."""
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                dying_with_parent(*self.command()),
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        if ready:
            self.wait_for(self.ready_text, times=self.ready_count)
        return self

    @property
    def pid(self) -> int:
        return self._process.pid

    def log(self) -> str:
        """Return what the whole tree has printed so far."""
        return self._log.read_text(errors="replace")

    def wait_for(self, text: str, *, times: int = 1, within: float = 60) -> None:
        """Wait until the log contains `text` that many times."""

        def seen() -> bool:
            assert self.running or self.log().count(text) >= times, self.log()
            return self.log().count(text) >= times

        try:
            wait_until(seen, within=within, what=f"{text!r} in the log")
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.log()}") from None

    @property
    def running(self) -> bool:
        """Whether the parent process is running."""
        return self._process.poll() is None

    def signal(self, number: int, *, pid: int | None = None) -> None:
        """Send a signal to the parent, or to the process `pid`."""
        os.kill(pid or self.pid, number)

    def signal_all(self, number: int) -> None:
        """Send a signal to the whole tree."""
        signal_session(self.pid, number)

    def wait(self, timeout: float = 60) -> int:
        """Wait until the parent ends, and return its exit code."""
        try:
            return self._process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"it did not end:\n{self.log()}") from None

    def stop(self) -> int:
        """Send SIGTERM to the parent, and return its exit code."""
        if self.running:
            self.signal(signal.SIGTERM)
        return self.wait()

    def __enter__(self) -> Self:
        try:
            return self.start()
        except BaseException:  # also after Ctrl-C: nothing else would end the tree
            if hasattr(self, "_process"):  # not if the test is skipped for want of its program
                self.__exit__()
            raise

    def __exit__(self, *_: object) -> None:
        signal_session(self.pid, signal.SIGKILL)
        self._process.wait()
        sys.stdout.write(self.log())  # pytest shows it when the test fails
