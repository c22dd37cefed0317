"""The stages of a worker's shutdown. A worker never returns to an earlier stage.

1. Running: children claim and run tasks.
2. Draining, after the first TERM or INT or when a `--burst` worker is done: children stop claiming,
   and finish their running tasks.
3. Stopping, after the second TERM or INT or the drain timeout: children cancel their running tasks
   and release the claims.
4. Killed, after the third TERM or INT, after QUIT, or if a child does not stop in time: the parent
   kills the children and releases their claims.

The parent sends heartbeats until the last child has exited, so no lease expires while it drains.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable
from enum import IntEnum
from typing import Final

from coordq.base.durations import format_duration
from coordq.work.process import exit_deadline

STOP_S: Final = 8.0
"""How long children may take to release their claims before they are killed."""
CLOSE_S: Final = 7.0
"""How long a process may take for its last calls to Redis, before it exits without them."""

_log = logging.getLogger("coordq.worker")


class ShutdownStage(IntEnum):
    """The stages of a shutdown."""

    RUNNING = 0
    DRAINING = 1
    STOPPING = 2
    KILLED = 3


class Shutdown:
    """Moves a process through the stages of its shutdown, on signals and timeouts.

    Args:
        on_stage: Called with each new stage.
        describe_work: Returns what is still running, such as "2 tasks", or "" if nothing is.
    """

    def __init__(
        self,
        *,
        drain_timeout_s: float,
        on_stage: Callable[[ShutdownStage], None],
        describe_work: Callable[[], str],
    ) -> None:
        self.stage = ShutdownStage.RUNNING
        self._on_stage = on_stage
        self._describe_work = describe_work
        self._limits_s = {ShutdownStage.DRAINING: drain_timeout_s, ShutdownStage.STOPPING: STOP_S}
        self._timer: asyncio.TimerHandle | None = None

    def watch_signals(self) -> None:
        """Handles TERM, INT and QUIT."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._on_signal, "TERM")
        loop.add_signal_handler(signal.SIGINT, self._on_signal, "INT")
        loop.add_signal_handler(signal.SIGQUIT, self.advance, ShutdownStage.KILLED, "QUIT")
        for number in (signal.SIGTERM, signal.SIGINT):
            exit_deadline.set_on_signal(number, sum(self._limits_s.values()) + CLOSE_S)
        exit_deadline.set_on_signal(signal.SIGQUIT, CLOSE_S)

    def _on_signal(self, name: str) -> None:
        self.advance(ShutdownStage(min(self.stage + 1, ShutdownStage.KILLED)), name)

    def advance(self, stage: ShutdownStage, reason: str) -> None:
        """Enters `stage`, unless the worker is already in that stage or a later one."""
        if stage <= self.stage:
            return
        self.stage = stage
        _log.info("%s: %s%s", stage.name.lower(), reason, self._explain_wait(reason))
        if self._timer is not None:
            self._timer.cancel()
        limit_s = self._limits_s.get(stage)
        if limit_s is not None:
            loop = asyncio.get_running_loop()
            next_stage = ShutdownStage(stage + 1)
            timeout_reason = f"not done after {format_duration(limit_s * 1000)}"
            self._timer = loop.call_later(limit_s, self.advance, next_stage, timeout_reason)
        self._on_stage(stage)

    def _explain_wait(self, reason: str) -> str:
        """Returns log text that says what the current shutdown stage is waiting for.

        The text continues a log message, so it begins with ". ". It is empty if there is nothing to
        wait for.
        """
        if self.stage is ShutdownStage.KILLED or not (work := self._describe_work()):
            return ""
        limit = format_duration(self._limits_s[self.stage] * 1000)
        if self.stage is ShutdownStage.STOPPING:
            return f". Interrupting {work}, which takes up to {limit}"
        advice = ". Press Ctrl-C again to interrupt" if reason == "INT" else ""
        return f". Waiting up to {limit} for {work} to finish{advice}"
