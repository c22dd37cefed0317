"""Runs a handler's steps, and decides whether each attempt succeeds, fails or is retried.

`Steps._begin` replays a stored outcome or prepares an attempt. The function is then called, and
`Steps._end` stores its result. Both methods run on the event loop, even for a sync handler. A
step's ID is `<key>#<occurrence>`, prefixed with `<parent ID>/` for a nested step.

A failed attempt may have consumed its arguments, such as a stream. A retry therefore ends the run,
and the replay reaches the step with fresh arguments. The run may wait in memory instead only if the
arguments are immutable. The steps of an agent framework are an exception; see `FrameworkCall`.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final

from coordq.base import clock, tracing
from coordq.base.background_tasks import BackgroundTasks, cancel_and_wait
from coordq.base.handler_state import (
    current_owner,
    current_step,
    inherit_variables,
    owner_of_caller,
)
from coordq.base.signatures import read_signature
from coordq.base.subprocesses import SubprocessOwner, is_own_timeout
from coordq.base.terminal import printable
from coordq.base.tracebacks import drop_tracebacks
from coordq.errors import BudgetExceeded, CoordqError, InvalidInput
from coordq.work.journal.model import FAILED, HANDLED, RETRYING, STEP, SUCCEEDED, Entry
from coordq.work.journal.summary import dump_summary
from coordq.work.replay.errors.final_errors import is_final, mark_final
from coordq.work.replay.errors.stored_exceptions import dump_exception, load_exception
from coordq.work.replay.identity import Occurrences
from coordq.work.replay.inspection import activity
from coordq.work.replay.observer import observers
from coordq.work.replay.scope import DurableCall, Scope
from coordq.work.replay.sections import END, Section
from coordq.work.replay.spawn_calls import value_digest
from coordq.work.replay.steps.step_results import (
    ResultMismatch,
    ReturnType,
    dump_result,
    is_untyped,
    load_result,
    return_type_of,
)
from coordq.work.replay.waits.in_memory_waits import can_be_repeated
from coordq.work.tasks.control_exceptions import (
    ControlException,
    JournalMismatch,
    RateLimited,
    Snooze,
    StepRetry,
)
from coordq.work.tasks.stored_error import error_body, own_frames, short_error, stored_message
from coordq.work.values.blob_reference import MARK

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.steps.step_limits import LimitedAttempt, StepLimits
    from coordq.work.replay.steps.step_options import StepOptions

Ending = Entry | BaseException
"""A step's stored outcome, or the exception to raise if the step ended without one."""
WAIT_IN_WORKER_MAX_S: Final = 600.0
"""How long a step of an agent framework waits for limits and retries without ending its run."""

_log: Final = logging.getLogger("coordq.worker")


_has_spent: Final[set[tuple[str, str]]] = set()
"""The names of the durable listeners and step functions that have called `ctx.spend` here.

Nothing else tells beforehand that such a step is paid, and an endless debate has to stop.
"""


class StepCall(DurableCall):
    """One call of `ctx.step`."""

    limited: LimitedAttempt | None = None
    """The permits that this attempt holds or is waiting for, if the step has limits."""
    error: BaseException | None = None
    """The exception raised by the step's function, if any."""
    mistake: Exception | None = None
    """A usage error made inside the step, which prevents its outcome from being stored."""
    has_unvalidated_result = False
    """Whether the step has returned a model that fails its own validation."""
    waits_for_provider = False
    """Whether a model provider has asked the step to wait. The step may be a tool with an agent."""
    result_details = ""
    """What the JSON of the step's result leaves out. See `values/value_details.py`."""

    def __init__(
        self,
        run: DurableRun,
        key: str,
        function: partial[Any],
        options: StepOptions,
        parent: StepCall | None,
    ) -> None:
        outer = run.enclosing
        try:
            occurrence = run.checkpoints.count(f"step {key}", "step", key, inside=outer)
        except InvalidInput as error:
            run.note_mistake(error)
            raise
        own_id = f"{key}#{occurrence}"
        step_id = f"{outer.id}/{own_id}" if outer else own_id
        self.section_began_at = 0.0
        """For the last record of a section, whose duration is that of the whole section."""
        if key == END and isinstance(outer, Section):
            key, step_id = outer.key, outer.id
            self.section_began_at = outer.began_at
        super().__init__(STEP, step_id, parent.inner_scope if parent else run.scope)
        self.key = key
        self.function = function
        self.options = options
        self.summary = options.step_summary
        self.workspace = parent.workspace if parent else run.workspace_of_caller
        self.parent = parent
        """The enclosing step, or None for a top-level step."""
        self._effect_prefix = f"{outer.effect_path}/" if outer else ""
        self.effect_path: str = self._effect_prefix + own_id
        """The step ID from which the idempotency key is derived.

        Normally it is this step's own ID. If the handler repeats a failed step with the same
        arguments, it is the failed step's ID, so that both have the same key.
        """
        self.attempt = 0
        """The attempt number, starting at 1. It is 0 until the attempt has started."""
        self.last_failed_attempt = 0
        """The last attempt that failed in this run, or 0. Earlier failures are in the journal."""
        self.task: object = None
        """The asyncio task that awaits the step."""
        self.called_at = clock.monotonic()
        self.began_at = 0.0
        self.cost = 0.0
        self.tokens = 0.0
        self.is_over_budget = False
        self.is_abandoned = False
        """Whether the step ended without a result. A thread that is still running it must stop."""

    @property
    def outlives_cancel(self) -> bool:
        """Whether this is a clean-up step, or inside one. What it starts is not cancelled."""
        is_inside = self.parent is not None and self.parent.outlives_cancel
        return self.is_after_stop or self.options.cleanup or is_inside

    @cached_property
    def return_type(self) -> ReturnType:
        """The object that converts or validates the function's results, if there is one."""
        return return_type_of(self.function)

    def next_attempt(self) -> StepCall:
        """Returns a fresh copy of this step for its next attempt.

        The original cannot be reset, because a thread may still be running the failed attempt. That
        thread must keep seeing `is_abandoned`, so that it stops.
        """
        step = copy.copy(self)
        for made_on_first_use in ("inner_scope", "occurrences", "published"):
            vars(step).pop(made_on_first_use, None)
        step.attempt = 0
        step.limited = None
        step.error = None
        step.summary = step.options.step_summary
        step.has_unvalidated_result = False
        step.result_details = ""
        step.cost = 0.0
        step.tokens = 0.0
        step.is_over_budget = False
        step.is_abandoned = False
        return step

    def release_data(self) -> None:
        """Drops references to the step's outcome and arguments once the run is over.

        The step object itself may outlive the run. For example, a connection opened during the step
        can keep a copy of the context variables, which refer to the step.
        """
        super().release_data()
        drop_tracebacks(self.error)
        if self.has_inner_calls:
            self.inner_scope.release_data()
        self.function = partial(_has_ended)
        self.error = None
        self.summary = None
        self.task = None

    def waits_in_worker(self, seconds: float) -> bool:
        """Returns whether the step keeps its run in the worker during a wait of this length."""
        total_s = clock.monotonic() + seconds - self.called_at
        return self.framework is not None and total_s < WAIT_IN_WORKER_MAX_S

    def cleans_up(self) -> bool:
        """Returns whether this step, or a step that encloses it, is a clean-up step.

        A clean-up step has `cleanup=True`, or was called while an exception was being handled or
        after the task was told to stop.
        """
        if self.options.cleanup or self.is_after_stop:
            return True
        if self.handling is not None or self.outer.errors:
            return True
        return self.parent is not None and self.parent.cleans_up()

    @property
    def is_inside_abandoned_step(self) -> bool:
        """Whether an enclosing step has ended without a result, as after its timeout."""
        outer = self.parent
        return outer is not None and (outer.is_abandoned or outer.is_inside_abandoned_step)

    def take_idempotency_key_of(self, key: str) -> None:
        """Gives this step the idempotency key of the first step named `key`.

        This is for agent frameworks that retry a failed call as a new step.
        """
        self.effect_path = f"{self._effect_prefix}{key}#1"

    @property
    def effect_id(self) -> str:
        """The string from which the step's idempotency key is derived."""
        return self.scope.run.journal.after_rewinds(self.effect_path, self.name)

    # Each step counts its nested calls and messages separately. A replay skips the body of a
    # completed step, so counters shared with the handler would differ between runs. The counters
    # are created lazily, because few steps need them.

    @cached_property
    def inner_scope(self) -> Scope:
        """The scope of the steps and spawns nested in this step."""
        scope = self.scope.run.new_scope(self.id)
        scope.handling = self.handling
        scope.outside_error = self.outside_error
        return scope

    @property
    def has_inner_calls(self) -> bool:
        """Whether this attempt of the step has called nested steps or spawned tasks.

        The first nested call creates `inner_scope`.
        """
        return "inner_scope" in vars(self)

    @cached_property
    def occurrences(self) -> Occurrences:
        """Counts how often each key has been used by the steps and spawns nested in this step."""
        return Occurrences()

    @cached_property
    def published(self) -> dict[tuple[str, str], str]:
        """For each topic, a cumulative hash of the messages that this step has published.

        `Checkpoints.next_message` uses the hash to identify each message.
        """
        return {}

    def error_facts(self) -> dict[str, Any]:
        """Returns the fields with which a stored error names this step."""
        facts = {"step": self.id, "attempt": self.attempt}
        # The ID of an agent's step is generated, and tells a reader nothing.
        title = self.summary and self.summary.title
        return facts | {"call": title} if title else facts

    def entry(self, status: str, body: bytes = b"null") -> Entry:
        """Returns a journal entry for the outcome of the current attempt."""
        entry = super().entry(status, body)
        entry.ended_ms = clock.redis_now_ms()
        if self.summary:
            entry.summary = dump_summary(self.summary, b"" if body.startswith(MARK) else body)
        if self.attempt:
            entry.attempt = self.attempt
            entry.duration_ms = round((clock.monotonic() - self.began_at) * 1000, 3)
            entry.cost = self.cost
            entry.limit_tokens = 0 if self.tokens == self.cost else self.tokens
            entry.over_budget = self.is_over_budget
        return entry


class Steps:
    """Manages the `ctx.step` calls of one run of a handler."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self._last_failed: dict[tuple[Scope, str], tuple[StepCall, str]] = {}
        """Maps a scope and a step key to the latest such step, if that step has failed.

        Each value also has a digest of the step's arguments. `identify` uses this map to recognize
        a handler that retries a step in its own loop.
        """
        self.latest_retry: StepRetry | None = None
        """The pending step retry with the longest delay."""
        self.in_threads: set[StepCall] = set()
        """The steps that are running in their own threads. Cancellation cannot stop them."""
        self.timeouts: dict[StepCall, asyncio.Timeout] = {}
        """The timeouts of the running steps."""
        self._loop_of_timeouts: asyncio.AbstractEventLoop | None = None
        self.has_cancelled_step = False
        """Whether a step was cancelled. Its entry is then stored, for rewinds and the timeline."""
        self.spent_tokens = 0.0
        """The tokens that steps have reported with `ctx.spend` in this run."""
        self.limits: StepLimits | None = None
        """The permit manager, created when the first step with limits is called."""

    def note_spending(self, step: StepCall, units: float, tokens: float) -> None:
        """Records what a step has reported with `ctx.spend`."""
        if units and self._run.claim.spec.delivery:
            _has_spent.add(self._origin_of(step))
        step.cost += units
        step.tokens += tokens
        self.spent_tokens += tokens
        if self.limits is not None:
            self.limits.note_spending(step, tokens)

    def release_data(self) -> None:
        """Drops failed steps and their tracebacks once the run is over."""
        self._last_failed.clear()
        if self.latest_retry is not None:
            drop_tracebacks(self.latest_retry, self.latest_retry.error)

    def extend_timeout(self, step: StepCall, seconds: float) -> None:
        """Gives a step more time, if its timeout is running."""
        timeout = self.timeouts.get(step)
        if timeout and not timeout.expired() and (deadline := timeout.when()) is not None:
            timeout.reschedule(deadline + seconds)

    def extend_all_timeouts(self, seconds: float) -> None:
        """Gives the running steps more time. Any thread may call this."""
        if loop := self._loop_of_timeouts:
            is_on_loop = asyncio._get_running_loop() is loop  # noqa: SLF001 - it does not raise
            for step in self.timeouts.copy():
                if is_on_loop:  # An overdue timeout could fire before a callback.
                    self.extend_timeout(step, seconds)
                else:
                    loop.call_soon_threadsafe(self.extend_timeout, step, seconds)

    def _step_limits(self) -> StepLimits:
        if self.limits is None:
            from coordq.work.replay.steps.step_limits import StepLimits

            self.limits = StepLimits(self._run)
        return self.limits

    @property
    def current(self) -> StepCall | None:
        """The step inside which the caller runs."""
        inherit_variables()
        step: StepCall | None = current_step.get()
        if step is None or step.scope.run is not self._run:
            return None
        return step if step in step.scope.running or step.is_abandoned else None

    def identify(self, key: str, function: partial[Any], options: StepOptions) -> StepCall:
        """Creates a `StepCall`, which is identified by its key and occurrence number."""
        if options.limits and self._run.backend.permits is None:
            options = options._replace(limits=())
        step = StepCall(self._run, key, function, options, self.current)
        # A retry loop in the handler creates a new step each time. Reuse the failed step's
        # idempotency key, so that a side effect such as a payment is not duplicated.
        failed, arguments = self._last_failed.pop((step.scope, key), (None, ""))
        if failed and _is_same_call(failed, step) and _arguments_digest(step) == arguments:
            step.effect_path = failed.effect_path
        return step

    async def run(self, step: StepCall) -> Any:
        """Returns the result of a step of an async handler, or raises its error."""
        outcome = await self._begin(step)
        if outcome is not None:
            try:
                return _replay(step, outcome)
            except ResultMismatch:
                raise await self._run.order.stop_at_changed_call(step, outcome) from None
            finally:
                if self._run.dry_replay is not None:
                    await self._run.dry_replay.after_outcome()
        while True:
            ending, result = await self._attempt(step)
            if ending is not None:
                return _unwrap(step, ending, result)
            step = await self._begin_again(step)

    async def _attempt(self, step: StepCall) -> tuple[Ending | None, bytes | BaseException]:
        result: bytes | BaseException
        try:
            with set_temporarily(current_step, step), tracing.step(step):
                value = await self._call_shielding_clean_up(step)
            result = dump_result(step, value)
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - `_end` decides about it
            result = error
        return await self._end(step, result), result

    def run_blocking(self, step: StepCall, check: Callable[[], None] | None = None) -> Any:
        """Returns the result of a step of a sync handler, or raises its error.

        `check` is called after the function has returned in this thread, and may fail the step.
        """
        on_loop = self._run.backend.run_blocking
        outcome = on_loop(self._begin(step))
        if outcome is not None:
            try:
                return _replay(step, outcome)
            except ResultMismatch:
                raise on_loop(self._run.order.stop_at_changed_call(step, outcome)) from None
            finally:
                if self._run.dry_replay is not None:
                    on_loop(self._run.dry_replay.after_outcome())
        while True:
            ending, result = self._attempt_blocking(step, check)
            if ending is not None:
                return _unwrap(step, ending, result)
            step = on_loop(self._begin_again(step))

    def _attempt_blocking(
        self, step: StepCall, check: Callable[[], None] | None
    ) -> tuple[Ending | None, bytes | BaseException]:
        on_loop = self._run.backend.run_blocking
        result: bytes | BaseException
        try:
            with set_temporarily(current_step, step), tracing.step(step):
                if step.options.timeout_s is None:
                    value = step.function()
                    if check is not None:
                        check()
                else:
                    value = on_loop(self._call_with_timeout(step))
            result = dump_result(step, value)
        except BaseException as error:  # noqa: BLE001 - `_end` decides about it
            result = error
        return on_loop(self._end(step, result)), result

    # -- Preparing a step --------------------------------------------------------------------------

    async def _begin(self, step: StepCall) -> Entry | None:
        """Returns the stored outcome, or None if the function has to be called now."""
        step.scope.open(step)
        try:
            outcome = await step.scope.replay(step, self._load_body)
            if outcome is None:
                await self._start(step)
                return None
            if step.workspace is not None:
                await step.workspace.restore(outcome)
            if step.options.limits:
                self._step_limits().note_replay(step)
            is_in_thread = isinstance(step.caller, threading.Thread)
            if is_in_thread and outcome.parallel and outcome.status == SUCCEEDED:
                await self._check_type(step, outcome)
        except BaseException as error:
            if step.limited is not None and not isinstance(error, GeneratorExit):
                self._step_limits().release(step)
            self._close(step, error)
            raise
        self._close(step, outcome)
        return outcome

    async def _begin_again(self, failed: StepCall) -> StepCall:
        """Prepares and returns a step's next attempt. The caller must then run its function."""
        await self._run.output.withdraw(failed.id)
        step = failed.next_attempt()
        await self._begin(step)
        return step

    async def _check_type(self, step: StepCall, outcome: Entry) -> None:
        """Stops the run if a step's stored result does not match its current return type.

        The check runs before later outcomes are delivered, so that the handler's other threads
        cannot start new steps first.
        """
        try:
            # Suppress ordinary errors, which are raised again when the step's caller loads the
            # result. ResultMismatch still gets through, because it is not a subclass of Exception.
            with suppress(Exception):
                load_result(step, outcome.body, check=not outcome.untyped)
        except ResultMismatch:
            raise await self._run.order.stop_at_changed_call(step, outcome) from None

    async def _load_body(self, outcome: Entry) -> bytes:
        if not outcome.body.startswith(MARK):
            return outcome.body
        return await self._run.backend.load_blob(outcome.body)

    async def _start(self, step: StepCall) -> None:
        run = self._run
        if run.hand_over.applies_to(step):
            await run.hand_over.end_run_at(step)
        check = None if step.options.is_record else partial(self._check_budget, step)
        await step.scope.start(step, check)
        await run.waits.suspension.before_step(step)
        if step.options.is_record:
            # The last record has the ID of its section, whose new output must stay.
            run.output.earlier_emitters.discard(step.id)
        if run.output.earlier_emitters:
            await run.output.restart(step.id)
        step.task = asyncio.current_task()
        run.written_files.watch(step.id)
        if step.workspace is not None and not step.scope.is_closed:
            await step.workspace.restore(None)
            await step.workspace.before_step(step.id, changes_files=step.options.changes_files)
        if not step.options.is_record:
            await run.backend.confirm_claim(run.claim)
            if run.claim.spec.job and not self._is_spared_by_job(step):
                await run.backend.confirm_job(run.claim)
        if step.scope.is_closed:
            raise await step.scope.unwind()
        if step.options.limits:
            await self._wait_for_limits(step)
        step.scope.running.add(step)
        step.attempt = max([step.last_failed_attempt, *run.journal.retries.get(step.name, ())]) + 1
        step.began_at = step.section_began_at or clock.monotonic()

    def _is_spared_by_job(self, step: StepCall) -> bool:
        """Returns whether a step may start in a cancelled job, or its run is stopping anyway."""
        claim = self._run.claim
        is_stopping = bool(claim.stop_reason) or step.scope.is_closed
        return claim.spec.is_clean_up or step.outlives_cancel or is_stopping

    async def _wait_for_limits(self, step: StepCall) -> None:
        limits = self._step_limits()
        try:
            has_waited = await limits.acquire(step)
            if has_waited and not step.scope.is_closed:
                # Other steps may have used up the budget meanwhile.
                await self._check_budget(step)
        except Exception as error:
            limits.release(step)
            await step.scope.refuse(step, error)
            raise
        if self._run.hand_over.applies_to(step):
            limits.release(step)
            await self._run.hand_over.end_run_at(step)
        if step.scope.is_closed:
            # The step may have no permit. It leaves the line first, because unwinding waits for all
            # running steps.
            limits.release(step)
            raise await step.scope.unwind()
        if limits.must_stop(step):
            raise asyncio.CancelledError

    def _is_paid(self, step: StepCall) -> bool:
        is_model_call = step.summary is not None and step.summary.kind == "model"
        return is_model_call or bool(step.options.limits) or self._origin_of(step) in _has_spent

    def _origin_of(self, step: StepCall) -> tuple[str, str]:
        function = step.function.func
        return self._run.claim.name, getattr(function, "__qualname__", type(function).__name__)

    async def _check_budget(self, step: StepCall) -> None:
        run = self._run
        spec = run.claim.spec
        # A sender's budget stops only those steps of a durable listener that cost something.
        if spec.delivery and spec.budget is None and not self._is_paid(step):
            return
        try:
            await run.backend.check_budget(run.claim, f"Step {step.key!r}")
        except BudgetExceeded:
            if not step.cleans_up() or not run.clean_up.may_exceed_budget():
                raise
            step.is_over_budget = True

    # -- Running the step's function ---------------------------------------------------------------

    async def _call_shielding_clean_up(self, step: StepCall) -> Any:
        """Calls the step's function, shielding it from task cancellation if `cleanup` is set."""
        if not step.options.cleanup or step.is_after_stop:
            return await self._call_with_timeout(step)
        call = BackgroundTasks.start_awaited(self._call_with_timeout(step))
        try:
            await asyncio.wait([call])
        except asyncio.CancelledError:
            if not self._run.cancellation.holds_back_cancel(step):
                await cancel_and_wait(call)
                raise
        return await call

    async def _call_with_timeout(self, step: StepCall) -> Any:
        timeout_s = step.options.timeout_s
        if timeout_s is None:
            return await self._call(step, on_start=lambda: None)
        loop = self._loop_of_timeouts = asyncio.get_running_loop()
        # Start without a deadline. It is set when the step's function starts, so that waiting for a
        # free thread does not count towards the timeout.
        timeout = asyncio.timeout(None)

        def start_timeout() -> None:
            with suppress(KeyError, RuntimeError):  # the step has ended meanwhile
                self.timeouts[step].reschedule(loop.time() + timeout_s)

        try:
            async with timeout:
                self.timeouts[step] = timeout
                return await self._call(step, partial(loop.call_soon_threadsafe, start_timeout))
        except TimeoutError as error:
            if timeout.expired():
                error.args = (f"Step {step.key!r} ran longer than its timeout of {timeout_s:g} s.",)
            raise
        finally:
            del self.timeouts[step]
            # Break the reference cycle: timeout -> asyncio task -> exception -> this frame.
            del timeout

    async def _call(self, step: StepCall, on_start: Callable[[], object]) -> Any:
        """Calls the step's function.

        If the step times out or the run is stopped, the subprocesses that it started are
        terminated.
        """
        subprocesses = SubprocessOwner.inside_current()
        try:
            with set_temporarily(current_owner, subprocesses):
                return await self._call_function(step, on_start)
        except (asyncio.CancelledError, Exception) as error:
            has_timed_out = step in self.timeouts and self.timeouts[step].expired()
            is_stopped = self._run.is_stopped and self._run.ended_by is None
            step.is_abandoned |= has_timed_out  # Its model calls end, or the step would await them.
            if has_timed_out or is_stopped or is_own_timeout(error):
                subprocesses.is_abandoned = True
                await subprocesses.end()
            raise

    async def _call_function(self, step: StepCall, on_start: Callable[[], object]) -> Any:
        if inspect.iscoroutinefunction(step.function):
            on_start()
            return await step.function()
        value = await self._run.backend.run_in_thread(self._call_in_thread, step, on_start)
        return await value if inspect.isawaitable(value) else value

    def _call_in_thread(self, step: StepCall, on_start: Callable[[], object]) -> Any:
        if subprocesses := owner_of_caller():
            subprocesses.thread = threading.current_thread()
        on_start()
        self.in_threads.add(step)
        try:
            return step.function()
        finally:
            self.in_threads.discard(step)

    # -- Handling the step's result or error -------------------------------------------------------

    async def _end(self, step: StepCall, result: bytes | BaseException) -> Ending | None:
        """Ends an attempt. Returns None if the step is to be retried now, without a replay."""
        if isinstance(result, BaseException):
            step.error = result
        self._run.hand_over.note_end(step)
        if step.limited is not None:
            request = None if isinstance(result, bytes) else _control_exception_in(result)
            self._step_limits().release(step, request)
        if step.is_over_budget and step.cost:
            self._run.clean_up.has_overspent = True
        try:
            outcome = await self._decide(step, result)
            if isinstance(outcome, StepRetry | JournalMismatch):
                step.is_abandoned = True
                step.scope.stop_running(step)
                if isinstance(outcome, StepRetry) and await self._wait_for_retry(step, outcome):
                    step.scope.close(step)
                    return None
                outcome = await step.scope.end_with(outcome)
        except BaseException as error:
            self._close(step, error)
            raise
        self._close(step, outcome)
        return outcome

    async def _wait_for_retry(self, step: StepCall, retry: StepRetry) -> bool:
        """Waits in memory for a step's next attempt. Returns False if the run has to end."""
        is_simple = not step.has_inner_calls and not step.cleans_up()
        # Only a replay undoes what the failed attempt has written into a workspace.
        if is_simple and step.workspace is not None:
            is_simple = not await step.workspace.changes.has_changes(step)
        is_repeatable = step.framework is not None and step.framework.can_be_repeated
        if is_simple and is_repeatable and step.waits_in_worker(retry.delay_s):
            await self._wait_in_worker(step, retry)
            return True
        # The next run retries all failed steps at once, so it must wait for the longest delay.
        if self.latest_retry is None or retry.delay_s > self.latest_retry.delay_s:
            self.latest_retry = retry
        if is_simple and await self._wait_in_cache(step, retry):
            self.latest_retry = None
            return True
        return False

    async def _wait_in_worker(self, step: StepCall, retry: StepRetry) -> None:
        """Waits for a step's next attempt, while the run keeps its claim."""
        cause = printable(stored_message(f"{type(retry.error).__name__}: {retry.error}")[:300])
        message = "task %s: step %r is tried again in %.3g s, after %s"
        _log.warning(message, self._run.claim.id, step.key, retry.delay_s, cause)
        if self._run.backend.permits is not None:
            await self._step_limits().wait_for_retry(step, retry.delay_s)
        elif isinstance(retry.error, RateLimited):
            await asyncio.sleep(retry.delay_s)  # A FakeContext skips all other delays.

    async def _wait_in_cache(self, step: StepCall, retry: StepRetry) -> bool:
        """Suspends the task until a step's next attempt. Returns whether the run has resumed."""
        run = self._run
        if step.parent is not None or not step.scope.is_alone(step):
            return False
        if not can_be_repeated(step.function, run.context_type):
            return False
        if not run.in_memory.may_wait(retry.delay_s):
            return False
        handler = await activity.of_handler({step.task})
        if handler is None or handler.has_timeout or handler.holds_resource:
            return False
        # Check again, since parallel code may have called `ctx` during the await.
        if not step.scope.is_alone(step):
            return False
        return await run.in_memory.wait(retry, lambda entry: entry is None)

    async def _decide(self, step: StepCall, result: bytes | BaseException) -> Entry | BaseException:
        if step.has_inner_calls:
            inner = step.inner_scope
            if isinstance(result, Exception):
                await inner.finish()
            is_cancelled = isinstance(result, asyncio.CancelledError)
            if inner.ended_by is not None and not is_cancelled:
                await inner.finish()
                # A nested call has ended the run, for example to wait for a retry. End this step
                # too, even if its function caught or wrapped the exception that ends the run.
                return inner.ended_by
        if step.mistake is not None and isinstance(result, bytes | Exception):
            return step.mistake
        run = self._run
        if isinstance(result, bytes):
            if run.is_stopped and not step.is_after_stop and _has_lost_subprocesses():
                # Discard the result, which may be incomplete because the step's subprocesses were
                # killed.
                return asyncio.CancelledError()
            return await self._succeed(step, result)
        may_continue = run.cancellation.is_open if step.is_after_stop else not run.is_stopped
        if isinstance(result, Exception) and may_continue:
            return await self._fail(step, result)
        return result

    async def _succeed(self, step: StepCall, result: bytes) -> Entry | StepRetry:
        run = self._run
        missed_error = run.inner_clean_ups.missed_error(step.id)
        if missed_error is not None:
            return await self._fail(step, missed_error)
        if step.has_inner_calls:
            run.inner_clean_ups.end_all(step.inner_scope)
        try:
            await run.spawns.replace_lost_children(inside=step)
            what = f"The result of step {step.key!r}"
            body = await run.backend.store_blob(run.claim, result, what)
        except CoordqError as error:
            return await self._fail(step, error)
        entry = step.entry(SUCCEEDED, body)
        entry.untyped = is_untyped(step, result)
        entry.details = step.result_details
        await self._store(step, entry)
        return entry

    async def _fail(self, step: StepCall, error: Exception) -> Entry | StepRetry:
        """Stores a failed attempt.

        Returns a `StepRetry` if the step will be retried, and otherwise its final journal entry.
        """
        run = self._run
        step.is_abandoned = True
        if isinstance(error, TypeError):
            _note_wrong_arguments(step, error)
        if run.cancellation.may_retry and not is_final(error, ignoring=step.handling):
            if step.has_inner_calls:
                run.inner_clean_ups.end_all(step.inner_scope)
            request = _control_exception_in(error)
            if isinstance(request, RateLimited | Snooze):
                if step.waits_for_provider or (step.summary and step.summary.kind == "model"):
                    await self._store_provider_wait(step, request.seconds)
                return self._retry(step, request, request.seconds)
            delay_s = step.options.retry_delay(step.attempt, request or error)
            if delay_s is not None:
                stored_error = short_error(error_body(error, "exception"))
                run.writer.add(step.entry(RETRYING, stored_error))
                step.last_failed_attempt = step.attempt
                await run.writer.flush()
                return self._retry(step, error, delay_s)
        with suppress(CoordqError):  # A failure here must not hide the step's own error.
            await run.spawns.replace_lost_children(inside=step)
        await run.output.withdraw(step.id)
        body = dump_exception(error, **step.error_facts())
        entry = step.entry(FAILED, body)
        await self._store(step, entry)
        return entry

    async def _store_provider_wait(self, step: StepCall, seconds: float) -> None:
        """Records a wait that uses no attempt, since a model call gets only a few in all runs."""
        run = self._run
        run.journal.provider_waits.setdefault(step.id, []).append(seconds)
        run.writer.add(Entry(HANDLED, step.id, provider_wait_s=[seconds], body=b"{}"))
        await run.writer.flush()

    async def _store(self, step: StepCall, outcome: Entry) -> None:
        async with step.workspace.storing(step, outcome) if step.workspace else nullcontext():
            await self._run.written_files.add_to(outcome)
            for observer in observers:
                observer.on_step_stored(step)
            await step.scope.store(step, outcome)
        # Leave the block first: if the run has ended, this waits for steps that need the workspace.
        await step.scope.receive(step, outcome)

    def _retry(self, step: StepCall, error: Exception, delay_s: float) -> StepRetry:
        max_attempts = step.options.max_attempts
        retry = StepRetry(step.id, error, delay_s, attempt=step.attempt, max_attempts=max_attempts)
        retry.facts = step.error_facts()
        retry.has_paused_limit = bool(step.options.limits) and isinstance(error, RateLimited)
        return retry

    def _close(self, step: StepCall, outcome: Entry | BaseException) -> None:
        self._run.cancellation.note_end(step, outcome)
        if isinstance(outcome, Entry):
            step.scope.close(step)
            # Remove the ended step to keep `earlier_emitters` small. Every new step scans that set.
            self._run.output.earlier_emitters.discard(step.id)
        else:
            step.scope.close(step, outcome)
            self.has_cancelled_step |= isinstance(outcome, asyncio.CancelledError)
        if step.parent is None and not step.section_id:
            self._run.checkpoints.completed(f"step {step.key}")
        if not isinstance(outcome, Entry) or outcome.status != SUCCEEDED:
            step.is_abandoned = True
            self._last_failed[step.scope, step.key] = step, _arguments_digest(step)


def _has_ended() -> None:
    raise asyncio.CancelledError


def _has_lost_subprocesses() -> bool:
    owner = owner_of_caller()
    return owner is not None and owner.has_ended_any


def _replay(step: StepCall, outcome: Entry) -> Any:
    """Returns a step's stored result, or raises its stored error.

    Raises ResultMismatch if the result does not match the step's current return type.
    """
    if outcome.status == FAILED:
        raise load_exception(outcome.body)
    return load_result(step, outcome.body, outcome.details, check=not outcome.untyped)


def _unwrap(step: StepCall, outcome: Entry | BaseException, result: bytes | BaseException) -> Any:
    """Returns the step's result or raises its error, after rebuilding either from JSON.

    The handler thus sees the same value in this run as in a later replay.
    """
    if isinstance(outcome, BaseException):
        raise outcome
    if outcome.status == SUCCEEDED and isinstance(result, bytes):
        return load_result(step, result, outcome.details)
    frames = getattr(result, "__traceback__", None)
    raise load_exception(outcome.body).with_traceback(frames and own_frames(frames))


def _note_wrong_arguments(step: StepCall, error: TypeError) -> None:
    """Marks the error as non-retryable if the step's arguments do not match its function."""
    call = step.function
    try:
        # For a decorated function, check the wrapper's signature. The wrapped function may have
        # further parameters that the decorator supplies.
        signature = read_signature(call.func, follow_wrapped=False)
    except TypeError, ValueError:
        return
    try:
        signature.bind(*call.args, **call.keywords)
    except TypeError:
        mark_final(error)
        unknown = call.keywords.keys() - signature.parameters.keys()
        if options := unknown & {"timeout", *step.options._fields}:
            advice = f"ctx.step.options({min(options)}=...)({step.key!r}, ...)"
            error.args = (f"{error}. For the step's own option, write {advice}.",)


def _control_exception_in(error: BaseException) -> ControlException | None:
    """Finds a control exception, such as `Retry` or `Snooze`, in an error or exception group."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(_control_exception_in, error.exceptions)), None)
    return error if isinstance(error, ControlException) else None


def _arguments_digest(step: StepCall) -> str:
    return value_digest([step.function.args, step.function.keywords])


def _is_same_call(first: StepCall, second: StepCall) -> bool:
    """Returns whether two steps have the same function and equal arguments."""
    calls = [(s.function.func, s.function.args, s.function.keywords) for s in (first, second)]
    try:
        return calls[0] == calls[1]
    except Exception:  # noqa: BLE001 - arrays, for example, have no plain equality
        return False


@contextmanager
def set_temporarily(variable: ContextVar[Any], value: object) -> Iterator[None]:
    """Sets a context variable until the end of the block."""
    token = variable.set(value)
    try:
        yield
    finally:
        # Ignore a failed reset. The garbage collector may close an abandoned coroutine in a
        # different `contextvars` context, where the token is not valid.
        with suppress(ValueError):
            variable.reset(token)
