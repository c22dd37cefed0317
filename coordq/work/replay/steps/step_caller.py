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
    """The type of `ctx.step`. Call it to run a step, or call `options` first.

    A step is identified by its key, and by how often that key has occurred in the run. So a loop
    can use one key for all its iterations, as long as their order is the same in each run. The
    position in the source does not matter, and you can move calls into other functions and files. A
    step may contain other steps and may spawn a child, but it cannot wait. A step can call a task
    function too, but the options of its decorator then do not apply.

    A retry of a step is like a wait: running steps finish, and no step in an `except` or `finally`
    block starts. The step is retried in memory, without a replay, if it runs alone and is a
    module-level function whose arguments are only strings, numbers or `ctx`. Any other argument may
    have been consumed by the failed attempt, so the handler is replayed to create it again.

    Every run gets a copy of the last attempt's error. Neither an outer step nor the task is retried
    for that error, or for an error that it has caused. In a thread that a sync handler has started,
    put whatever can fail into steps. Otherwise, if a clean-up is interrupted and the error does not
    recur, that thread runs the rest of its `try` block before the task fails.

    `asyncio.gather`, `TaskGroup`, `as_completed`, `asyncio.wait` and `asyncio.timeout` work around
    steps, but the journal does not see the following. If the handler makes other calls because of
    them in a replay, its task is held.

    - `asyncio.wait(timeout=)` or `as_completed(timeout=)` around steps, or a race of a step against
      `asyncio.sleep`. Use `ctx.step.options(timeout=)`.
    - An `asyncio.timeout` that fires between two steps, as around a loop that polls. Use a deadline
      that a step has returned, and read the clock in a step.
    - A background step that is still running at a checkpoint. Await it before the checkpoint.
    - The order of a set, such as the `done` of `asyncio.wait`. Loop over your own list.
    - The order of `as_completed` over coroutines that share a semaphore. Wrap each coroutine in
      an asyncio task.
    - Which of several threads ends first. Use `pool.map`, or put the whole race into one step.
    - The order of branches that spend more than a minute between their steps. Put the slow work
      into a step.
    """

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

        **Timeouts.** A wait for a free thread does not count towards `timeout`. Prefer this option
        to `asyncio.timeout` around a step. Both replay correctly, but each replay has to wait for
        an expired `asyncio.timeout` again.

        **Quotas.** The `cost` is reserved before the call, and a replayed step takes nothing. If an
        attempt reports nothing with `ctx.spend`, for example because its worker was killed, the
        estimate stays spent. A quota for less than a day is a token bucket, so "90000/min" adds
        1,500 tokens each second. A call that spends more than its estimate can leave a debt, which
        delays the next calls. Longer quotas reset with each period, counted in UTC. A step whose
        cost is above the whole quota raises InvalidInput (`invalid-limit`), and is not retried.

        **While a step waits for a limit.** Steps are served in the order in which they have asked,
        and the priority of their task gives them the same head start as in a queue. A small call
        does not take the tokens that an earlier, large call is waiting for.
        `coordq queue limit list` counts steps together with tasks.

        If a wait takes more than two seconds and the handler has nothing else to do, the task
        becomes `scheduled` and leaves its worker. It keeps its place, and is replayed when its turn
        comes. An approval or a signal in a parallel branch can be answered meanwhile, and that
        branch continues when the step has ended. The task stays `running` inside another step,
        under a timer of your own, and while hundreds of parallel steps take their turns. Its worker
        then uses the slot for other tasks. The steps of `durable_models` wait in that way too, for
        up to ten minutes.

        **Several limits.** A step takes from all of its limits at once, or from none. Write keys
        with an f-string, such as `f"customer:{ctx.tenant}"`, and set the general limit `customer`
        too. If only some customers have a quota, set `customer` to `unlimited=True`. A customer
        whose quota is used up does not hold up the others. Steps cannot use limits that are
        `ordered` or have an `on_conflict`.

        A step keeps its permits while a step inside it waits, so nest limits in the same order
        everywhere. If inner steps wait for each other's permits, the last one to ask raises
        InvalidInput (`invalid-limit`). One step at a time uses the concurrency permit of its task,
        or of a step around it, and steps first use up the `cost` that their task has reserved. The
        start of the task and each attempt of a step count against a rate separately.

        **HTTP 429.** `coordq.RateLimited` pauses the step's first limit, or the one in its `key`.
        If the paused limit is a token bucket, the estimate stays spent, which brings the bucket
        closer to the provider's own count. It is refunded to other quotas.

        **When a worker dies.** The permits of its steps are free at most five seconds after its
        tasks were reclaimed. Those of a listener take up to 35 seconds. Their estimates stay spent,
        since the provider may have counted those calls.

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
                `finally` blocks. See `client.tasks.cancel` for the rules of clean-up steps.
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
