"""When this process last changed what clients cache, so that it reads its own writes.

A cache notes when its read began, and is outdated if a change has ended since. The times belong to
the process, because one handler uses several clients: `ctx.client`, `ctx.send`, and its worker's.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from coordq.base.clock import monotonic


class LastChange:
    """The time of the last change of one kind of data. Thread-safe."""

    def __init__(self) -> None:
        self._at_s = float("-inf")

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Surrounds a write. One that fails counts, because only its reply may be lost."""
        try:
            yield
        finally:
            self._at_s = monotonic()

    def changed_since(self, read_s: float) -> bool:
        """Returns whether a read that began at this monotonic time may have missed a change."""
        return self._at_s > read_s


TOPOLOGY: Final = LastChange()
AGENTS: Final = LastChange()
BREAKERS: Final = LastChange()
