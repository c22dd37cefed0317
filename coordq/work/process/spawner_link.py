"""Tells a process when its spawner (`coordq fleet up`) has died or no longer needs the process.

A process that a spawner has started inherits two pipes.

The first pipe carries notices from the spawner. The spawner writes SURPLUS when it scales down, and
NEEDED if it wants to keep the process after all. If the spawner dies, even through SIGKILL, the
process reads end-of-file. The process then finishes its tasks and exits, so it is not orphaned.

The second pipe carries the process's output to the spawner. Writing to a pipe without a reader
fails, so the spawner's death would make `print` raise in a running handler. To prevent that, the
process keeps the read end open too. Once the spawner has died, the process reads its own output and
discards it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from coordq.errors import InvalidOption

READ_MAX: Final = 65_536
SURPLUS: Final = b"-"
NEEDED: Final = b"+"
READY: Final = b"!"


@dataclass(eq=False, repr=False)
class SpawnerLink:
    """Watches the pipes that connect this process to its spawner.

    Args:
        on_exit: Called once, when the spawner has died.
        on_surplus: Called with True when the spawner does not need the process, and with False
            when the process is needed again.
    """

    fds: tuple[int, ...]
    on_exit: Callable[[], None]
    on_surplus: Callable[[bool], None] = field(default=lambda _: None)

    def watch(self) -> None:
        """Starts watching the pipes, if a spawner started this process. Raises InvalidOption."""
        if not self.fds:
            return
        liveness_fd, *_ = self.fds
        try:
            for fd in self.fds:
                os.set_inheritable(fd, False)  # noqa: FBT003 - the name says what it is
            os.set_blocking(liveness_fd, False)
            asyncio.get_running_loop().add_reader(liveness_fd, self._on_readable)
        except OSError as error:
            raise InvalidOption(
                f"--spawner-fds: {self.fds} cannot be watched: {error.strerror}. Leave it out: "
                "only spawners use it, to pass on file descriptors.",
                option="spawner_fds",
            ) from error

    def report_ready(self) -> None:
        """Tells the spawner that this process is ready.

        Only a judge's process may call this method. Its link to the spawner works in both
        directions, whereas other processes can only read from theirs.
        """
        if self.fds:
            # The write fails if the spawner has died. Ignore the error, because `watch` detects and
            # handles that case.
            with suppress(ConnectionError):
                os.write(self.fds[0], READY)

    def _on_readable(self) -> None:
        liveness_fd, *output_fds = self.fds
        try:
            written = os.read(liveness_fd, READ_MAX)
        except BlockingIOError:
            return
        except ConnectionResetError:  # The spawner died before reading READY.
            written = b""
        if written:
            self.on_surplus(written.endswith(SURPLUS))
        else:  # The spawner has exited.
            loop = asyncio.get_running_loop()
            loop.remove_reader(liveness_fd)
            for fd in output_fds:
                os.set_blocking(fd, False)
                loop.add_reader(fd, self._drop_output, fd)
            self.on_exit()

    def _drop_output(self, fd: int) -> None:
        """Discards this process's own output, so that `print` never blocks on a full pipe."""
        with suppress(BlockingIOError):
            if not os.read(fd, READ_MAX):
                asyncio.get_running_loop().remove_reader(fd)
