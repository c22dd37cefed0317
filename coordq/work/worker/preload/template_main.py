"""The entry point of the template process, which imports the application for `--preload`.

The worker's children and the processes of isolated tasks are forked from this process. It runs no
tasks or hooks, so each fork begins as if it had just imported the application.

It is started as `python -m <this module> <worker> <socket fd> <requests fd>`.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import socket
import sys
import threading
from contextlib import suppress
from typing import Final, NoReturn

from coordq.base import clock
from coordq.base.durations import format_duration
from coordq.base.settings import wants_traces
from coordq.errors import CoordqError
from coordq.work.process import logs
from coordq.work.worker import ipc
from coordq.work.worker.child import main as child_main
from coordq.work.worker.child.containment import forks, isolated_main
from coordq.work.worker.child.containment.process_exit import (
    exit_now,
    force_exit_later,
    run_exit_handlers,
)
from coordq.work.worker.child.startup.application import LoadedApplication, load_agents
from coordq.work.worker.child.startup.builtin_tasks import builtin
from coordq.work.worker.child_start import ChildStart, set_up_process
from coordq.work.worker.preload.fork_server import ForkRequest, ForkServer, blocking_socket
from coordq.work.worker.preload.forked_process import CHILD
from coordq.work.worker.preload.inherited import InheritedState
from coordq.work.worker.preload.warm_up import TRACING_MODULES, load_lazy_modules
from coordq.work.worker.settings import WorkerSettings
from coordq.work.worker.shared_claim_table import SharedClaimTable

_log: Final = logging.getLogger("coordq.worker")


def main(argv: list[str]) -> NoReturn:
    """Imports the application and serves fork requests.

    Each forked process also continues in this function until it exits.
    """
    requests = socket.socket(fileno=int(argv[3]))
    requests.set_inheritable(False)
    with socket.socket(fileno=int(argv[2])) as sock:
        settings = set_up_process(sock)
    if settings is None:
        sys.exit(0)
    own_threads = set(threading.enumerate())
    began = clock.monotonic()
    try:
        application = LoadedApplication(load_agents(settings), settings)
        _warm_up(application)
        gc.collect()
        took = format_duration((clock.monotonic() - began) * 1000)
        pid = os.getpid()
        _log.info("the template process (pid %d) has imported the application in %s", pid, took)
        inherited = InheritedState(own_threads)
    except CoordqError as error:
        _report_to_each_child(requests, error)
    # Exempt the existing objects from garbage collection. A collection in a fork would write to all
    # of them, which forces the kernel to copy the memory that the forks share.
    gc.freeze()
    request = ForkServer(requests).serve()
    if request is None:
        inherited.start_log_listeners()
        force_exit_later(0)
        _exit(0, inherited)
    request.begin()
    inherited.renew_in_fork()
    if request.kind == CHILD:
        _exit(_run_child(request, settings, application), inherited)
    _run_isolated(request, application)
    _exit(0, inherited)


def _warm_up(application: LoadedApplication) -> None:
    """Prepares handlers, modules and scripts once, so that each fork does not have to."""
    # Ignore errors such as an unusable type hint here. Each child reports them when it starts.
    with suppress(Exception):
        application.prepare()
    for handler in builtin().handlers.values():
        handler.prepare()
    load_lazy_modules(TRACING_MODULES if wants_traces() else ())


def _report_to_each_child(requests: socket.socket, error: CoordqError) -> NoReturn:
    """Keeps forking children after a failed import. Each child reports `error` and exits."""
    request = ForkServer(requests).serve()
    if request is None:
        force_exit_later(0)  # Exit even if the failed import has left threads running.
        sys.exit(0)
    request.begin()
    child_main.report_load_error(blocking_socket(request.descriptors[0]), error)
    os._exit(1)


def _run_child(
    request: ForkRequest, settings: WorkerSettings, application: LoadedApplication
) -> int:
    socket_fd, table_fd, template_fd = request.descriptors
    sock = blocking_socket(socket_fd)
    names = ipc.receive(sock)
    if names is None:
        return 0
    assert names["do"] == "start"
    logs.rename(names["log_name"])
    template = socket.socket(fileno=template_fd)
    template.setblocking(False)  # noqa: FBT003 - the name says what it is
    forks.close_in_forks(template)
    child_main.contain_forks(sock)
    start = ChildStart(names["name"], sock, SharedClaimTable(table_fd), settings)
    return child_main.run_child(start, application, template=template)


def _run_isolated(request: ForkRequest, application: LoadedApplication) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)
    isolated_main.run_job(blocking_socket(request.descriptors[0]), application.agents)


def _exit(code: int, inherited: InheritedState) -> NoReturn:
    """Runs Python's exit handlers and exits.

    Skips the interpreter's final freeing of all objects. Freeing writes to them, so the kernel
    would have to copy the memory that this fork shares with the process that it was forked from.
    """
    run_exit_handlers()
    inherited.flush_files()
    exit_now(code)


if __name__ == "__main__":
    main(sys.argv)
