"""Runs a worker, supervisor or spawner as the main program, even as PID 1 in a container.

PID 1 is special in two ways. The kernel drops any signal for which it has no handler. It also
inherits all orphaned processes, which remain zombies until it reaps them.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.work.process import exit_deadline

REAP_EVERY_S: Final = 0.5
UNKNOWN_EXIT: Final = 256
"""The exit code that is reported if a child's real exit code cannot be read.

With `--preload`, children are forked from a process that has already imported the application. Only
that process can read their exit codes, so the codes are lost if it dies.
"""

awaited_pids: Final[set[int]] = set()
"""The PIDs of children whose exit codes other code waits for. The orphan reaper skips them."""


def run_main[T](main: Coroutine[Any, Any, T]) -> T:
    """Runs a process's main coroutine, and returns its result, which is usually the exit code."""
    if os.getpid() == 1:
        # Exit at once on SIGTERM, which PID 1 would otherwise ignore. `main` installs its own
        # signal handler once it has connected, and there is no work to drain before then.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
        BackgroundTasks.start_thread(_reap_orphans)
    try:
        with main_runner() as runner:
            return runner.run(main)
    finally:
        exit_deadline.cancel()


@contextmanager
def main_runner(
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> Iterator[asyncio.Runner]:
    """Yields an `asyncio.Runner` for the main thread, whose event loop may handle signals.

    On exit, this unregisters the loop's signal wakeup socket before the loop closes. asyncio would
    close the socket first and unregister it afterwards. A signal that arrived in between would
    print a traceback.
    """
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        try:
            yield runner
        finally:
            signal.set_wakeup_fd(-1)


def kill_group(leader: int) -> None:
    """Kills what is left of the process group of `leader`."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, signal.SIGKILL)


def _reap_orphans() -> None:
    while True:
        time.sleep(REAP_EVERY_S)
        with suppress(ChildProcessError):
            while (pid := _first_zombie()) and pid not in awaited_pids:
                os.waitpid(pid, os.WNOHANG)


def _first_zombie() -> int:
    """Returns the pid of a child that has exited, without reaping it; 0 if there is none."""
    flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
    zombie = os.waitid(os.P_ALL, 0, flags) if sys.platform == "linux" else None
    return zombie.si_pid if zombie else 0
