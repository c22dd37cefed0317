"""Ensures that a worker runs only one crash suspect at a time, across all its children.

A *suspect* is a task or message that was running during several crashes, and may have caused them.
When only one suspect runs, the next crash shows which is to blame.
"""

from __future__ import annotations

import asyncio
import fcntl
from typing import Final, Literal

SUSPECT_CRASHES: Final = 2
"""The number of crashes after which a task is a suspect. Only one suspect runs at a time."""
POLL_S: Final = 0.01


class SuspectLock(asyncio.Lock):
    """Lets a worker run only one suspect (a task or message that may cause crashes) at a time.

    The lock covers all child processes, because one suspect can get the whole container killed. If
    two children were each running a suspect, the culprit would be unknown.

    It is a lock on a file that all children inherit, so the kernel releases it if the holder dies.

    Args:
        fd: The file's descriptor, or 0 to lock only within this process.
    """

    def __init__(self, fd: int) -> None:
        super().__init__()
        self._fd = fd

    async def acquire(self) -> Literal[True]:
        """Waits for the lock, so the worker runs only one suspect task or message at a time.

        A task or message is suspect if it may have caused earlier crashes.
        """
        await super().acquire()
        try:
            while not self._lock_file(fcntl.LOCK_EX | fcntl.LOCK_NB):  # noqa: ASYNC110 - no event
                await asyncio.sleep(POLL_S)
        except BaseException:
            super().release()
            raise
        return True

    def release(self) -> None:
        """Releases the lock, so that the next task or message suspected of crashes can run."""
        self._lock_file(fcntl.LOCK_UN)
        super().release()

    def _lock_file(self, operation: int) -> bool:
        """Locks or unlocks the file. Returns False if another child holds the lock."""
        try:
            if self._fd:
                fcntl.lockf(self._fd, operation)
        except (BlockingIOError, PermissionError):
            return False
        return True
