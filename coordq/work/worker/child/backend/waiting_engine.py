"""The sync engine of handlers. It is loaded only if a handler needs it; see `redis_waits.py`."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from coordq.base import clock
from coordq.base.handler_state import claims_of_caller
from coordq.engine.call import Argument, Call
from coordq.engine.deadline import Deadline
from coordq.engine.redis_url import RedisURL
from coordq.engine.sync_engine import Engine
from coordq.work.worker.child.backend.redis_waits import (
    LATE_S,
    REDIS_TIMEOUT_S,
    PendingCall,
    RedisWaits,
)


class WaitingEngine(Engine):
    """A sync engine whose calls wait for Redis until their run is stopped."""

    def __init__(self, address: RedisURL, waits: RedisWaits, *, name: str) -> None:
        self._waits = waits
        super().__init__(address, redis_timeout_s=None, name=name)

    def new_deadline(self) -> Deadline:
        """Returns the deadline of a call that begins now."""
        deadline = super().new_deadline()
        return deadline if deadline.left_s < math.inf else _DeadlineOnceStopped(self._waits)

    def run[T](self, call: Call[T], deadline: Deadline | None = None) -> T:
        """Runs one script call."""
        with self._pending():
            return super().run(call, deadline)

    def _receive(self, *args: Any) -> Any:
        with self._pending():  # `run_many` waits here.
            return super()._receive(*args)

    def execute(self, shard: int, *command: Argument, timeout_s: float = 0.0) -> Any:
        """Runs a plain command."""
        with self._pending(timeout_s):
            return super().execute(shard, *command, timeout_s=timeout_s)

    @contextmanager
    def _pending(self, block_s: float = 0.0) -> Iterator[None]:
        call = PendingCall(self._waits, block_s)
        try:
            with call:
                yield
        finally:
            # An async handler may make a blocking call, such as `delay`. All runs have then waited
            # with it, and the event loop could not extend their timeouts meanwhile.
            is_late = clock.monotonic() > call.late_at
            if is_late and self._waits.is_on_loop() and self._waits.executor:
                self._waits.executor.timeouts.all_have_waited(since=call.late_at - LATE_S)


class _DeadlineOnceStopped(Deadline):
    """A deadline that applies once the caller's run is stopped, since nothing cancels a thread.

    A call that blocks the event loop also ends when the loop has to stop a run that must be alone.
    """

    __slots__ = ("_claims", "_usual", "_waits")

    def __init__(self, waits: RedisWaits) -> None:
        super().__init__(math.inf)
        self._waits = waits
        self._claims = claims_of_caller()
        self._usual = Deadline(REDIS_TIMEOUT_S)

    @property
    def left_s(self) -> float:
        executor = self._waits.executor
        may_continue = not executor or any(map(executor.timeouts.may_continue, self._claims))
        is_stopped = self._claims and not may_continue
        left_s = self._usual.left_s if is_stopped else math.inf
        return min(left_s, self._waits.loop_needed_in_s()) if self._waits.is_on_loop() else left_s

    def limit_attempt(self, longest_s: float) -> float:
        return self.limit(longest_s)

    def postpone(self, seconds: float) -> None:
        self._usual.postpone(seconds)
