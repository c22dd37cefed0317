"""An outside system that checks fences, as a bank or an object store could.

It is a file of slots, one for each task that writes to it. A slot remembers the highest fence that
it was shown, and whether the write was made. It refuses an old fence, and makes no write twice. So
the effect happens exactly once even if the task runs twice: that is what fences are for.
"""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_SLOT: Final = struct.Struct("<QQ")


class FencedResource:
    """The file, opened by one process. Only one thread at a time uses a slot."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)

    def announce(self, slot: int, fence: int) -> str:
        """Shows a fence; returns "ok", or "refused" when a newer one was shown."""
        with self._locked(slot) as (seen, applied):
            if fence < seen:
                return "refused"
            self._write(slot, fence, applied)
            return "ok"

    def apply(self, slot: int, fence: int) -> str:
        """Makes the write; returns "applied", "known" (it was made before) or "refused"."""
        with self._locked(slot) as (seen, applied):
            if fence < seen:
                return "refused"
            if applied:
                return "known"
            self._write(slot, fence, fence)
            return "applied"

    @contextmanager
    def _locked(self, slot: int) -> Iterator[tuple[int, int]]:
        """Locks a slot; yields the highest fence it has seen, and the one that wrote (0: none)."""
        offset = slot * _SLOT.size
        fcntl.lockf(self._file, fcntl.LOCK_EX, _SLOT.size, offset)
        try:
            raw = os.pread(self._file, _SLOT.size, offset).ljust(_SLOT.size, b"\0")
            seen, applied = _SLOT.unpack(raw)
            yield seen, applied
        finally:
            fcntl.lockf(self._file, fcntl.LOCK_UN, _SLOT.size, offset)

    def _write(self, slot: int, seen: int, applied: int) -> None:
        os.pwrite(self._file, _SLOT.pack(seen, applied), slot * _SLOT.size)

    def close(self) -> None:
        """Closes the file."""
        os.close(self._file)
