"""Puts a worker's child in its own process group, which is killed when the child exits.

As a result, subprocesses started by tasks do not outlive the child, and Ctrl-C reaches only the
worker's parent process.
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
    """Makes this process the leader of a process group. Call it before any user code runs."""
    if os.getpgrp() != os.getpid():
        os.setpgid(0, 0)
    # Give up the controlling terminal, which stays usable as stdin, stdout and stderr. Otherwise
    # the terminal would treat this process group as a background job, and stop the whole group as
    # soon as pdb or ffmpeg reads a key.
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:  # noqa: PTH123
        fcntl.ioctl(terminal, termios.TIOCNOTTY)
    kill_group_at_exit()


def kill_group_at_exit() -> None:
    """Makes Linux kill the process group when this process exits, even if the parent is dead.

    This uses a pipe that no other process has open. When one end of the pipe is closed, the kernel
    signals the owner of the other end. We make the process group the owner, and SIGKILL the signal.
    The pipe closes when this process exits, which kills the group. See F_SETSIG in fcntl(2).
    """
    if sys.platform == "linux":
        ends = list(os.pipe())
        with suppress(OSError):  # A sandbox may not support these calls.
            for end in ends:
                fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpid())
                fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
                fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

        def close_copies() -> None:
            while ends:
                os.close(ends.pop())

        os.register_at_fork(after_in_child=close_copies)


def suspend_together(leaders: Callable[[], list[int]]) -> None:
    """Makes Ctrl-Z also suspend the process groups of `leaders`, until this process resumes."""

    def suspend(*_: object) -> None:
        groups = [-leader for leader in leaders()]
        signal_each(groups, signal.SIGSTOP)
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTSTP)  # This call returns after `fg` or `bg`.
        signal.signal(signal.SIGTSTP, suspend)
        signal_each(groups, signal.SIGCONT)

    signal.signal(signal.SIGTSTP, suspend)
