"""The demo's lines of output, and its reaction to Ctrl-C."""

from __future__ import annotations

import time
from typing import Final

from coordq.base import clock
from coordq.interfaces.cli.views.table import print_text

POLL_S: Final = 0.05


class DemoTerminal:
    """Prints lines with the seconds since the start, unless `quiet`, and notices Ctrl-C."""

    def __init__(self, *, quiet: bool) -> None:
        self._quiet = quiet
        self._began = clock.monotonic()
        self._is_interrupted = False

    def say(self, line: str) -> None:
        """Prints one line."""
        if not self._quiet:
            print_text(f"{clock.monotonic() - self._began:5.1f}s  {line}")

    def interrupt(self, *_: object) -> None:
        """Handles a signal. Raising here could abandon a process that is just being started."""
        self._is_interrupted = True

    def pause(self) -> None:
        """Waits a moment. Raises KeyboardInterrupt if a signal has come."""
        time.sleep(POLL_S)
        if self._is_interrupted:
            raise KeyboardInterrupt
