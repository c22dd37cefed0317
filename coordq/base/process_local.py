"""Keeps a value for each process, as `threading.local` does for each thread.

A fork copies connections, locks and counters that only the parent may use. The pid is checked at
each use, because servers such as uWSGI fork in C, without running Python's fork hooks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from os import getpid
from typing import Any


class ProcessLocal[T]:
    """Lazily creates one value for each process.

    Values inherited from a parent process are kept but never used, since closing or
    garbage-collecting an inherited connection could close it for the parent too.

    Args:
        make: Creates a value. Racing threads may each call it, but all receive the same value.
    """

    __slots__ = ("_by_pid", "_make")

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._by_pid: dict[int, T] = {}

    def get(self) -> T:
        """Returns the value that belongs to the current process."""
        pid = getpid()
        if pid not in self._by_pid:
            self._by_pid.setdefault(pid, self._make())
        return self._by_pid[pid]


class ProcessLock(ProcessLocal[Any]):
    """A lock that starts unlocked in a forked process, even if a thread of the parent held it.

    `__enter__` and `__exit__` are properties that return the real lock's methods, so a `with`
    statement calls the real lock directly. This has two benefits:

    - No Python code runs between acquiring the lock and entering the block, so Ctrl-C cannot leave
      the lock held.
    - A process forked inside the block releases the original lock, not its own new lock.
    """

    __slots__ = ()

    def __init__(self, *, reentrant: bool = False) -> None:
        super().__init__(threading.RLock if reentrant else threading.Lock)

    @property
    def __enter__(self) -> Callable[[], bool]:
        return self.get().__enter__  # type: ignore[no-any-return]

    @property
    def __exit__(self) -> Callable[..., None]:  # noqa: PLE0302, PYI036 - it returns the method
        return self.get().__exit__  # type: ignore[no-any-return]
