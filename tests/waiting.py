"""Waiting for a condition with a deadline: the only synchronisation tests need.

A deadline only ends a hung test, so it is far longer than anything takes on a busy machine.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from inspect import isawaitable
from typing import Any, NoReturn

PAUSE_S = 0.01
PAUSE_MAX_S = 0.05


def wait_until[T](condition: Callable[[], T], *, within: float = 60, what: str = "") -> T:
    """Poll `condition` until its value is true, and return that value.

    Fails the test after `within` seconds, naming `what` was waited for.
    """
    began = time.monotonic()
    while not (answer := condition()):
        if time.monotonic() > began + within:
            _give_up(condition, within, what)
        time.sleep(_pause_s(began))
    return answer


async def wait_until_async(
    condition: Callable[[], Any], *, within: float = 60, what: str = ""
) -> Any:
    """Like `wait_until` on an event loop; `condition` may be a coroutine function."""
    began = time.monotonic()
    while not (answer := await _awaited(condition())):
        if time.monotonic() > began + within:
            _give_up(condition, within, what)
        await asyncio.sleep(_pause_s(began))
    return answer


def _pause_s(began: float) -> float:
    """A long wait asks less often, which leaves the processor to what it waits for."""
    return min(PAUSE_MAX_S, PAUSE_S + (time.monotonic() - began) / 10)


async def _awaited(answer: Any) -> Any:
    return await answer if isawaitable(answer) else answer


def _give_up(condition: Callable[[], object], within: float, what: str) -> NoReturn:
    wanted = what or getattr(condition, "__qualname__", repr(condition))
    raise AssertionError(f"waited {within:g} s in vain for: {wanted}")
