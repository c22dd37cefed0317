"""Sets up a new child process of a worker, before it loads the application."""

from __future__ import annotations

import faulthandler
import signal
import socket
from dataclasses import dataclass
from typing import Final

from coordq.work.process import exit_deadline, logs, process_group
from coordq.work.worker import ipc
from coordq.work.worker.settings import WorkerSettings
from coordq.work.worker.shared_claim_table import SharedClaimTable

ORPHAN_EXIT_S: Final = 5.0
"""How long a child may outlive its parent."""


@dataclass(frozen=True, slots=True)
class ChildStart:
    """The name, socket, claim table and settings that a child receives from its parent."""

    name: str
    socket: socket.socket
    claim_table: SharedClaimTable
    settings: WorkerSettings


def start_child(argv: list[str]) -> ChildStart | None:
    """Reads the settings, and sets up signals and logging. Returns None if the parent is gone.

    Args:
        argv: The program, the child's name, and the descriptors of its socket and its claim table.
    """
    name = argv[1]
    socket_fd = int(argv[2])
    table_fd = int(argv[3])
    sock = socket.socket(fileno=socket_fd)
    settings = set_up_process(sock)
    if settings is None:
        return None
    return ChildStart(name, sock, SharedClaimTable(table_fd), settings)


def set_up_process(sock: socket.socket) -> WorkerSettings | None:
    """Reads the settings, and sets up signals and logging in a process that the parent started.

    Returns None if the parent is gone.
    """
    signal.signal(signal.SIGINT, lambda *_: None)  # the parent decides what Ctrl-C means
    process_group.lead_own_group()
    faulthandler.register(signal.SIGUSR1, all_threads=True)
    sock.set_inheritable(False)
    start = ipc.receive(sock)
    if start is None:
        return None
    assert start["do"] == "start"
    exit_deadline.set_on_parent_exit(start["parent_pid"], ORPHAN_EXIT_S)
    settings = WorkerSettings.from_dict(start["settings"])
    log_name = start["log_name"]
    logs.configure(log_name, form=settings.log_format, level=settings.log_level, everything=True)
    return settings
