"""Lets the calls of handlers wait for Redis, without using up the timeouts of their runs.

An outage is not a task's fault, so it must neither raise an error in the handler nor make the run
time out. The engines here have no timeout, and keep a record of each call in flight. The process
looks at these records every `CHECK_S`, and extends the timeouts of the runs whose calls are late.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock
from coordq.base.handler_state import claims_of_caller
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Argument, Call
from coordq.engine.deadline import Deadline
from coordq.engine.redis_url import RedisURL

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim
    from coordq.work.worker.child.running.executor import Executor

CHECK_S: Final = 0.5
"""The longest pause between two calls of `RedisWaits.extend_timeouts`."""
LATE_S: Final = 0.2
"""After this time without a reply, a call counts as waiting for Redis."""
PAUSE_SHARE: Final = 0.2
"""The share of a call's waiting time by which its run's timeouts are extended in advance."""
REDIS_TIMEOUT_S: Final = 10.0
"""The usual `redis_timeout`, which applies once a run or its process has been told to stop."""


class RedisWaits:
    """The calls that the handlers of one child process have in flight."""

    def __init__(self) -> None:
        self.pending: set[PendingCall] = set()
        self.executor: Executor | None = None
        """The executor of the handlers, once it exists."""
        self.loop = asyncio.get_running_loop()
        self.loop_needed_in_s: Callable[[], float] = lambda: math.inf
        """Returns how soon the event loop may have to stop a run that must be alone."""

    def is_on_loop(self) -> bool:
        """Returns whether the caller runs in the thread of the event loop."""
        return asyncio._get_running_loop() is self.loop  # noqa: SLF001 - it does not raise

    def extend_timeouts(self) -> None:
        """Gives the runs that wait for Redis enough time to reach their next check."""
        assert self.executor is not None
        now = clock.monotonic()
        for call in self.pending.copy():  # Other threads may change the set.
            if call.check_at <= now:
                # Check a call less often the longer it has waited. An overloaded process with
                # thousands of late calls would otherwise spend its time here.
                pause_s = (now - call.late_at) * PAUSE_SHARE
                call.check_at = now + pause_s
                for claim in call.claims:
                    self.executor.timeouts.wait_for_redis(claim, pause_s + 2 * CHECK_S)


class PendingCall:
    """A context manager that records a call while it is in flight.

    Args:
        block_s: How long the command blocks on purpose.
    """

    __slots__ = ("_waits", "check_at", "claims", "late_at")

    def __init__(self, waits: RedisWaits, block_s: float = 0.0) -> None:
        self._waits = waits
        self.claims: Sequence[CurrentClaim] = claims_of_caller()
        self.late_at = self.check_at = clock.monotonic() + block_s + LATE_S

    def __enter__(self) -> None:
        self._waits.pending.add(self)

    def __exit__(self, *_: object) -> None:
        self._waits.pending.discard(self)


class WaitingAsyncEngine(AsyncEngine):
    """An async engine whose calls wait for Redis until they are cancelled."""

    def __init__(self, address: RedisURL, waits: RedisWaits, *, name: str) -> None:
        super().__init__(address, redis_timeout_s=None, name=name)
        self._waits = waits

    async def run[T](self, call: Call[T], deadline: Deadline | None = None) -> T:
        """Runs one script call."""
        with PendingCall(self._waits):
            return await super().run(call, deadline)

    async def execute(self, shard: int, *command: Argument, timeout_s: float = 0.0) -> Any:
        """Runs a plain command."""
        with PendingCall(self._waits, timeout_s):
            return await super().execute(shard, *command, timeout_s=timeout_s)
