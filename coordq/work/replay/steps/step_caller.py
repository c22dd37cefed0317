"""The `ctx.step` object and the validation of step options."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, overload

from coordq.base.durations import Duration
from coordq.base.number_validation import whole
from coordq.errors import InvalidInput, InvalidOption
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.steps.step_options import StepOptions
from coordq.work.tasks.options.backoff import Backoff
from coordq.work.tasks.options.values import ATTEMPTS_MAX, check_backoff, to_seconds

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.client import AsyncClient

ErrorClasses = type[Exception] | tuple[type[Exception], ...]


class StepCaller[ClientT]:
    """The type of `ctx.step`. Call it to run a step, or call `options` first."""

    __slots__ = ("_options", "_run_step")

    def __init__(self, run_step: Callable[..., Any], options: StepOptions) -> None:
        self._run_step = run_step
        self._options = options

    @overload
    def __call__[**P, T](
        self: StepCaller[AsyncClient],
        key: str,
        fn: Callable[P, Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__[**P, T](
        self: StepCaller[AsyncClient],
        key: str,
        fn: Callable[P, T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def __call__[**P, T](
        self: StepCaller[Client], key: str, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    def __call__(self, key: str, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Calls `fn(*args, **kwargs)`, and gives all later runs the same result or error.

        If `fn` raises, the step is retried before the handler sees an error: the run ends as for a
        wait, and the next one calls `fn` again. A step also runs again if its worker died during
        it. Inside a step, `ctx.attempt` and `ctx.idempotency_key` belong to that step.

        Args:
            key: The name of the step. Steps in different asyncio tasks or threads need different
                keys.
            fn: The function to call. Its result must be JSON, or have the type of its return
                annotation, such as a pydantic model. In an async handler it may be async; a plain
                function runs in a thread.
            *args: Passed to `fn`; they are not stored.
            **kwargs: Passed to `fn`; they are not stored.

        Raises:
            Exception: A copy of the error of the last attempt. The task is not retried for it.
            InvalidInput: Parallel steps use the same key (`ambiguous-key`), the result cannot be
                stored (`result-not-json`), or a limit can never admit the step (`invalid-limit`).
            PayloadTooLarge: The result is too large, or the task's journal is full.
            BudgetExceeded: A budget of the task is used up.
        """
        return self._run_step(self._options, key, fn, args, kwargs)

    def options(
        self,
        *,
        max_attempts: int | None = None,
        backoff: Backoff | None = None,
        retry_on: ErrorClasses | None = None,
        no_retry_on: ErrorClasses | None = None,
        timeout: Duration | None = None,
        cleanup: bool | None = None,
        limits: Sequence[str] | None = None,
        cost: float | None = None,
    ) -> StepCaller[ClientT]:
        """Returns a `step` with other options: `ctx.step.options(max_attempts=1)("card", charge)`.

        The four retry options default to the task's settings. The task is not retried for an
        option that is not valid.

        Args:
            max_attempts: How often the function is called before the handler gets its error. The
                attempts count for this step alone.
            backoff: The delays between the attempts.
            retry_on: Only these exceptions are retried. With an empty tuple, the step is retried
                only if it raises `coordq.Retry`.
            no_retry_on: These exceptions reach the handler at once.
            timeout: The time after which an attempt fails with TimeoutError, counted from the start
                of the function. A plain function then runs in another thread. A thread cannot be
                interrupted, so the function should check `ctx.cancelled`.
            cleanup: Whether the step cleans up. Cancelling the task does not interrupt such a step,
                and it may start after a cancellation, or when a budget is used up. Use it in
                `finally` blocks.
            limits: Up to 8 limits, such as `["openai"]` or `[f"account:{account}"]`. Each attempt
                waits until all of them have capacity. The wait counts only towards the task's total
                timeout. An attempt uses one start of a rate limit, one permit of a concurrency
                limit, and `cost` units of a quota.
            cost: An estimate of the units, such as tokens, that an attempt spends. Defaults to 1.
                The amount reported with `ctx.spend` replaces the estimate when the attempt ends.

        Raises:
            InvalidOption: A value is not valid, or there is a `cost` without `limits`.
            InvalidInput: A limit's name or the cost is not valid (`invalid-limit`, `invalid-name`).
        """
        changes: dict[str, Any] = {}
        with _as_final():
            if max_attempts is not None:
                changes["max_attempts"] = whole("max_attempts", max_attempts, 1, ATTEMPTS_MAX)
            if backoff is not None:
                check_backoff("backoff", backoff)
                changes["backoff"] = backoff
            if retry_on is not None:
                changes["retry_on"] = _check_error_classes("retry_on", retry_on)
            if no_retry_on is not None:
                changes["no_retry_on"] = _check_error_classes("no_retry_on", no_retry_on)
            if timeout is not None:
                changes["timeout_s"] = to_seconds("timeout", timeout) or None
            if cleanup is not None:
                changes["cleanup"] = bool(cleanup)
            if limits is not None or cost is not None:
                changes |= _check_limit_options(limits, cost, self._options)
        return self._with(**changes)

    def _with(self, **fields: Any) -> StepCaller[ClientT]:
        """Returns a `step` with other `StepOptions`, including those that only coordq sets."""
        return StepCaller(self._run_step, self._options._replace(**fields))


@contextmanager
def _as_final() -> Iterator[None]:
    """Marks InvalidInput errors as non-retryable, since a retry would pass the same option."""
    try:
        yield
    except InvalidInput as error:
        mark_final(error)
        raise


def _check_limit_options(
    limits: Sequence[str] | None, cost: float | None, earlier: StepOptions
) -> dict[str, Any]:
    from coordq.work.limits.model import check_limits, check_units, encode_limit_name

    changes: dict[str, Any] = {}
    if cost is not None:
        changes["cost"] = check_units("cost", cost)
    if limits is None:
        if not earlier.limits:
            raise InvalidOption(
                "cost= is taken from the limits of the step, which has none. Add limits=[...], or "
                "report what the step has spent with ctx.spend.",
                option="cost",
            )
        return changes
    check_limits(limits)
    for name in limits:
        if re.search(r"\{[\w.]+\}", name):
            raise InvalidOption(
                f"limits={name!r}: a step does not fill the keys of its limits. Use an f-string.",
                option="limits",
            )
    return changes | {"limits": tuple(map(encode_limit_name, limits))}


def _check_error_classes(option: str, value: object) -> tuple[type[Exception], ...]:
    classes: Any = tuple(value) if isinstance(value, tuple | list | set) else (value,)
    if not all(isinstance(kind, type) and issubclass(kind, Exception) for kind in classes):
        raise InvalidOption(f"{option}={value!r:.80}: give exception classes.", option=option)
    return tuple(classes)
