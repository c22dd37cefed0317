"""Restores the worker's working directory after a handler has changed it.

The directory is restored only when no handler is running. If it were restored earlier, the
handler's relative paths would suddenly point into the project, and could overwrite files there.

Until then, other tasks in the same process also see the changed directory.
"""

from __future__ import annotations

import contextlib
import logging
import os
from typing import Final

from coordq.base import clock
from coordq.base.wording import warn_once

CHECK_EVERY_S: Final = 1.0
"""How often a busy worker checks its working directory.

Checks are limited because each one releases the GIL, which is slow.
"""

_log: Final = logging.getLogger("coordq.worker")


class WorkingDirectory:
    """Remembers a child process's working directory, to restore it if a handler changes it.

    Outside a worker's child process, `at_import` and `after_boot` are "".
    """

    at_import = ""
    """The directory before the application was imported. The import itself may change it."""
    after_boot = ""
    """The directory after startup, in which tasks run."""
    _next_check = 0.0

    def at_start(self) -> str:
        """Returns the directory in which the worker was started, or "" if it has been removed."""
        with contextlib.suppress(OSError):
            return self.at_import or os.getcwd()  # noqa: PTH109 - a string is needed
        return ""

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
