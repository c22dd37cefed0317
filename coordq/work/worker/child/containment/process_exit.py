"""Exits a process even if handlers have left threads, asyncio tasks or process pools running."""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import sys
import threading
from typing import Final, NoReturn

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.terminal import traceback_lines, write_lines

LEFTOVERS_S: Final = 2.0
"""How long an exiting process waits for threads and asyncio tasks that handlers left running."""
EXIT_HANDLERS_S: Final = 3.0
"""How long an exiting process waits for `atexit` functions, which may send buffered reports."""

_log: Final = logging.getLogger("coordq.worker")


def flush_output() -> None:
    """Flushes stdout and stderr, which a handler may have closed or replaced."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


def exit_fork(error: BaseException | None) -> NoReturn:
    """Exits a fork as if `error` were uncaught, without running the worker's exit handlers."""
    code = 0 if error is None else 1
    try:
        if isinstance(error, SystemExit):
            if isinstance(error.code, int | None):
                code = (error.code or 0) % 256
            else:
                write_lines([str(error.code)], sys.stderr)
        elif error is not None:
            write_lines(traceback_lines(error), sys.stderr)
        flush_output()
    finally:
        os._exit(code)


def exit_now(code: int) -> NoReturn:
    """Kills all `multiprocessing` children, and exits without waiting for threads."""
    try:
        logging.shutdown()
        flush_output()
        if multiprocessing := sys.modules.get("multiprocessing"):
            for process in multiprocessing.active_children():
                process.kill()
    finally:
        os._exit(code)


def run_exit_handlers() -> None:
    """Does what Python does first at its exit: waits for threads, and runs `atexit` functions."""
    threading._shutdown()  # type: ignore[attr-defined]  # noqa: SLF001 - as multiprocessing does
    atexit._run_exitfuncs()  # noqa: SLF001 - there is no public way


def force_exit_later(code: int) -> None:
    """Exits with `code` after a few seconds, unless Python has ended normally by then."""
    # The lock makes the exit functions run only once: in Python's normal exit, or in `force`.
    exit_began = threading.Lock()
    atexit.register(exit_began.acquire, blocking=False)  # registered last, so it is called first

    def force() -> None:
        threading.Event().wait(LEFTOVERS_S)
        if exit_began.acquire(blocking=False):
            _log.warning("a handler has left a thread or an asyncio task running: exiting anyway")
            atexit._run_exitfuncs()  # noqa: SLF001 - there is no public way
            exit_now(code)

    def give_up() -> None:
        threading.Event().wait(LEFTOVERS_S + EXIT_HANDLERS_S)
        exit_now(code)

    # Start both threads now, because Python cannot start threads during shutdown.
    BackgroundTasks.start_thread(force)
    BackgroundTasks.start_thread(give_up)
