"""Starts workers, supervisors and servers for a benchmark, and ends them.

Each process has a session of its own, so that one signal kills it with all its children, and a log.
On Linux the kernel kills it when this program dies.
"""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn, Self

from chaos.system import process_tree
from coordq.base import clock
from coordq.base.process_table import signal_session

POLL_S = 0.01
END_S = 10.0


def wait_until[T](condition: Callable[[], T | None], what: str, *, within_s: float = 60.0) -> T:
    """Polls until the condition returns something true, and returns that. Raises TimeoutError."""
    deadline = clock.monotonic() + within_s
    while not (answer := condition()):
        if clock.monotonic() > deadline:
            raise TimeoutError(f"waited {within_s:g} s in vain: {what}")
        time.sleep(POLL_S)
    return answer


class BenchmarkProcess:
    """A process and its children."""

    def __init__(self, name: str, popen: subprocess.Popen[bytes], log: Path) -> None:
        self.name = name
        self.log = log
        self._popen = popen

    @property
    def pid(self) -> int:
        """The pid of the parent, which is also the number of the process group."""
        return self._popen.pid

    @property
    def alive(self) -> bool:
        """Whether the parent runs."""
        return self._popen.poll() is None

    def kill(self) -> None:
        """Kills the whole tree at once, as a power cut does."""
        signal_session(self.pid, signal.SIGKILL)
        self._popen.wait(END_S)

    def terminate(self) -> None:
        """Sends SIGTERM; does not wait."""
        self._popen.terminate()

    def end(self) -> None:
        """Ends it with SIGTERM, and kills it if that takes too long."""
        if self.alive:
            signal_session(self.pid, signal.SIGCONT)
            self.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._popen.wait(END_S)
        self.kill()

    def log_tail(self) -> str:
        """The end of its log."""
        return self.log.read_text(errors="replace")[-2000:]


class ProcessGroup:
    """Starts processes, and ends those that are left when the block ends."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="coordq-bench-"))
        self.env: dict[str, str] = {}
        """More environment variables for its processes."""
        self._processes: list[BenchmarkProcess] = []

    def start(
        self, name: str, command: Sequence[str], *, prefix: Sequence[str] = ()
    ) -> BenchmarkProcess:
        """Starts a program. `prefix` goes before the command, such as `ip netns exec a`."""
        log = self.folder / f"{name}.log"
        words = [*prefix, *command]
        words[0] = shutil.which(words[0]) or words[0]
        popen = process_tree.spawn(words, output=log, env=process_tree.environment(**self.env))
        process = BenchmarkProcess(name, popen, log)
        self._processes.append(process)
        return process

    def coordq(
        self, name: str, url: str, *words: str, prefix: Sequence[str] = ()
    ) -> BenchmarkProcess:
        """Starts `coordq <words>` with the Redis at `url`."""
        return self.start(
            name, [sys.executable, "-m", "coordq", *words, "--url", url], prefix=prefix
        )

    def worker(
        self, name: str, url: str, agent: str, *words: str, prefix: Sequence[str] = ()
    ) -> BenchmarkProcess:
        """Starts a worker for the agents in a file of the folder."""
        arguments = ["--name", name, "--log-level", "info", *words]
        return self.coordq(name, url, "worker", str(self.folder / agent), *arguments, prefix=prefix)

    def supervisor(
        self, name: str, url: str, *words: str, prefix: Sequence[str] = ()
    ) -> BenchmarkProcess:
        """Starts a supervisor."""
        return self.coordq(name, url, "supervisor", "--name", name, *words, prefix=prefix)

    def write(self, name: str, text: str) -> Path:
        """Writes a file to the folder, such as agents for the workers."""
        path = self.folder / name
        path.write_text(text)
        return path

    def kill_all(self) -> None:
        """Kills all processes that still run."""
        for process in self._processes:
            if process.alive:
                process.kill()

    def close(self) -> None:
        """Ends all processes, the newest first, and removes the folder."""
        for process in reversed(self._processes):
            if process.alive:
                process.terminate()
        for process in reversed(self._processes):
            process.end()
        shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def require_modules(*names: str) -> None:
    """Raises ModuleNotFoundError now for a module that a worker would miss later."""
    for name in names:
        if find_spec(name) is None:
            raise ModuleNotFoundError(f"No module named {name!r}")


def end_on_signals() -> None:
    """Makes Ctrl-C and SIGTERM end the program without a traceback, after its cleanup."""

    def end(number: int, _: object) -> NoReturn:
        sys.exit(128 + number)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, end)
