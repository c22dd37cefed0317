"""Runs one claimed task, from its arguments to its outcome.

Everything in between is decided here: arguments, dependencies, middleware, where the handler runs,
its timeout, cancellation from outside, and what its end means (`outcomes.py`).

A handler cannot turn a stop into a success. Once a run was told to stop, the reason decides, even
if an async handler swallows the CancelledError and returns: its work may be half done, and others
may already rely on the stop. A sync handler cannot be interrupted: `ctx.cancelled` becomes true,
and the outcome is reported when its thread has returned (`run_threads.py`).
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import random
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import CodeType
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from coordq.base import features, tracing
from coordq.base.blocking_waits import current_claims
from coordq.base.durations import format_duration
from coordq.base.terminal import printable
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError, InvalidArguments, Refused
from coordq.work.handlers import run_control
from coordq.work.handlers.batch import SIZE_MAX
from coordq.work.handlers.context import (
    ClientProvider,
    Context,
    NullReporter,
    ReporterProtocol,
    no_client,
)
from coordq.work.process import logs
from coordq.work.process.logs import FAILURE_LOGGER, claim_fields
from coordq.work.tasks import ambiguous_values
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.control_exceptions import Retry
from coordq.work.tasks.payload import PAYLOAD_MAX
from coordq.work.tasks.stored_error import TimedOut, TotalTimeoutExceeded
from coordq.work.worker.executor import outcomes, result_validation
from coordq.work.worker.executor.batcher import TaskBatcher
from coordq.work.worker.executor.containment.working_directory import working_directory
from coordq.work.worker.executor.context_backend import ContextBackend
from coordq.work.worker.executor.execution import Execution
from coordq.work.worker.executor.isolated_process import Isolation, run_isolated
from coordq.work.worker.executor.middleware_chain import MiddlewareChain
from coordq.work.worker.executor.outcomes import Chance
from coordq.work.worker.executor.run_threads import RunThreads
from coordq.work.worker.executor.thread_pool import ThreadPool

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.handler import Handler
    from coordq.work.handlers.middleware import AttemptError, Hooks
    from coordq.work.tasks.calls.claim import Claim
    from coordq.work.worker.executor.rerouter import Rerouter

UNKNOWN_SNOOZE_S: Final = 5.0
"""For how long a task whose name is unknown here is left to other workers."""

_LISTENER: Final = "a listener is not durable; enqueue a task for this work with ctx.client"
_BATCHED: Final = "a batch is one run for many tasks; make it a task without batch="

_NO_REPORTER: Final = NullReporter()
"""For messages, whose progress nobody reads."""

_log: Final = logging.getLogger("coordq.worker")
_executors: Final[WeakSet[Executor]] = WeakSet()


def current_context() -> Context | None:
    """The context of the task that is calling, for integrations; None outside tasks.

    It is looked up when it is needed, so that other tasks pay nothing for it. Raises Refused
    (no-durable-context) in a thread, where the methods of the context cannot be awaited.
    """
    for claim in current_claims.get():
        for executor in tuple(_executors):
            if ctx := executor.context_of(claim):
                return ctx
    return None


class _ExecutionMode:
    """How a handler is run, determined once."""

    __slots__ = ("caps", "handler", "simple", "wants_context")

    def __init__(self, handler: Handler) -> None:
        handler.prepare()
        self.handler = handler
        self.wants_context = handler.signature.shape.wants_context
        plain = handler.isolation == "none" and not handler.signature.dependency_graph.calls
        self.simple = plain and handler.is_async and not handler.hooks.has_run_hooks
        self.simple = self.simple and not handler.validate_by
        self.caps = [one for one in ("budget", "limits") if getattr(handler.options, one, None)]
        """The options of the decorator that protect from costs, and that only producers apply."""

    def warn_of_missing_caps(self, claim: Claim) -> None:
        """Warns once if a task lacks one of `caps`."""
        if not self.caps:
            return
        if missing := [one for one in self.caps if getattr(claim.spec, one) in (None, ())]:
            self.caps = []
            _log.warning(
                "task %s (%s) runs without the %s of its decorator. If it was enqueued, spawned or "
                "scheduled by name, pass these options there as well",
                *(claim.id, claim.name, " and ".join(missing)),
            )


class Executor:
    """Runs claims of the given agents' tasks, on one event loop.

    agents: the agents, or their handlers by task name.
    reporter: takes progress and log lines.
    provider: called for `ctx.client`, with True for an async client, False for a sync one.
    threads: how many sync handlers and dependency providers may run at a time, or their pool.
    result_max: the largest result, in bytes of JSON.
    isolation: what the process of an isolated handler must know.
    engine: called for the engine that carries checkpoints, waits and new tasks, when it is needed.
    slots: how many claims run at a time: no batch waits for more.
    grace_s: after so long a handler that was told to stop is interrupted again; also how long hooks
        and the closing of dependencies may take.
    chance: gives random numbers from 0 to 1 for jitter.
    """

    def __init__(
        self,
        agents: Iterable[Agent] | Mapping[str, Handler],
        *,
        reporter: ReporterProtocol | None = None,
        provider: ClientProvider = no_client,
        threads: int | ThreadPool = 16,
        result_max: int = PAYLOAD_MAX,
        isolation: Isolation | None = None,
        engine: Callable[[], AsyncEngine] | None = None,
        slots: int = SIZE_MAX,
        grace_s: float = 10.0,
        chance: Chance = random.random,
    ) -> None:
        self.handlers = _handlers_of(agents)
        self.reporter: ReporterProtocol = reporter or NullReporter()
        self.grace_s = grace_s
        self.rerouter: Rerouter | None = None
        """Decides about tasks whose arguments do not fit; None: they are dead letters."""
        self.reroute_message: Callable[[Any], Awaitable[TaskOutcome | None]] | None = None
        """The same for messages; it returns None if no other version may read one."""
        self._provider = provider
        self._isolation = isolation or Isolation()
        self._result_max = result_max
        self._chance = chance
        self._running: dict[str, Execution] = {}
        self._pool = ThreadPool(threads) if isinstance(threads, int) else threads
        self.threads = RunThreads(self._pool, self._running)
        self._middleware = MiddlewareChain(self.threads, grace_s=grace_s)
        self._context_backend = engine and ContextBackend(engine, self.threads, stop=self.cancel)
        self._batcher = TaskBatcher(
            self._middleware,
            self._context,
            reporter=self.reporter,
            threads=self.threads,
            concurrency=slots,
            grace_s=grace_s,
        )
        self._modes: dict[str, _ExecutionMode] = {}
        _executors.add(self)

    def context_of(self, claim: Claim) -> Context | None:
        """See `current_context`. It makes one for a handler that has no parameter `ctx`."""
        run = self._running.get(claim.key)
        if run is None or run.claim is not claim or run.handler.handles_messages:
            return None
        if not run.handler.is_async or run.task.get_loop() is not asyncio.get_running_loop():
            raise Refused(
                f"Task {claim.name!r} runs an agent in a thread, where its steps cannot be stored. "
                "Make the handler or the tool async, and await the run of the agent.",
                code="no-durable-context",
            )
        return run.ctx or self._context(run)

    def log_stacks(self) -> None:
        """Log where each async handler waits."""
        for run in self._running.values():
            run.log_stack()

    def is_running(self, member: str) -> bool:
        """Whether the claim with this key runs here."""
        return member in self._running

    # Start and end of the worker

    async def boot(self) -> None:
        """Compile every handler and call the boot hooks, before the first claim.

        Raises InvalidInput (invalid-agent) for type hints that cannot be used, and what a
        `before_worker_boot` raises.
        """
        for handler in self.handlers.values():
            handler.prepare()
        for hooks in self._all_hooks():
            await hooks.call("before_worker_boot")
        tracing.start_from_environment(own_process=bool(logs.configured))

    async def close(self) -> None:
        """Call the shutdown hooks, then close what lives as long as the worker. After all runs."""
        for hooks in self._all_hooks():
            await self._middleware.notify(hooks, "before_worker_shutdown")
        await self._batcher.close()
        await self._middleware.close()
        if self._context_backend:
            await self._context_backend.spending.close(self.grace_s)
        self._pool.close()

    def _all_hooks(self) -> list[Hooks]:
        return list({id(one.hooks): one.hooks for one in self.handlers.values()}.values())

    # Cancelling

    def cancel(self, member: str, reason: str = "cancelled") -> bool:
        """Tell a running task to stop. False if it does not run here, or has just ended.

        reason: "cancelled" ends the task; "shutdown" gives it back and refunds its attempt; "lost"
            reports nothing, because another worker has the claim; "deadline" makes it a dead
            letter; any other text cancels for that reason. The first reason counts, except that
            "lost" overrides.
        """
        run = self._running.get(member)
        return run is not None and run.stop(reason)

    async def give_up(self, member: str) -> TaskOutcome | None:
        """The outcome of a run that ignores its cancellation and ends with the process, or None."""
        run = self._running.get(member)
        if run is None or not run.ignores_cancellation:
            return None
        return await self._stopped(run)

    # Running

    def run(self, claim: Claim) -> Coroutine[Any, Any, TaskOutcome | None]:
        """Run a claim's task and return its outcome; None if the claim was lost.

        Raises nothing of the handler's. A cancellation that did not come through `cancel` is
        raised as CancelledError once the handler has ended.
        """
        run = self._run
        if "django.db" in sys.modules:
            with features.loading:
                from coordq.integrations.django.database import with_own_thread
            run = partial(with_own_thread, run)
        if tracing.tracer is None or claim.name not in self.handlers:
            return run(claim)
        return tracing.tracer.process(claim, self.handlers[claim.name].agent.name, run)

    async def _run(self, claim: Claim) -> TaskOutcome | None:
        mode = self._modes.get(claim.name) or self._mode_of(claim.name)
        if mode is None:
            return self._unknown(claim)
        run = self._running[claim.key] = Execution(claim, mode.handler, grace_s=self.grace_s)
        token = current_claims.set((claim,))
        try:
            try:
                outcome = await self._outcome(run, mode)
            except BaseException as error:  # SystemExit and the like end the task, not the worker
                if isinstance(error, GeneratorExit) and not run.is_current:
                    raise  # nobody awaits this run any more
                outcome = await self._raised_or_cancelled(run, error)
            if self.threads.calls.get(claim.key):
                run.stop_remaining_threads()
                await self.threads.wait(run)
        finally:
            del self._running[claim.key]
            self.threads.calls.pop(claim.key, None)
            run.close()
            if working_directory.changed_by:
                working_directory.release(claim.key)
            try:  # noqa: SIM105 - suppress() would cost time in every run
                current_claims.reset(token)
            except ValueError:  # the garbage collector closes an abandoned run in another context
                pass
        if run.ctx is None or run.ctx.spent is None or outcome is None:
            return outcome
        await self._book_budgets(claim)
        return replace(outcome, units=run.ctx.spent)

    async def _book_budgets(self, claim: Claim) -> None:
        """Book a run's spending before those who wait for it go on. Limits get the outcome."""
        if self._context_backend and claim.spec.budget_owners(claim.id):
            await self._context_backend.book_spending(claim)

    async def refuse(self, claim: Claim, error: CoordqError) -> TaskOutcome:
        """The outcome of a claim whose arguments cannot be loaded, or result cannot be stored."""
        mode = self._modes.get(claim.name) or self._mode_of(claim.name)
        if mode is None:
            return self._unknown(claim)
        run = Execution(claim, mode.handler, grace_s=self.grace_s)
        return await self._call_end_hooks(run, outcomes.failed(claim, error, error.code), error)

    def _mode_of(self, name: str) -> _ExecutionMode | None:
        handler = self.handlers.get(name)
        if handler is None:
            return None
        mode = self._modes[name] = _ExecutionMode(handler)
        return mode

    @staticmethod
    def _unknown(claim: Claim) -> TaskOutcome:
        _log.warning("task %s: no handler here for %r, left to other workers", claim.id, claim.name)
        return outcomes.snoozed(claim, UNKNOWN_SNOOZE_S, because="its worker has no handler for it")

    async def _outcome(self, run: Execution, mode: _ExecutionMode) -> TaskOutcome | None:
        """Run the handler. The path of a simple handler does nothing that it does not need."""
        handler = mode.handler
        mode.warn_of_missing_caps(run.claim)
        try:
            arguments = _bind(handler, run.claim)
        except InvalidArguments as error:
            refused = await self._unreadable(run, error)
            return await self._call_end_hooks(run, refused, error)
        if handler.batch is not None:
            return await self._run_batched(run, arguments)
        timeout_ms = run.timeout_ms
        if timeout_ms:
            run.set_timeout(timeout_ms)
        if not mode.simple:
            run_it = self._run_validated if handler.validate_by else self._run_with_middleware
            return await run_it(run, arguments)
        try:
            if mode.wants_context:
                ctx = self._context(run)
                value = await handler.fn(ctx, **arguments)
                await run_control.check_all_awaited(ctx)
            else:
                value = await handler.fn(**arguments)
        except Exception:
            if run.ctx is not None:
                await run_control.finish_steps(run.ctx)
            raise
        is_plain = run.reason is None and run.ctx is None
        return self._succeeded(run, value) if is_plain else await self._returned(run, value)

    async def _unreadable(self, run: Execution, error: InvalidArguments) -> TaskOutcome:
        """The outcome of a run whose arguments do not fit its handler."""
        if run.handler.handles_messages and self.reroute_message is not None:
            rerouted = await self.reroute_message(run.claim)
            if rerouted is not None:
                return rerouted
        if self.rerouter is None or run.handler.handles_messages:
            return outcomes.invalid_arguments(run.claim, error)
        return await self.rerouter.outcome(run.claim, error)

    async def _run_with_middleware(
        self, run: Execution, arguments: dict[str, Any]
    ) -> TaskOutcome | None:
        """Run a handler that is more than a plain coroutine function."""
        ctx = self._context(run)
        if run.handler.isolation == "process":
            return await self._run_isolated(run, ctx)
        return await self._returned(run, await self._middleware.call(run, ctx, arguments))

    async def _run_validated(self, run: Execution, arguments: dict[str, Any]) -> TaskOutcome | None:
        """Run a handler whose result counts only when a second agent agrees."""
        body = saved = result_validation.saved_result(run.claim)
        if body is None:
            outcome = await self._run_with_middleware(run, arguments)
            if outcome is None or outcome.kind != "succeeded":
                return outcome
            body = outcome.body
        run.ended = False  # the validation may take long, and can be cancelled
        run.phase = "rejected"
        spent = None if run.ctx is None else run.ctx.spent
        ctx = self._context(run, awaited=True)
        ctx.spent = spent
        backend = self._context_backend
        if backend and saved is None:
            await backend.save_pending_result(run.claim, body)
        elif backend:
            body = await backend.load_blob(body)
        await result_validation.validate(ctx, run.claim, body, role=run.handler.validate_by)
        return TaskOutcome("succeeded", run.claim.id, run.claim.fence, body)

    async def _run_batched(self, run: Execution, arguments: dict[str, Any]) -> TaskOutcome | None:
        """Run a task whose handler is called for many tasks at once."""
        result = await self._batcher.join(run, arguments)
        run.phase = result.phase
        if result.error is not None:
            return await self._raised(run, result.error)
        return await self._returned(run, result.value)

    async def _returned(self, run: Execution, value: Any) -> TaskOutcome | None:
        """The outcome of a handler that has returned."""
        if run.reason is not None:
            return await self._stopped(run)
        if run.suspension is not None:
            return await self._suspended(run, None)
        if run.ctx is not None:
            await run_control.finish_output(run.ctx)
        return self._succeeded(run, value)

    def _succeeded(self, run: Execution, value: Any) -> TaskOutcome:
        body = run.handler.dump_result(value)
        most = PAYLOAD_MAX if run.handler.handles_messages else self._result_max
        if len(body) > most:
            raise outcomes.result_too_large(run.handler, len(body), most)
        return TaskOutcome("succeeded", run.claim.id, run.claim.fence, body)

    def _context(
        self, run: Execution, *, reporter: ReporterProtocol | None = None, awaited: bool = False
    ) -> Context:
        claim = run.claim
        handler = run.handler
        backend = None if handler.handles_messages else self._context_backend
        reason = _LISTENER if handler.handles_messages else ""
        ctx = run.ctx = Context(
            claim,
            agent=handler.agent.name,
            persona=handler.agent.metadata.persona,
            reporter=reporter or (_NO_REPORTER if handler.handles_messages else self.reporter),
            client_provider=self._provider,
            deadline=run.deadline(),
            backend=None if handler.batch else backend,
            on_spend=backend.spending.report if backend else None,
            unavailable_reason=_BATCHED if handler.batch else reason,
            asynchronous=handler.is_async or awaited,
            main_task=run.task,
            max_attempts=outcomes.attempts_of(claim, handler),
        )
        return ctx

    async def _run_isolated(self, run: Execution, ctx: Context) -> TaskOutcome | None:
        """Run the handler in a process of its own, which applies dependencies and middleware."""
        if "django.db" in sys.modules:
            with features.loading:
                from coordq.integrations.django.database import refuse_isolation_in_tests
            refuse_isolation_in_tests(run.handler.name)
        source = run.handler.source
        targets = [source] if source else self._isolation.targets or [_file_of(run.handler)]
        outcome = await run_isolated(
            run.claim,
            replace(self._isolation, targets=targets),
            reporter=self.reporter,
            remaining_s=ctx.remaining(),
            result_max=self._result_max,
            on_outcome=run.mark_ended,
        )
        if outcome is not None and outcome.units is not None:
            ctx.spend(outcome.units)  # in case the process could not reach Redis
        return outcome

    # Outcomes

    async def _raised_or_cancelled(
        self, run: Execution, error: BaseException
    ) -> TaskOutcome | None:
        if isinstance(error, asyncio.CancelledError):
            return await self._stopped(run, error)
        return await self._raised(run, error)

    async def _raised(self, run: Execution, error: BaseException) -> TaskOutcome | None:
        if run.reason is not None:
            return await self._stopped(run)
        if run.suspension is not None:
            return await self._suspended(run, error)
        run.mark_ended()
        reason = error.reason if isinstance(error, outcomes.Crashed) else run.phase
        return await self._call_end_hooks(run, self._judge(run, error, reason), error)

    async def _stopped(
        self, run: Execution, error: asyncio.CancelledError | None = None
    ) -> TaskOutcome | None:
        """The outcome of a run that was told to stop, whatever the handler did about it."""
        run.undo_cancellation(error)
        cause: Exception | None = None
        match run.reason:
            case "lost":
                return None
            case "shutdown":
                return outcomes.released(run.claim)
            case None | "suspended" if run.suspension is not None:
                return await self._suspended(run, error or run.suspension)
            case None:
                cause = RuntimeError("it raised CancelledError, but nobody had cancelled it")
                outcome = self._judge(run, cause, "exception")
            case "timeout":
                had = format_duration(run.timeout_ms)
                cause = TimedOut(f"it ran longer than its timeout of {had}")
                outcome = self._judge(run, cause, "timeout")
            case "deadline":
                cause = TotalTimeoutExceeded("its total timeout passed while it ran")
                outcome = outcomes.failed(run.claim, cause, "deadline")
            case reason:
                why = "cancelled while it ran" if reason == "cancelled" else reason
                outcome = outcomes.cancelled(run.claim, why)
        return await self._call_end_hooks(run, outcome, cause)

    async def _suspended(self, run: Execution, error: BaseException | None) -> TaskOutcome:
        """The outcome of a run that has to wait, whatever the handler did about it.

        error: what the handler raised; None if it returned.
        """
        wait = run.suspension
        assert wait is not None
        run.mark_ended()
        if error is None or isinstance(error, Exception) or error.__cause__ is not None:
            _log.warning(
                "%s: it caught the exception that suspends it, so its result is ignored", run
            )
        if run.handler.hooks.has_run_hooks and run.ctx is not None:
            await self._middleware.notify(run.handler.hooks, "on_suspend", run.ctx, wait=wait)
        return outcomes.suspended(run.claim, wait)

    def _judge(self, run: Execution, error: BaseException, reason: str) -> TaskOutcome:
        return outcomes.of_error(run.claim, run.handler, error, reason=reason, chance=self._chance)

    async def _call_end_hooks(
        self, run: Execution, outcome: TaskOutcome, cause: BaseException | None
    ) -> TaskOutcome:
        """Log a failure, and call the hooks for an outcome that is about to be reported."""
        error = None
        if cause is not None and outcome.kind in ("retry", "failed"):
            error = outcomes.attempt_error(outcome, cause)
            _log_failure(run, outcome, error)
        hooks = run.handler.hooks
        if not hooks.has_run_hooks or outcome.kind not in ("cancelled", "retry", "failed"):
            return outcome
        run.ended = True
        ctx = run.ctx or self._context(run)
        if outcome.kind == "cancelled":
            await self._middleware.notify(hooks, "on_cancel", ctx)
            return outcome
        if outcome.kind == "retry":
            delay = outcome.delay_ms / 1000
            await self._middleware.notify(hooks, "on_retry", ctx, error=error, delay=delay)
        else:
            await self._middleware.notify(hooks, "on_dead_letter", ctx, error=error)
        return outcome


def _log_failure(run: Execution, outcome: TaskOutcome, error: AttemptError) -> None:
    """Log a failed attempt: as an error if it was the last one, else as a warning."""
    claim, (_, cause, frames) = run.claim, error.exc_info
    level = logging.ERROR
    then = "no retry"
    if outcome.kind == "retry":
        level = logging.INFO if isinstance(cause, Retry) else logging.WARNING
        then = f"retry in {format_duration(outcome.delay_ms)}"
    # Not made at import: an application's dictConfig disables the loggers that exist by then.
    logger = logging.getLogger(FAILURE_LOGGER)
    logger.addFilter(logs.add_trace_fields)
    logger.log(
        level,
        "%s %s (%s) failed on attempt %d of %d, %s: %s",
        "message" if run.handler.handles_messages else "task",
        printable(str(claim.id)),
        claim.name,
        claim.attempt,
        outcomes.attempts_of(claim, run.handler),
        then,
        printable(f"{error['type']}: {error['message']}"),
        exc_info=error.exc_info if frames and level > logging.INFO else None,
        extra={**claim_fields(claim), "queue": claim.queue, "reason": error["reason"]},
    )


def _handlers_of(agents: Iterable[Agent] | Mapping[str, Handler]) -> dict[str, Handler]:
    if isinstance(agents, Mapping):
        return dict(agents)
    return {handler.name: handler for agent in agents for handler in agent.handlers_and_listeners}


def _file_of(handler: Handler) -> str:
    code: CodeType = inspect.unwrap(handler.fn).__code__
    return code.co_filename


def _bind(handler: Handler, claim: Claim) -> dict[str, Any]:
    """The arguments of a claim, as its handler takes them. Raises InvalidArguments."""
    try:
        return handler.bind_json(claim.args)
    except InvalidArguments:
        header = claim.spec.headers.get(ambiguous_values.HEADER)
        if header is None:
            raise
    args = claim.args
    with suppress(Exception):  # of a validator, or a damaged header: the arguments stay refused
        args = ambiguous_values.with_other_readings(args, header, handler.errors_in(args))
    return handler.bind_json(args)
