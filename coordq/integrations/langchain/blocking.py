"""Lets sync callers use the adapter's async code, so that it is written once.

For them, all that this code awaits blocks instead. So its coroutines need no event loop.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

AsyncFunction = Callable[..., Coroutine[Any, Any, Any]]


def as_async(function: Callable[..., Any]) -> AsyncFunction:
    """Returns an async function that blocks while it calls a sync one."""

    async def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return call


def call_blocking(function: AsyncFunction, *args: Any) -> Any:
    """Returns the result of an async function that never yields to an event loop."""
    try:
        function(*args).send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a blocking call has awaited the event loop")


class BlockingContext:
    """Makes the context of a sync caller look like that of an async one."""

    def __init__(self, ctx: Any) -> None:
        self._ctx = ctx
        self.step = _BlockingStep(ctx.step)
        self.emit = as_async(ctx.emit)
        self.wait_approval = as_async(ctx.wait_approval)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ctx, name)


class _BlockingStep:
    def __init__(self, step: Any) -> None:
        self._step = step

    def options(self, **options: Any) -> _BlockingStep:
        return _BlockingStep(self._step.options(**options))

    async def __call__(self, key: str, function: AsyncFunction, *args: Any) -> Any:
        return self._step(key, call_blocking, function, *args)
