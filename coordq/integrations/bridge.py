"""Lets async code use a task's context from any thread or event loop.

An integration writes its logic once, as async functions that await `ctx`. How they run depends on
where the framework calls them:

- On the event loop of an async handler, they await `ctx` itself.
- On another event loop, as in `asyncio.run`, `LoopContext` passes each call to the worker's loop.
- In a sync caller, every awaited function blocks instead of yielding. The coroutines then run to
  completion without an event loop. See `BlockingContext` and `call_blocking`.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from coordq.integrations.agent_steps import unsupported
from coordq.work.handlers.context import Context
from coordq.work.handlers.current import is_on_handler_loop
from coordq.work.handlers.replay.identity import caller_awaits, running_task
from coordq.work.handlers.replay.steps.step_caller import StepCaller
from coordq.work.handlers.replay.steps.step_options import StepOptions
from coordq.work.handlers.replay.steps.steps import set_temporarily

AsyncFunction = Callable[..., Coroutine[Any, Any, Any]]
POLL_S: Final = 0.05
"""How often a step on another event loop checks whether its task has to stop."""

_open_steps: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, int]] = WeakKeyDictionary()
"""The number of unfinished steps on each event loop that is not the worker's."""


def as_async(function: Callable[..., Any]) -> AsyncFunction:
    """Wraps a sync function in an async function that blocks until the call returns."""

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


def awaitable_context(ctx: Context[Any], *, is_blocking: bool) -> Any:
    """Returns a view of `ctx` whose `step`, `emit` and `wait_approval` the caller can await.

    Args:
        ctx: The context of a task.
        is_blocking: Whether the caller runs inside `call_blocking`.

    Raises:
        Refused: The caller would block the worker's event loop (`no-durable-context`).
    """
    if not is_on_handler_loop(ctx):
        return BlockingContext(ctx) if is_blocking else LoopContext(ctx)
    if is_blocking:
        raise unsupported(
            "A sync model client or a sync durable tool on the event loop of an async task",
            "Define the task with `def` and use asyncio.run, or make the client or tool async",
        )
    return ctx


class _ContextView(ABC):
    """A context with an awaitable `step`, `emit` and `wait_approval`. The rest is unchanged."""

    def __init__(self, ctx: Context[Any]) -> None:
        self._ctx = ctx
        self.step = StepCaller[Any](self._run_step, ctx.step._options)  # noqa: SLF001 - internal API
        self.emit = partial(self._call, ctx.emit)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._ctx, name)

    async def wait_approval(self, key: str, **options: Any) -> Any:
        return await self._call(self._ctx.wait_approval, key, **options)

    @abstractmethod
    async def _call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Calls a method of the context, and returns its result."""

    @abstractmethod
    async def _run_step(
        self, options: StepOptions, key: str, function: AsyncFunction, args: Any, kwargs: Any
    ) -> Any:
        """Runs an async function as a step, in the caller's thread."""


class BlockingContext(_ContextView):
    """A context for code inside `call_blocking`."""

    async def _call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with set_temporarily(caller_awaits, False):  # noqa: FBT003 - it is the value
            return method(*args, **kwargs)

    async def _run_step(
        self, options: StepOptions, key: str, function: AsyncFunction, args: Any, kwargs: Any
    ) -> Any:
        run_step = self._ctx._run_step  # noqa: SLF001 - internal API
        options = options._replace(needs_permit=not _blocks_other_steps())
        return await self._call(run_step, options, key, call_blocking, (function, *args), kwargs)

    async def wait_approval(self, key: str, **options: Any) -> Any:
        # An approval first waits for the running steps, which need the loop that it would block.
        if _blocks_other_steps():
            raise unsupported(
                "An approval in a sync tool that blocks the event loop of other durable calls",
                "Make the tool async",
            )
        return await super().wait_approval(key, **options)


def _blocks_other_steps() -> bool:
    """Returns whether a sync caller is blocking an event loop that unfinished steps need."""
    task = running_task()
    return task is not None and bool(_open_steps.get(task.get_loop()))


class LoopContext(_ContextView):
    """A context for coroutines on an event loop that the application or a framework has started."""

    async def _call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        # Call the method here, since a call gets its identity from the asyncio task that makes it.
        with set_temporarily(caller_awaits, True):  # noqa: FBT003 - it is the value
            work = method(*args, **kwargs)
        backend = self._ctx._backend  # noqa: SLF001 - internal API
        assert backend is not None
        return await backend.run_from_other_loop(work)

    async def _run_step(
        self, options: StepOptions, key: str, function: AsyncFunction, args: Any, kwargs: Any
    ) -> Any:
        run_step = self._ctx._run_step  # noqa: SLF001 - internal API
        loop = asyncio.get_running_loop()
        arguments = loop, function, *args
        _open_steps[loop] = _open_steps.get(loop, 0) + 1
        try:
            return await self._call(run_step, options, key, self._run_on, arguments, kwargs)
        finally:
            _open_steps[loop] -= 1

    async def _run_on(
        self, loop: asyncio.AbstractEventLoop, function: AsyncFunction, /, *args: Any
    ) -> Any:
        """Runs a step's function on the caller's loop, to which its connections belong."""
        call = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(function(*args), loop))
        try:
            # The worker cannot cancel the asyncio tasks of another loop, so do that from here.
            while not call.done():
                self._ctx.raise_if_cancelled()
                await asyncio.wait([call], timeout=POLL_S)
            return call.result()
        finally:
            call.cancel()
