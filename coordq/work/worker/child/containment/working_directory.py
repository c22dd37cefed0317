"""Restores the worker's working directory after a handler has changed it.

A process has one working directory, so tasks that run meanwhile see the change. It is restored only
when nothing runs, or the handler that changed it could find itself among the project's files.
"""

from __future__ import annotations

import contextlib
import logging
import os
from typing import Final

from coordq.base import clock
from coordq.base.wording import warn_once

CHECK_EVERY_S: Final = 1.0
"""How often a busy worker checks. Each check passes the GIL to other threads, which is slow."""

_log: Final = logging.getLogger("coordq.worker")


class WorkingDirectory:
    """The directories of a worker's child process. Both are "" in other processes."""

    at_import = ""
    """Where the application was imported, which may itself change to a relative path."""
    after_boot = ""
    """Where tasks run."""
    _next_check = 0.0

    def check(self, *, is_idle: bool) -> None:
        """Warns if the directory has changed, and changes back if no handler is running."""
        now = clock.monotonic()
        if not is_idle and now < self._next_check:
            return
        self._next_check = now + CHECK_EVERY_S
        with contextlib.suppress(OSError):  # a handler may have deleted its temporary directory
            if os.getcwd() == self.after_boot:  # noqa: PTH109 - a Path would be slower
                return
        warn_once(
            _log,
            "a task has changed the working directory of all tasks in this process: use absolute "
            "paths, or isolation='process'",
        )
        if is_idle:
            try:
                os.chdir(self.after_boot)
            except OSError as error:
                warn_once(_log, f"the working directory cannot be restored: {error}")


working_directory: Final = WorkingDirectory()
