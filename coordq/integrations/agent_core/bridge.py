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
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final
from weakref import WeakSet

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.handler_state import original_thread
from coordq.errors import CoordqError
from coordq.integrations.agent_core.agent_steps import unsupported
from coordq.work.handlers.context import Context
from coordq.work.handlers.run_control import stop_reason
from coordq.work.replay.current import find_task_context, is_on_handler_loop
from coordq.work.replay.identity import (
    FrameworkCall,
    blocks_other_steps,
    caller_awaits,
    framework_call,
    open_steps,
    running_task,
)
from coordq.work.replay.steps.step_caller import StepCaller
from coordq.work.replay.steps.step_options import StepOptions
from coordq.work.replay.steps.steps import set_temporarily
from coordq.work.tasks.control_exceptions import Suspended

AsyncFunction = Callable[..., Coroutine[Any, Any, Any]]
POLL_S: Final = 0.5
"""How often a sync model call, or a step on another event loop, checks whether it has to stop.

Every agent pays for these checks, but the call has to end before the worker calls it stuck.
"""
UNWIND_S: Final = 1.0
"""How long a suspension may take to leave an event loop, before that loop's tasks are cancelled."""

_attempts: Final[ContextVar[list[Any]]] = ContextVar("coordq_attempts")
"""The asyncio tasks that run the function of a step on another event loop."""
_unwinding_loops: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()
"""The event loops on which an agent may have missed that its task was suspended."""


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


def interruptible[T](ctx: Context[Any], items: Generator[T]) -> Generator[T]:
    """Yields the items of a blocking generator, or raises CancelledError if the task has to stop.

    Another thread reads the generator, since nothing can interrupt a thread that waits for a
    socket. Once nobody wants more items, that thread closes the generator at its next item.
    """
    queue = SimpleQueue[Any]()
    is_wanted = True

    def read() -> None:
        try:
            with closing(items):
                while is_wanted:
                    queue.put(next(items))
        except BaseException as end:  # noqa: BLE001 - the caller raises it
            queue.put(end)

    BackgroundTasks.start_thread(copy_context().run, read, name="coordq-model-call")
    try:
        while True:
            _raise_if_stopped(ctx)
            try:
                item = queue.get(timeout=POLL_S)
            except Empty:
                continue
            if isinstance(item, StopIteration):
                return
            if isinstance(item, BaseException):
                raise item
            yield item
    finally:
        is_wanted = False


def _raise_if_stopped(ctx: Context[Any]) -> None:
    """Raises CancelledError if the task has to stop, or a step around the caller has timed out."""
    ctx.raise_if_cancelled()
    step = ctx._step  # noqa: SLF001 - internal API
    if step is not None and step.is_inside_abandoned_step:
        raise asyncio.CancelledError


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


def find_awaitable_context() -> Any:
    """Returns the running task's context for a coroutine on any event loop, or None."""
    ctx = find_task_context()
    return None if ctx is None else awaitable_context(ctx, is_blocking=False)


async def on_worker_loop(ctx: Any, work: Coroutine[Any, Any, Any]) -> Any:
    """Runs a coroutine on the worker's event loop. `ctx` is a result of `awaitable_context`."""
    if isinstance(ctx, BlockingContext):
        with _preventing_hang(ctx._ctx):  # noqa: SLF001 - internal API
            return ctx._backend.run_blocking(work)  # noqa: SLF001 - internal API
    return await (ctx.on_worker_loop(work) if isinstance(ctx, LoopContext) else work)


@contextmanager
def _preventing_hang(ctx: Context[Any]) -> Iterator[None]:
    """Keeps a handler from waiting for ever for a thread or asyncio task that coordq has ended.

    Frameworks pass errors between these with `except Exception`, which misses a suspension or a
    cancellation.
    """
    try:
        yield
    except (Suspended, asyncio.CancelledError) as end:
        if ctx._asynchronous:  # noqa: SLF001 - internal API
            raise  # The worker cancels such a handler, whatever it waits for.
        is_suspended = isinstance(end, Suspended)
        # The futures of a pool do pass it on, but a plain thread would just end.
        if ctx._main_thread not in {None, original_thread()}:  # noqa: SLF001 - internal API
            if is_suspended or ctx.cancelled:
                raise CoordqError(
                    "The agent has to stop, since its task was suspended or cancelled."
                ) from None
        elif is_suspended and (task := running_task()):
            _unwinding_loops.add(task.get_loop())
            task.get_loop().call_later(UNWIND_S, _cancel_tasks_of_loop, ctx)
        raise


def _cancel_tasks_of_loop(ctx: Context[Any]) -> None:
    # `run_sync` keeps the loop of its thread, which may be serving another task by now.
    if ctx._over or stop_reason(ctx) is None:  # noqa: SLF001 - internal API
        return
    if asyncio.get_running_loop() in _unwinding_loops:
        for task in asyncio.all_tasks():
            task.cancel()


def note_end_of_agent() -> None:
    """Lets the application clean up on the caller's event loop for as long as it needs."""
    if task := running_task():
        _unwinding_loops.discard(task.get_loop())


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
        with _preventing_hang(self._ctx), set_temporarily(caller_awaits, False):  # noqa: FBT003 - it is the value
            return method(*args, **kwargs)

    async def _run_step(
        self, options: StepOptions, key: str, function: AsyncFunction, args: Any, kwargs: Any
    ) -> Any:
        run_step = self._ctx._run_step  # noqa: SLF001 - internal API
        options = options._replace(needs_permit=not blocks_other_steps())
        return await self._call(run_step, options, key, call_blocking, (function, *args), kwargs)

    async def wait_approval(self, key: str, **options: Any) -> Any:
        # An approval first waits for the running steps, which need the loop that it would block.
        if blocks_other_steps():
            raise unsupported(
                "An approval in a sync tool that blocks the event loop of other durable calls",
                "Make the tool async",
            )
        return await super().wait_approval(key, **options)


class LoopContext(_ContextView):
    """A context for coroutines on an event loop that the application or a framework has started."""

    async def _call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        # The worker cannot inspect this loop, so every call on it counts as a framework's call.
        call = framework_call.get() or FrameworkCall(
            handling=sys.exception(), is_optional=False, can_be_repeated=False
        )
        with _preventing_hang(self._ctx):
            # Call the method here, since a call gets its identity from its asyncio task.
            with set_temporarily(caller_awaits, value=True), set_temporarily(framework_call, call):
                work = method(*args, **kwargs)
            return await self.on_worker_loop(work)

    async def on_worker_loop(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Runs a coroutine on the worker's event loop, and returns its result."""
        backend = self._ctx._backend  # noqa: SLF001 - internal API
        assert backend is not None
        return await backend.run_from_other_loop(work)

    async def _run_step(
        self, options: StepOptions, key: str, function: AsyncFunction, args: Any, kwargs: Any
    ) -> Any:
        run_step = self._ctx._run_step  # noqa: SLF001 - internal API
        loop = asyncio.get_running_loop()
        arguments = self._ctx, loop, function, *args
        open_steps[loop] = open_steps.get(loop, 0) + 1
        attempts: list[Any] = []
        try:
            with set_temporarily(_attempts, attempts):
                return await self._call(run_step, options, key, _run_on, arguments, kwargs)
        except asyncio.CancelledError:
            # Let the function end too. `run_sync` would leave it to the thread's next task.
            if attempts:
                await asyncio.wait(attempts)
            raise
        finally:
            open_steps[loop] -= 1


async def _run_on(
    ctx: Context[Any], loop: asyncio.AbstractEventLoop, function: AsyncFunction, /, *args: Any
) -> Any:
    """Runs a step's function on the caller's loop, to which its connections belong."""

    async def attempt() -> Any:
        _attempts.get().append(asyncio.current_task())
        return await function(*args)

    call = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(attempt(), loop))
    try:
        # The worker cannot cancel the asyncio tasks of another loop, so do that from here.
        while not call.done():
            _raise_if_stopped(ctx)
            await asyncio.wait([call], timeout=POLL_S)
        return call.result()
    finally:
        call.cancel()
