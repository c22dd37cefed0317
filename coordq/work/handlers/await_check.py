"""Detects when an async handler calls a method of its context and never awaits the result.

Python only warns about that, and the handler would continue as if, say, a signal had arrived.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from types import CoroutineType
from typing import Any, Final

from coordq.errors import InvalidInput
from coordq.work.replay.identity import running_task

WAITS: Final = frozenset(
    {"sleep", "sleep_until", "wait_approval", "wait_first", "wait_for", "wait_signal"}
)
START_TURNS: Final = 10
"""How many event loop iterations a wait gets to start before it counts as never awaited.

Each asyncio task that wraps the wait delays its start by one iteration.
"""


class AwaitCheck:
    """Tracks the context calls of one run that have not been awaited yet."""

    __slots__ = ("_waits", "dropped", "unstarted")

    def __init__(self) -> None:
        self.unstarted: dict[object, str] = {}
        """The method name of each `ctx` call that has not been awaited yet.

        Each key is a plain object that stands for one call. Using the call's coroutine as the key
        would keep the coroutine from being garbage collected.
        """
        self.dropped = ""
        """The method name of the first call that was garbage collected without being awaited."""
        self._waits: dict[object, object] = {}
        """The asyncio task that created each wait, with the same keys as `unstarted`."""

    def watch(self, method: str, call: CoroutineType[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        """Wraps the coroutine of a `ctx` method, to detect whether the handler awaits it."""
        # Python shows this name in its own "never awaited" warning.
        call.__qualname__ = f"ctx.{method}"
        token = object()
        self.unstarted[token] = method
        if method in WAITS:
            self._waits[token] = running_task()
        elif self._waits and (waits := self._unstarted_waits_of_caller()):
            return _CallAfterWaits(call, self, token, waits)
        return _WatchedCall(call, self, token)

    def _unstarted_waits_of_caller(self) -> list[object]:
        self._waits = {wait: task for wait, task in self._waits.items() if wait in self.unstarted}
        return [wait for wait, task in self._waits.items() if task is running_task()]

    async def finish(self) -> None:
        """Raises InvalidInput (not-awaited) if the handler returned without awaiting a call."""
        left_behind = list(self.unstarted)
        if left_behind:
            # Yield to the event loop once. A call that the handler has just wrapped in an asyncio
            # task can then start, and is not reported below.
            await asyncio.sleep(0)
        for token in left_behind:
            if token in self.unstarted:
                raise not_awaited(self.unstarted[token])


def not_awaited(method: str) -> InvalidInput:
    """Returns the error for a call without `await`."""
    message = (
        f"The handler called ctx.{method} and never awaited it. Write `await ctx.{method}(...)`."
    )
    return InvalidInput(message, code="not-awaited")


class _WatchedCall(Coroutine[Any, Any, Any]):
    """A coroutine that reports when it is started, cancelled, closed or dropped.

    A call that the handler forgot to await is an error. A call that was cancelled before it began
    is not. An `async def` wrapper runs no code in either case, so telling them apart needs a class.
    """

    __slots__ = ("__weakref__", "_call", "_check", "_token")

    def __init__(self, call: Coroutine[Any, Any, Any], check: AwaitCheck, token: object) -> None:
        self._call = call
        self._check = check
        self._token = token

    def send(self, value: Any = None, /) -> Any:
        self._check.unstarted.pop(self._token, None)
        return self._call.send(value)

    def throw(self, *error: Any) -> Any:
        self._check.unstarted.pop(self._token, None)
        return self._call.throw(*error)

    def close(self) -> None:
        self._check.unstarted.pop(self._token, None)
        self._call.close()

    def __await__(self) -> Any:
        return self

    __iter__ = __await__
    __next__ = send

    def __bool__(self) -> bool:
        """Raises InvalidInput if the call was not awaited.

        Without this check, `if paid:` would always be true after `paid = ctx.step(...)` with a
        forgotten `await`.
        """
        self._refuse_if_unstarted()
        return True

    def __getitem__(self, key: object) -> Any:
        self._refuse_if_unstarted()
        raise TypeError("'coroutine' object is not subscriptable")

    def _refuse_if_unstarted(self) -> None:
        if self._token in self._check.unstarted:
            raise not_awaited(self._check.unstarted[self._token])

    def __del__(self) -> None:
        if not self._check.dropped:
            self._check.dropped = self._check.unstarted.get(self._token, "")

    def __getattr__(self, name: str) -> Any:
        """Forwards attributes such as `cr_frame`, which are used to read the handler's stack."""
        return getattr(self._call, name)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Makes `inspect.iscoroutine` return True for this wrapper.

        Libraries use that function to decide whether to await a value.
        """
        return CoroutineType


class _CallAfterWaits(_WatchedCall):
    """A `ctx` call that raises if the handler forgot to await an earlier wait.

    For example, `paid = ctx.wait_signal("paid")` lacks an `await`, so the next step would run
    without the signal. `__del__` cannot detect this mistake, because `paid` keeps the coroutine
    alive. This class therefore checks that all earlier waits have started before it runs the call.
    """

    __slots__ = ("_turns_left", "_waits")

    def __init__(
        self, call: Coroutine[Any, Any, Any], check: AwaitCheck, token: object, waits: list[object]
    ) -> None:
        super().__init__(call, check, token)
        self._waits = waits
        self._turns_left = START_TURNS

    def send(self, value: Any = None, /) -> Any:
        self._waits = [wait for wait in self._waits if wait in self._check.unstarted]
        if not self._waits:
            return super().send(value)
        if self._turns_left == 0:
            self.close()
            raise not_awaited(self._check.unstarted[self._waits[0]])
        self._turns_left -= 1
        return None  # This lets the event loop run once, as `asyncio.sleep(0)` does.

    __next__ = send
