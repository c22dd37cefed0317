"""A timeout that does not blame Redis for a blocked event loop."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from coordq.base.clock import monotonic
from coordq.engine.deadline import Deadline

CHECK_EVERY_S: Final = 0.1


class AnswerTimeout:
    """Like `asyncio.timeout`, but it leaves out the time in which the event loop was blocked.

    After the application has blocked the loop, an ordinary timeout fires although the reply arrived
    long ago. This one notices that its own timer is late, and postpones the call's deadline too.

    block_s: how long the command may block, on top of `seconds`.
    """

    __slots__ = ("_check_at", "_deadline", "_ends_at", "_seconds", "_timeout", "_timer")

    def __init__(self, seconds: float, deadline: Deadline, block_s: float = 0.0) -> None:
        self._seconds = block_s + seconds
        self._deadline = deadline
        self._ends_at = monotonic() + self._seconds
        self._timeout = asyncio.Timeout(None)
        self._check_after(block_s + CHECK_EVERY_S)

    def _check_after(self, seconds: float) -> None:
        self._check_at = monotonic() + seconds
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check)

    def _check(self) -> None:
        now = monotonic()
        late_s = now - self._check_at
        if late_s > CHECK_EVERY_S:
            self._ends_at += late_s
            self._deadline.postpone(late_s)
        if now < self._ends_at:
            self._check_after(min(CHECK_EVERY_S, self._ends_at - now))
        else:
            self._timeout.reschedule(0)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()

    async def __aexit__(self, *raised: Any) -> None:  # noqa: PYI036 - they are passed on
        self._timer.cancel()
        try:
            await self._timeout.__aexit__(*raised)
        except TimeoutError as error:
            raise TimeoutError(f"no answer within {self._seconds:.1f} s") from error
