"""Tells a process when the spawner that started it does not need it, or has died.

When it scales, the spawner writes SURPLUS or NEEDED into the first pipe. However it ends, also by
SIGKILL, the kernel closes its end, and the process reads that: it finishes its tasks and exits. So
the death of a spawner interrupts no work, and leaves nothing behind.

The spawner reads the process's output from a second pipe. Without a reader a print would fail, in
the middle of a handler. So the process holds the reading end as well, and once the spawner has died
it reads there itself, and drops what it reads.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from coordq.errors import InvalidOption

READ_MAX: Final = 65_536
SURPLUS: Final = b"-"
NEEDED: Final = b"+"
READY: Final = b"!"


class SpawnerLink:
    """The process's end of the pipes.

    Args:
        on_exit: Called once, when the spawner has died.
        on_surplus: Called with True when the spawner does not need the process, and with False
            when it does again.
    """

    def __init__(
        self,
        fds: tuple[int, ...],
        *,
        on_exit: Callable[[], None],
        on_surplus: Callable[[bool], None] = lambda _: None,
    ) -> None:
        self._on_surplus = on_surplus
        self._fds = fds
        self._on_exit = on_exit

    def watch(self) -> None:
        """Starts to watch, if there are file descriptors. Raises InvalidOption."""
        if not self._fds:
            return
        liveness_fd, *_ = self._fds
        try:
            for fd in self._fds:
                os.set_inheritable(fd, False)  # noqa: FBT003 - the name says what it is
            os.set_blocking(liveness_fd, False)
            asyncio.get_running_loop().add_reader(liveness_fd, self._on_readable)
        except OSError as error:
            raise InvalidOption(
                f"--spawner-fds: {self._fds} cannot be watched: {error.strerror}. Leave it out: "
                "only spawners use it, to pass on file descriptors.",
                option="spawner_fds",
            ) from error

    def report_ready(self) -> None:
        """Tells the spawner that this process serves. Only the link of a judge goes both ways."""
        if self._fds:
            with suppress(ConnectionError):  # the spawner has died, which `watch` notices
                os.write(self._fds[0], READY)

    def _on_readable(self) -> None:
        liveness_fd, *_ = self._fds
        try:
            written = os.read(liveness_fd, READ_MAX)
        except BlockingIOError:
            return
        except ConnectionResetError:  # it has died before it read READY
            written = b""
        if written:
            self._on_surplus(written.endswith(SURPLUS))
        else:
            self._on_end()

    def _on_end(self) -> None:
        liveness_fd, *output_fds = self._fds
        loop = asyncio.get_running_loop()
        loop.remove_reader(liveness_fd)
        for fd in output_fds:
            os.set_blocking(fd, False)
            loop.add_reader(fd, self._drop_output, fd)
        self._on_exit()

    def _drop_output(self, fd: int) -> None:
        """Drops output, so that no print blocks."""
        if not _read_some(fd):
            asyncio.get_running_loop().remove_reader(fd)


def _read_some(fd: int) -> bool:
    """Reads what is there; false at the end of the pipe."""
    try:
        return bool(os.read(fd, READ_MAX))
    except BlockingIOError:
        return True
