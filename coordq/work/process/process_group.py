"""Gives a worker's child a process group of its own, which ends with it.

So the subprocesses of its tasks do not outlive it, and Ctrl-C reaches only the worker's parent.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys
import termios
from collections.abc import Callable
from contextlib import suppress

from coordq.base.process_table import signal_each


def lead_own_group() -> None:
    """Makes this process the leader of a group. Call it before any of the user's code runs."""
    if os.getpgrp() != os.getpid():
        os.setpgid(0, 0)
    _leave_job_control()
    _kill_group_at_exit()


def _leave_job_control() -> None:
    """Gives up the controlling terminal, which stays usable as stdin, stdout and stderr.

    To the terminal this group is a background job. It would stop all of it as soon as pdb or ffmpeg
    reads a key.
    """
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:  # noqa: PTH123
        fcntl.ioctl(terminal, termios.TIOCNOTTY)


def _kill_group_at_exit() -> None:
    """Has Linux kill the group however this process ends, also if no parent is left to do that.

    Only this process holds the pipe. When the kernel closes one end, it notifies the owner of the
    other one. That owner is the group, and the notification is SIGKILL. See F_SETSIG in fcntl(2).
    """
    if sys.platform == "linux":
        ends = list(os.pipe())
        with suppress(OSError):  # a sandbox may lack it
            for end in ends:
                fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpid())
                fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
                fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

        def close_copies() -> None:
            while ends:
                os.close(ends.pop())

        os.register_at_fork(after_in_child=close_copies)


def suspend_together(leaders: Callable[[], list[int]]) -> None:
    """Makes Ctrl-Z stop the groups of these processes too, until this one is continued."""

    def suspend(*_: object) -> None:
        groups = [-leader for leader in leaders()]
        signal_each(groups, signal.SIGSTOP)
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTSTP)  # it returns after `fg` or `bg`
        signal.signal(signal.SIGTSTP, suspend)
        signal_each(groups, signal.SIGCONT)

    signal.signal(signal.SIGTSTP, suspend)
