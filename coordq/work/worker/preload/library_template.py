"""The template from which isolated tasks are forked if the worker has no `--preload`.

This template has imported coordq and perhaps pydantic, but not the application. Each fork imports
the application itself, so it starts as in a new interpreter. The template's main function is in
`isolated_main.py`.
"""

from __future__ import annotations

import asyncio
import contextvars
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordq.base import settings
from coordq.base.background_tasks import BackgroundTasks
from coordq.work.process.main_process import UNKNOWN_EXIT
from coordq.work.worker.child.containment import forks
from coordq.work.worker.child_process import wait_for_exit
from coordq.work.worker.preload.forked_process import ISOLATED, ForkedProcess

_ROOT: Final = str(Path(__file__).resolve().parents[4])
# This code adds the worker's copy of coordq to `sys.path`, in case coordq is not installed. It then
# runs `isolated_main` as `__main__`, so that multiprocessing also imports that module in any
# processes that it spawns.
_START: Final = (
    "import runpy, sys; sys.path.append(sys.argv[2]); "
    "runpy.run_module('coordq.work.worker.child.containment.isolated_main', None, '__main__', "
    "alter_sys=True)"
)


class TemplateFailed(Exception):
    """No process could be started. The only argument is an exit code."""


class _LibraryTemplate:
    """One template process. It exits once `requests` is closed and its forks have exited."""

    def __init__(self) -> None:
        self.environment = settings.variables()
        libraries = {"pydantic"} & sys.modules.keys()  # Load it only if the application uses it.
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self.process = subprocess.Popen(
                (sys.executable, "-P", "-c", _START, str(theirs.fileno()), _ROOT, *libraries),
                stdin=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                start_new_session=True,
            )
            self.requests = ours.dup()
        self.requests.setblocking(False)  # noqa: FBT003 - the name says what it is
        forks.close_in_forks(self.requests)
        self.exit_code = BackgroundTasks.start_awaited(wait_for_exit(self.process))

    def is_usable(self) -> bool:
        # An interpreter and its C libraries read some variables only when they start.
        return self.requests.fileno() >= 0 and self.environment == settings.variables()


class LibraryTemplates:
    """Starts a template for the first isolated task, and replaces it when that is necessary."""

    def __init__(self) -> None:
        self._templates: list[_LibraryTemplate] = []

    async def fork(self, sock: socket.socket) -> ForkedProcess:
        """Returns a new process that has inherited `sock`.

        Raises:
            TemplateFailed: If a new template could not start or could not fork.
        """
        while True:
            is_new = not self._templates or not self._templates[-1].is_usable()
            template = self._replace() if is_new else self._templates[-1]
            code = UNKNOWN_EXIT
            with suppress(OSError):  # The template has died, or has too many requests waiting.
                fork = ForkedProcess(template.requests, ISOLATED, [sock.fileno()])
                if await fork.wait_for_start():
                    return fork
                code = await fork.wait()
            template.requests.close()
            if is_new:
                if code == UNKNOWN_EXIT:
                    code = await asyncio.shield(template.exit_code)
                # systemd sends TERM to every process, even to one that cannot ignore it yet.
                if code != -signal.SIGTERM:
                    raise TemplateFailed(code)

    def _replace(self) -> _LibraryTemplate:
        for old in self._templates:
            old.requests.close()
        # Use an empty context, because the template belongs to no task and no tenant.
        new = contextvars.Context().run(_LibraryTemplate)
        self._templates = [*(old for old in self._templates if not old.exit_code.done()), new]
        return new

    async def close(self) -> None:
        """Ends the templates. Call this after the last isolated task."""
        while self._templates:
            template = self._templates.pop()
            template.requests.close()
            template.process.kill()
            await template.exit_code
