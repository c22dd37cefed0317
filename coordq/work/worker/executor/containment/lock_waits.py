"""Finds the threads that wait for a lock of `threading`, which a stuck thread may hold for ever.

Python does not record who holds or wants a lock. But a thread that waits for one stays at the
instruction that acquires it.
"""

from __future__ import annotations

import dis
import sys
import threading
from collections.abc import Iterable
from types import FrameType
from typing import Final

from coordq.base import clock

BLOCKED_AFTER_S: Final = 10.0
"""How long a wait must last, since a background thread may hold the lock for a while too."""


class LockWaits:
    """Compares where threads stand from one call to the next."""

    def __init__(self) -> None:
        self._places: set[tuple[FrameType, int]] = set()
        self._since = 0.0

    def are_all_blocked(self, thread_ids: Iterable[int]) -> bool:
        """Returns whether there are any, and each has been waiting for a lock for a long time."""
        frames = sys._current_frames()  # noqa: SLF001 - it is documented
        places = {(frames[one], frames[one].f_lasti) for one in thread_ids if one in frames}
        del frames  # it holds this frame
        if not all(_acquires_lock(*place) for place in places):
            places = set()
        if not places or places != self._places:
            self._places = places
            self._since = clock.monotonic()
        return clock.monotonic() - self._since > BLOCKED_AFTER_S and bool(places)


def _acquires_lock(frame: FrameType, offset: int) -> bool:
    if frame.f_globals is vars(threading):  # events, futures and `join` wait for other things
        caller = frame.f_back
        return caller is not None and caller.f_code is threading.Semaphore.acquire.__code__
    done = [one for one in dis.get_instructions(frame.f_code) if one.offset <= offset]
    while done and done[-1].opname in {"PRECALL", "CALL"}:
        done.pop()
    if not done:
        return False
    # From Python 3.14 on, `with` is an ordinary call of `__enter__`.
    last = done[-1]
    return last.opname == "BEFORE_WITH" or last.argrepr == "__enter__" or last.argval == "acquire"
