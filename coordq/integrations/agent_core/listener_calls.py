"""The model calls of an agent that runs in a listener, where they are not steps.

Such a call goes to the provider unchanged, with the retries of its SDK. It only waits for its
limits, and is charged to the budgets and the job of the message.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from typing import Any, Final, cast
from weakref import ref

from coordq.base import handler_state
from coordq.base.wording import warn_once
from coordq.errors import CoordqError
from coordq.integrations.agent_core import provider_errors
from coordq.integrations.agent_core.agent_steps import ModelOptions, in_model_call, unsupported
from coordq.work.handlers.context import Context
from coordq.work.limits.model import encode_limit_name
from coordq.work.replay.current import find_context, is_on_handler_loop
from coordq.work.replay.errors.final_errors import causes, mark_final
from coordq.work.replay.steps.steps import set_temporarily

_log: Final = logging.getLogger("coordq.worker")


class ListenerAgentRun:
    """One run of an agent, or one `durable_models` block, in a listener."""

    def __init__(self, ctx: Context[Any], options: ModelOptions) -> None:
        self.ctx = ref(ctx)  # Idle threads and connections keep copies of context variables.
        self.options = options
        self.fatal_error: Exception | None = None
        """An error such as BudgetExceeded, which the listener gets even if a framework hides it."""
        self.was_rejected = False
        """Whether the provider has answered the latest call with a permanent error."""


class ListenerAgentRuns:
    """Finds the run of one adapter in which a model is called."""

    def __init__(self, adapter: str) -> None:
        self._current = ContextVar[ListenerAgentRun | None](
            f"coordq_{adapter}_listener", default=None
        )
        handler_state.inherited_variables.append(self._current)

    def current(self) -> ListenerAgentRun | None:
        """Returns the caller's run, unless the caller is inside a call that is already counted."""
        handler_state.inherit_variables()
        run = self._current.get()
        if run is None or in_model_call.get():
            return None
        ctx = run.ctx()
        return run if ctx is not None and ctx is find_context() else None

    @contextmanager
    def start(self, agent: str, options: ModelOptions) -> Iterator[ListenerAgentRun | None]:
        """Yields a new run, or None outside listeners."""
        ctx = find_context()
        if ctx is None or ctx._listener_backend is None:  # noqa: SLF001 - internal API
            yield None
            return
        warn_once(
            _log,
            f"the agent {agent} runs in a listener, which has no steps, so each delivery of the "
            "message pays for all its calls again. Use @agent.on(durable=True)",
        )
        outer = self.current()
        run = ListenerAgentRun(ctx, options.inside(outer.options) if outer else options)
        try:
            with set_temporarily(self._current, run):
                yield run
        except Exception as error:
            if run.fatal_error is error:
                raise
            if run.fatal_error is None:
                if run.was_rejected and any(map(_is_permanent, causes(error))):
                    mark_final(error)
                raise
        if run.fatal_error is not None:
            raise run.fatal_error


def _is_permanent(error: BaseException) -> bool:
    return provider_errors.meaning_of(error).is_permanent


class ListenerCall:
    """One model call. With `is_blocking`, its methods block, as `call_blocking` requires."""

    def __init__(self, run: ListenerAgentRun, *, is_blocking: bool = False) -> None:
        from coordq.work.worker.child.backend.listener_calls import PaidListenerCall

        self._run = run
        self._ctx = cast("Any", run.ctx())
        self._backend = self._ctx._listener_backend  # noqa: SLF001 - internal API
        self._is_blocking = is_blocking
        limiters = list(map(encode_limit_name, run.options.limits))
        self._call = PaidListenerCall(self._backend, self._ctx._claim, limiters)  # noqa: SLF001 - internal API
        self._is_open = False
        self._tokens: float | None = None

    async def begin(self, estimate: Callable[[], int]) -> None:
        """Waits until the call may be sent. Raises BudgetExceeded."""
        run, ctx = self._run, self._ctx
        if run.fatal_error is not None:
            raise run.fatal_error
        ctx.raise_if_cancelled()
        run.was_rejected = False
        self._tokens = None
        try:
            if not (self._is_blocking and is_on_handler_loop(ctx)):
                tokens = estimate() if run.options.limits else 0
                await self._on_worker_loop(self._call.begin(tokens, ctx.raise_if_cancelled))
                self._is_open = True
            elif run.options.limits:  # On the worker's event loop, a sync call cannot wait.
                what = "With limits, a sync model client in an async listener"
                raise unsupported(what, "Define the listener with `def`, or use an async client")
        except CoordqError as error:
            run.fatal_error = error
            raise

    def spend(self, answer: object, tokens: int, model: object) -> None:
        """Charges the call's answer. See `ModelOptions.spend`."""
        try:
            self._tokens = self._run.options.spend(answer, tokens, model, self._ctx)
        except Exception as error:
            # The user's function has failed. Each retry would pay for another answer.
            self._run.fatal_error = mark_final(error)
            raise
        self._ctx._spending.is_checked |= self._is_open  # noqa: SLF001 - internal API

    async def end(self, error: BaseException | None = None) -> None:
        """Gives the permit back. Repeating this does nothing."""
        pause_s = 0.0
        if isinstance(error, Exception):
            provider_errors.mask_credentials(error)
            meaning = provider_errors.meaning_of(error)
            self._run.was_rejected = meaning.is_permanent
            if 0 < meaning.delay_s <= provider_errors.PAUSE_MAX_S:
                pause_s, self._tokens = meaning.delay_s, 0
        if self._is_open:
            self._is_open = False
            await self._on_worker_loop(self._call.end(self._tokens, pause_s))

    async def _on_worker_loop(self, work: Coroutine[Any, Any, None]) -> None:
        if self._is_blocking:
            self._backend.run_blocking(work)
        elif is_on_handler_loop(self._ctx):
            await work
        else:
            await self._backend.run_from_other_loop(work)


@asynccontextmanager
async def listener_call(
    run: ListenerAgentRun, estimate: Callable[[], int], *, is_blocking: bool = False
) -> AsyncIterator[ListenerCall]:
    """Runs the block as one model call. It should set `in_model_call`, and call `spend`."""
    call = ListenerCall(run, is_blocking=is_blocking)
    await call.begin(estimate)
    try:
        yield call
    except Exception as error:
        await call.end(error)
        if run.was_rejected:
            mark_final(error)
        raise
    finally:
        await call.end()


async def counted_stream[T](items: AsyncIterator[T]) -> AsyncGenerator[T]:
    """Yields the items of a model's stream, which is read with `in_model_call` set."""
    while True:
        with set_temporarily(in_model_call, value=True):
            item = await anext(items, None)
        if item is None:
            return
        yield item
