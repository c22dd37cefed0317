"""Runs one claimed task, from its arguments to its outcome.

The executor validates the arguments, applies dependencies and middleware, and calls the handler on
the event loop, in a thread or in an isolated process. `execution.py` holds a run's state and
implements timeouts and cancellation. `endings.py` decides the outcome of a run that has ended.
"""

from __future__ import annotations

import asyncio
import logging
import random
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from coordq.base import features, subprocesses, tracing
from coordq.base.handler_state import (
    current_claims,
    current_owner,
    has_served_tenant,
    memory_wait_observer,
    note_tenant,
)
from coordq.base.tracebacks import drop_tracebacks
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import CRASHES
from coordq.errors import CoordqError, InvalidArguments, InvalidInput, Refused, UnrecognizedData
from coordq.work.handlers import run_control
from coordq.work.handlers.agent import handlers_and_listeners
from coordq.work.handlers.batch import SIZE_MAX
from coordq.work.handlers.catalog_entry import module_of
from coordq.work.handlers.context import Context
from coordq.work.handlers.drain import Drain
from coordq.work.handlers.handler import HandlerTable
from coordq.work.process import logs, trace_export
from coordq.work.replay import current
from coordq.work.replay.context_protocols import (
    ClientProvider,
    NullReporter,
    ReporterProtocol,
    no_client,
)
from coordq.work.replay.errors.clean_up import CLEAN_UP_S
from coordq.work.replay.inspection.loop_watch import LoopWatch
from coordq.work.tasks.calls.claim import Claim, ClaimLike, MessageClaimLike
from coordq.work.tasks.calls.finish import TaskOutcome, with_filled_limits
from coordq.work.tasks.control_exceptions import ContinuedAsNew, StepRetry
from coordq.work.values.headers import DETAILS_HEADER
from coordq.work.values.payload import PAYLOAD_MAX
from coordq.work.worker.child.backend.context_backend import ContextBackend
from coordq.work.worker.child.backend.spawn_hooks import SpawnHooks
from coordq.work.worker.child.containment import forks
from coordq.work.worker.child.containment.isolated_process import IsolatedRun, Isolation
from coordq.work.worker.child.containment.process_exit import exit_fork
from coordq.work.worker.child.containment.run_threads import RunThreads
from coordq.work.worker.child.containment.thread_pool import ThreadPool
from coordq.work.worker.child.containment.working_directory import working_directory
from coordq.work.worker.child.running import outcomes, result_validation, stop_reasons
from coordq.work.worker.child.running.batcher import TaskBatcher
from coordq.work.worker.child.running.endings import RunEndings
from coordq.work.worker.child.running.execution import Execution
from coordq.work.worker.child.running.middleware_chain import MiddlewareChain
from coordq.work.worker.child.running.outcomes import Chance
from coordq.work.worker.child.running.run_cache import CachedRun, RunCache
from coordq.work.worker.child.running.run_timeouts import RunTimeouts

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.handler import Handler
    from coordq.work.handlers.middleware import Hooks
    from coordq.work.journal.run_cache_calls import WaitAnswer
    from coordq.work.worker.child.claiming.late_options import LateOptions
    from coordq.work.worker.child.claiming.rerouter import Rerouter

UNKNOWN_SNOOZE_S: Final = 5.0
"""How long a task is postponed if this worker has no handler for it."""

# Why a handler cannot use steps, waits and the other durable methods of its context.
_LISTENER: Final = "this listener is not durable; declare it with durable=True"
_BATCHED: Final = "a batch is one run for many tasks; make it a task without batch="

_NO_REPORTER: Final = NullReporter()
"""The reporter for listeners, whose progress is not stored."""

_log: Final = logging.getLogger("coordq.worker")
_CREATING_CONTEXT: Final = threading.Lock()


class _ExecutionMode:
    """Precomputed facts about a handler that decide how it is called."""

    __slots__ = ("handler", "is_simple", "may_be_cached", "wants_context")

    def __init__(self, handler: Handler) -> None:
        handler.prepare()
        self.handler = handler
        self.wants_context = handler.signature.shape.wants_context
        self.is_simple = (
            (handler.is_async or not self.wants_context)
            and handler.isolation == "none"
            and not handler.signature.dependency_graph.calls
            and not handler.hooks.has_run_hooks
            and not handler.validate_by
        )
        """Whether the handler needs no middleware, dependencies, isolation or result validation."""
        dependencies = handler.signature.dependency_graph.calls
        self.may_be_cached = (
            handler.is_async
            and handler.hooks.may_span_waits
            and not any(one.is_context_manager and one.scope == "task" for one in dependencies)
        )
        """Whether this handler's runs may stay in memory (in the run cache) while they wait.

        False if a waiting run would hold a thread or another resource, because the child tasks that
        it waits for might need that resource.
        """


class Executor:
    """Runs claims of the given agents' tasks, on one event loop.

    Args:
        agents: The agents, or their handlers by task name.
        reporter: Receives progress and log lines.
        provider: Returns `ctx.client`. It gets True for an async client, False for a sync one.
        threads: How many sync handlers and dependency providers may run at a time, or their pool.
        result_max: The largest result, in bytes of JSON.
        isolation: The settings for the processes of isolated handlers.
        engine: Returns the engine for checkpoints, waits and new tasks, when one is needed.
        slots: How many claims run at a time. No batch waits for more tasks than that.
        grace_s: The time after which a handler that was told to stop is cancelled again. This is
            also the time limit for hooks and for closing dependencies.
        chance: Returns random numbers from 0 to 1, for jitter.
    """

    _is_traced = True
    _endings_type = RunEndings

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
        if isinstance(agents, Mapping):
            self.handlers = HandlerTable(agents.values())
        else:
            self.handlers = HandlerTable(chain.from_iterable(map(handlers_and_listeners, agents)))
        self.reporter: ReporterProtocol = reporter or NullReporter()
        self.grace_s = grace_s
        self.rerouter: Rerouter | None = None
        """Reroutes tasks with invalid arguments. If None, such tasks become dead letters."""
        self.reroute_message: Callable[[MessageClaimLike], Awaitable[TaskOutcome | None]] | None = (
            None
        )
        """Passes a message that fails validation on to workers with a different code version.

        It returns None if there is no other version left to try.
        """
        self.late_options: LateOptions | None = None
        """Requeues tasks that lack their declared options. If None, such tasks run unchanged."""
        self.cache: RunCache | None = None
        """Keeps waiting runs in memory. If None, every suspension unwinds the handler."""
        self.on_failure: Callable[[ClaimLike, TaskOutcome, BaseException], None] | None = None
        """A hook for tests, which is called with the exception of each failed attempt."""
        self.on_journal_read: Callable[[], None] = lambda: None
        """Lets an isolated process tell its worker that the replay of a held task is complete."""
        self.on_exclusive_step: Callable[[int], None] = lambda _: None
        """Lets an isolated process pass each change of `count_exclusive_step` to its worker."""
        self.may_have_lost: Callable[[Claim], bool] = lambda _: False
        """Returns whether another worker may have taken a task over without this one knowing."""
        self.draining = Drain()
        """Set when the worker has begun to shut down; see `Context.draining`."""
        self.shutdown_cause = outcomes.SHUTTING_DOWN
        """The explanation in the events of tasks that are interrupted by a shutdown."""
        self._provider = provider
        self._isolation = isolation or Isolation()
        self._result_max = result_max
        self._running: dict[str, Execution] = {}
        self._pool = ThreadPool(threads) if isinstance(threads, int) else threads
        self.threads = RunThreads(self._pool, self._running)
        self._middleware = MiddlewareChain(self.threads, grace_s=grace_s)
        self.spawn_hooks = SpawnHooks(self.handlers, self.threads, provider)
        self._batcher = TaskBatcher(
            self._middleware,
            self._context,
            reporter=self.reporter,
            threads=self.threads,
            concurrency=slots,
            grace_s=grace_s,
        )
        self.timeouts = RunTimeouts(self._running, self._batcher)
        self.backend = ContextBackend(engine, self) if engine else None
        self._endings = self._endings_type(self, self._middleware, result_max, chance)
        self._modes: dict[str, _ExecutionMode] = {}
        current.sources.add(self)

    def context_of(self, claim: CurrentClaim) -> Context | None:
        """Returns the context of a running task, creating it if needed. Any thread may call it."""
        run = self._running.get(claim.key)
        if run is None or run.claim is not claim:
            return None
        with _CREATING_CONTEXT:
            if run.ctx is not None:
                return run.ctx
            ctx = self._context(run)
            if not run.handler.is_async:
                run_control.set_main_thread(ctx, self.threads.of_handler(run))
            run.update_late_context()
            return ctx

    def log_stacks(self) -> None:
        """Logs where each async handler waits."""
        for run in self._running.values():
            run.log_stack()

    def claims(self) -> list[ClaimLike]:
        """Returns the claims of the tasks and messages that run here, or wait in memory."""
        return [run.claim for run in self._running.values()]

    def is_running(self, claim_key: str) -> bool:
        """Returns whether the claim with this key runs here."""
        return claim_key in self._running

    def count_exclusive_step(self, claim: CurrentClaim, change: int) -> None:
        """Records that a step has taken (1) or given back (-1) the only permit of a limit."""
        if run := self._running.get(claim.key):
            run.exclusive_steps += change
            self.on_exclusive_step(change)

    def has_exclusive_step(self, claim: Claim) -> bool:
        """Returns whether a run is in a step that was promised to run alone."""
        run = self._running.get(claim.key)
        return run is not None and run.exclusive_steps > 0

    def is_cleaning_up(self, claim_key: str) -> bool:
        """Returns whether the run of a claim was stopped, and has begun its clean-up steps."""
        return claim_key in self._running and self._running[claim_key].clean_up_left_s() > 0

    # -- Starting and stopping the executor --------------------------------------------------------

    async def boot(self) -> None:
        """Prepares every handler and calls the boot hooks, before the first claim.

        Raises:
            InvalidInput: With the code invalid-agent, for type hints that cannot be used.
            Exception: Whatever a `before_worker_boot` hook raises.
        """
        subprocesses.track()
        for handler in self.handlers.values():
            handler.prepare()
        for hooks in self._all_hooks():
            await hooks.call("before_worker_boot")
        trace_export.start_from_environment(own_process=bool(logs.configured))

    async def close(self) -> None:
        """Calls the shutdown hooks and closes shared resources. Call it after the last run."""
        for hooks in self._all_hooks():
            await self._middleware.notify(hooks, "before_worker_shutdown")
        await self._batcher.close()
        await self._middleware.close()
        if self.backend:
            await self.backend.close(self.grace_s)
        await self._isolation.library_templates.close()
        self._pool.close()

    def _all_hooks(self) -> list[Hooks]:
        """Returns the handlers' `Hooks` objects, without duplicates."""
        hooks_by_id = {id(handler.hooks): handler.hooks for handler in self.handlers.values()}
        return list(hooks_by_id.values())

    # -- Cancelling runs ---------------------------------------------------------------------------

    def cancel(self, claim_key: str, reason: str = stop_reasons.CANCELLED) -> bool:
        """Tells a running task to stop. Returns False if it does not run here, or has ended.

        Args:
            claim_key: The key of the claim.
            reason: One of the `stop_reasons`.
        """
        run = self._running.get(claim_key)
        return run is not None and run.stop(reason)

    async def give_up(self, claim_key: str) -> TaskOutcome | None:
        """Returns the outcome of a stopped run whose handler keeps ignoring its cancellation.

        Returns None if the claim has no such run.
        """
        run = self._running.get(claim_key)
        if run is None or not run.ignores_cancellation:
            return None
        return await self._endings.stopped(run)

    # -- Running handlers --------------------------------------------------------------------------

    def run(self, claim: ClaimLike) -> Coroutine[Any, Any, TaskOutcome | None]:
        """Runs a claim's task and returns its outcome; None if the claim was lost.

        The handler's exceptions are never propagated. A cancellation that did not come through
        `cancel` is raised as CancelledError once the handler has ended.
        """
        run = self._run
        if "django.db" in sys.modules:
            with features.loading:
                from coordq.integrations.django.database import with_own_thread
            run = partial(with_own_thread, run)
        if tracing.tracer is None or not self._is_traced or (mode := self._mode_of(claim)) is None:
            return run(claim)
        return tracing.tracer.process(claim, mode.handler.agent.name, run)

    async def _run(self, claim: ClaimLike) -> TaskOutcome | None:  # noqa: C901, PLR0912 - calls would cost time
        """Registers the run, and keeps it open until its handler and its threads have ended."""
        mode = self._mode_of(claim)
        if mode is None:
            return self._unknown(claim)
        if isinstance(claim, Claim):
            if self.late_options is not None and self.late_options.are_missing(claim):
                return await self.late_options.requeue(claim)
            if claim.spec.limit_templates:
                return await self._fill_keys(claim, with_filled_limits)
            if claim.spec.partly_declared is not None and self.late_options:
                declared = mode.handler.declared_options
                fill = partial(self.late_options.with_key_and_delay, declared=declared)
                return await self._fill_keys(claim, fill)
            if claim.journal is not None and self.backend is not None:
                run_control.note_files_at_start(claim.journal, self.backend.start_folder)
        run = self._running[claim.key] = Execution(claim, mode.handler, grace_s=self.grace_s)
        # Check first, because `set` takes a lock.
        if claim.spec.tenant and not has_served_tenant.is_set():
            note_tenant()
        token = current_claims.set(run.claims)
        observer_token = memory_wait_observer.set(self.timeouts.on_wait_for_memory)
        owner_token = current_owner.set(run.subprocesses)
        try:
            try:
                outcome = await self._outcome(run, mode)
                if forks.is_fork:
                    exit_fork(None)
            except BaseException as error:  # SystemExit and the like end the task, not the worker
                if forks.is_fork:
                    exit_fork(error)
                if isinstance(error, GeneratorExit) and not run.is_current:
                    raise  # The garbage collector is closing an abandoned run.
                if isinstance(error, asyncio.CancelledError):
                    outcome = await self._endings.stopped(run, error)
                else:
                    outcome = await self._endings.raised(run, error)
                # Drop the tracebacks to free memory, unless a test has set `on_failure` and may
                # re-raise the error.
                if self.on_failure is None:
                    drop_tracebacks(error)
            # Keep the claim until the run's threads have returned. Threads cannot be killed, so
            # releasing the claim earlier could start the next attempt while they still run.
            if self.threads.calls.get(run.claim.key):
                run.stop_remaining_threads()
                await self.threads.wait(run)
            if run.subprocesses.has_started_any and run.must_end_subprocesses:
                await run.subprocesses.end()
        finally:
            claim = run.claim  # A run that has resumed from the run cache has a newer claim.
            del self._running[claim.key]
            self.threads.calls.pop(claim.key, None)
            run.close()
            if working_directory.after_boot:
                working_directory.check(is_idle=not self._running and not self._pool.abandoned)
            # Reset the context variables, so that a listener can reuse this asyncio task for its
            # next message. An asyncio task is reused only if its context variables are unchanged.
            try:
                current_claims.reset(token)
                memory_wait_observer.reset(observer_token)
                current_owner.reset(owner_token)
            # `reset` fails outside the run's own context, which happens when the garbage collector
            # closes an abandoned run.
            except ValueError:
                pass
        if run.ctx is not None:
            await self._add_writes_and_spending(run, run.ctx, outcome)
            if self.on_failure is None:
                run_control.release_data(run.ctx)
        run.claims.release()
        return outcome

    async def _fill_keys(self, claim: Claim, fill: Callable[[Claim], TaskOutcome]) -> TaskOutcome:
        """Returns an outcome that requeues a task with its limit keys or unique key filled in.

        `fill` computes the keys, which Redis enforces from then on. If that fails, the task is
        rejected.
        """
        try:
            return fill(claim)
        except (InvalidArguments, Refused) as error:
            return await self.refuse(claim, error)
        except (*READ_ERRORS, InvalidInput) as error:
            damaged = UnrecognizedData(f"its limits or arguments: {error!r:.200}", id=claim.id)
            return await self.refuse(claim, damaged)

    async def _add_writes_and_spending(
        self, run: Execution, ctx: Context, outcome: TaskOutcome | None
    ) -> None:
        may_write = run.reason not in (stop_reasons.LOST, stop_reasons.WRITES_LOST)
        await run_control.end_writes(ctx, may_write=may_write)
        if self.backend is not None:
            await self.backend.spending.end_run(run.claim)
        if outcome is not None:
            run_control.complete_outcome(ctx, outcome)

    async def refuse(self, claim: ClaimLike, error: CoordqError) -> TaskOutcome:
        """Fails a claim whose arguments cannot be loaded, or whose result cannot be stored."""
        mode = self._mode_of(claim)
        if mode is None:
            return self._unknown(claim)
        run = Execution(claim, mode.handler, grace_s=self.grace_s)
        return await self._endings.report_failure(
            run, outcomes.failed(claim, error, error.code), error
        )

    def _mode_of(self, claim: ClaimLike) -> _ExecutionMode | None:
        key = self.handlers.key_of(claim) if self.handlers.shared else claim.handler_name
        mode = self._modes.get(key)
        if mode is None and key in self.handlers:
            mode = self._modes[key] = _ExecutionMode(self.handlers[key])
        return mode

    @staticmethod
    def _unknown(claim: ClaimLike) -> TaskOutcome:
        # During a deploy, a newer worker may have the handler, so do not fail the task.
        _log.warning("task %s: no handler here for %r, left to other workers", claim.id, claim.name)
        return outcomes.snoozed(claim, UNKNOWN_SNOOZE_S, because="its worker has no handler for it")

    async def _outcome(self, run: Execution, mode: _ExecutionMode) -> TaskOutcome | None:  # noqa: C901, PLR0912 - calls would cost time
        """Runs the handler and returns its outcome. Simple handlers take a fast path."""
        handler = mode.handler
        signature = handler.signature
        if (signature.secret_names or signature.secret_defaults) and isinstance(run.claim, Claim):
            run.claim.secret_names = signature.secret_names
            run.claim.secret_defaults = signature.secret_defaults
        try:
            arguments = _bind(handler, run.claim)
            if details := run.claim.spec.headers.get(DETAILS_HEADER):
                handler.restore_details(arguments, run.claim.args, details)
        except InvalidArguments as error:
            refused = await self._unreadable(run, error)
            return await self._endings.report_failure(run, refused, error)
        if handler.batch is not None:
            return await self._run_batched(run, arguments)
        journal = run.claim.journal
        if journal is not None and handler.isolation == "none":
            with features.loading:
                from coordq.work.replay.effects.guard import guard_replays
            guard_replays(module_of(handler))
        if journal is not None and run.earlier_reason:
            run.limit_replay(CLEAN_UP_S)
        elif journal is not None and journal.stopped_at:
            return await self.refuse(run.claim, outcomes.cleaned_up(run.claim))
        elif timeout_ms := run.timeout_ms:
            run.set_timeout(timeout_ms)
        if not mode.is_simple:
            run_handler = self._run_validated if handler.validate_by else self._run_with_middleware
            return await run_handler(run, arguments)
        try:
            if mode.wants_context:
                ctx = self._context(run)
                with LoopWatch():
                    value = await handler.call(ctx, **arguments)
                await run_control.check_all_awaited(ctx)
            elif handler.is_async:
                # Track the asyncio tasks and timeouts that the handler starts, as for a handler
                # with a `ctx` parameter. This handler can still get a context from
                # `current_context`.
                with LoopWatch():
                    value = await handler.call(**arguments)
                if run.ctx is not None:
                    await run_control.check_all_awaited(run.ctx)
            else:
                value = await self.threads.call_handler(run, arguments)
        except Exception as error:
            if run.ctx is not None:
                await run_control.on_error(run.ctx, error)
            raise
        except (ContinuedAsNew, BaseExceptionGroup) as error:
            await run_control.on_continue(self.context(run), error)
            value = None
        # Skip the checks in `_returned` if the run was not stopped and has no context or journal.
        is_plain = run.reason is None and run.ctx is None and journal is None
        return (
            self._endings.succeeded(run, value)
            if is_plain
            else await self._endings.returned(run, value)
        )

    async def _unreadable(self, run: Execution, error: InvalidArguments) -> TaskOutcome:
        """Returns the outcome of a run whose arguments fail validation."""
        if not isinstance(run.claim, Claim):
            rerouted = await self.reroute_message(run.claim) if self.reroute_message else None
            return rerouted or outcomes.failed(run.claim, error, error.code)
        if run.is_held:
            return outcomes.still_held(run.claim)
        if self.rerouter is None:
            return outcomes.failed(run.claim, error, error.code)
        return await self.rerouter.outcome(run.claim, error)

    async def _run_with_middleware(
        self, run: Execution, arguments: dict[str, Any]
    ) -> TaskOutcome | None:
        """Runs a handler through its middleware and dependencies, or in an isolated process."""
        ctx = self._context(run)
        if run.handler.isolation == "process":
            return await self._run_isolated(run, ctx)
        return await self._endings.returned(run, await self._middleware.call(run, ctx, arguments))

    async def _run_validated(self, run: Execution, arguments: dict[str, Any]) -> TaskOutcome | None:
        """Runs a handler whose result counts only when a second agent agrees."""
        assert isinstance(run.claim, Claim)  # A listener has no `validate_by`.
        body = result_validation.saved_result(run.claim)
        was_saved = body is not None
        last_write = 0
        if body is None:
            outcome = await self._run_with_middleware(run, arguments)
            if outcome is None or outcome.kind != "succeeded":
                return outcome
            body = outcome.body
            last_write = outcome.last_write
        run.reopen()  # Make the run stoppable again, because validation can take a long time.
        run.phase = "rejected"
        ctx = self.context(run)
        run_control.take_over(ctx, last_write)
        if not was_saved:
            await run_control.save_pending_result(ctx, body)
        elif self.backend is not None:
            body = await self.backend.load_blob(body)
        await result_validation.validate(ctx, run.claim, body, role=run.handler.validate_by)
        return TaskOutcome("succeeded", run.claim.id, run.claim.fence, body)

    async def _run_batched(self, run: Execution, arguments: dict[str, Any]) -> TaskOutcome | None:
        """Runs a task whose handler is called for many tasks at once."""
        result = await self._batcher.join(run, arguments)
        run.phase = result.phase
        if result.error is None:
            return await self._endings.returned(run, result.value)
        outcome = await self._endings.raised(run, result.error)
        if self.on_failure is None:
            # Drop the traceback in the next loop iteration. Other tasks in the batch may share this
            # error, and must store its traceback first.
            asyncio.get_running_loop().call_soon(drop_tracebacks, result.error)
        return outcome

    def context(self, run: Execution) -> Context:
        """Returns the context of a run, and creates it if the handler needed none."""
        return run.ctx or self._context(run)

    def _context(self, run: Execution, *, reporter: ReporterProtocol | None = None) -> Context:
        """Creates the context of a run, and stores it in `run.ctx`.

        Args:
            reporter: Replaces the executor's reporter, as for a batch.
        """
        claim = run.claim
        handler = run.handler
        backend = self.backend
        default_reporter = self.reporter
        unavailable_reason = ""
        if handler.handles_messages:
            default_reporter = _NO_REPORTER
            unavailable_reason = _LISTENER
        if handler.batch:
            unavailable_reason = _BATCHED
        ctx = run.ctx = Context(
            claim,
            agent=handler.agent.name,
            persona=handler.agent.metadata.persona,
            reporter=reporter or default_reporter,
            client_provider=self._provider,
            deadline=run.deadline(),
            backend=None if handler.batch or handler.handles_messages else backend,
            listener_backend=backend if handler.handles_messages else None,
            on_spend=backend.spending.report if backend else None,
            unavailable_reason=unavailable_reason,
            asynchronous=handler.is_async,
            handler=handler,
            main_task=run.task,
            draining=self.draining,
            max_attempts=outcomes.attempts_of(claim, handler),
        )
        return ctx

    async def _run_isolated(self, run: Execution, ctx: Context) -> TaskOutcome | None:
        """Runs the handler in a process of its own, which applies dependencies and middleware."""
        if "django.db" in sys.modules:
            with features.loading:
                from coordq.integrations.django.database import refuse_isolation_in_tests
            refuse_isolation_in_tests(run.handler.name)
        if run.cancellation is not None:
            # Mark the replay as finished in this process. The actual replay happens in the isolated
            # process, where its progress cannot be seen from here.
            run.cancellation.end_replay()
        targets = self._isolation.targets
        if run.handler.source:
            targets = [run.handler.source]
        elif not targets:
            targets = [run.handler.original.__code__.co_filename]
        isolation = replace(self._isolation, targets=targets)
        isolated = IsolatedRun(run, isolation, self.reporter, self.draining)
        outcome = await isolated.execute(remaining_s=ctx.remaining(), result_max=self._result_max)
        # Stopping a run cancels the current asyncio task. The stop has already been passed on to
        # the isolated process, so clear that cancellation.
        if run.reason is not None:
            run.undo_cancellation(None)
        if outcome is not None and outcome.units is not None:
            tokens = outcome.units if outcome.tokens is None else outcome.tokens
            run_control.repeat_spending(ctx, outcome.units, tokens)
        return outcome

    # -- Keeping waiting runs in memory ------------------------------------------------------------

    def may_cache(self, claim: Claim, wait_s: float) -> bool:
        """Returns whether a run that will wait for at least `wait_s` may stay in memory."""
        cache = self.cache
        if cache is None or not cache.admits(wait_s) or cache.has(claim.id):
            return False
        # Never cache a clean-up run. Never cache a task that is suspected of causing crashes
        # either, because such tasks must wait for their turn.
        if claim.crashes >= CRASHES.SUSPECT or claim.stop_reason:
            return False
        if self.threads.calls.get(claim.key):
            return False
        return self._modes[self.handlers.key_of(claim)].may_be_cached

    async def wait_in_cache(self, claim: Claim) -> bool:
        """Suspends a task in Redis for a wait or a step retry, but keeps its handler in memory.

        Returns True if the run resumes under a new claim, and False if it must unwind.
        """
        run = self._running.get(claim.key)
        if run is None or run.must_stop or run.ctx is None or run.suspension is None:
            return False
        assert self.cache is not None
        wait = run.suspension
        outcome = outcomes.of_wait(claim, wait)
        run.pause()
        try:
            if isinstance(wait, StepRetry):
                await self._endings.report_failure(run, outcome, wait.error)
            await self._add_writes_and_spending(run, run.ctx, outcome)
            # Meanwhile the run may have ended, or the cache may have filled.
            if not self.is_running(claim.key) or not self.may_cache(claim, 0):
                return False
            if "django.db" in sys.modules:
                with features.loading:
                    from coordq.integrations.django.database import end_own_thread
                end_own_thread()
            cached = CachedRun(claim, run.task, wait, partial(self._resume, run))
            return await self.cache.keep(cached, outcome)
        finally:
            if run.is_paused and self.is_running(claim.key):
                run.evict()

    def _resume(self, run: Execution, claim: Claim, answer: WaitAnswer) -> bool:
        assert run.ctx is not None
        old_key = run.claim.key
        is_unchanged = self.is_running(old_key) and not self.threads.calls.get(old_key)
        if not is_unchanged or not run_control.resume(run.ctx, claim, answer):
            return False
        self._running[claim.key] = self._running.pop(old_key)
        self.threads.calls.pop(old_key, None)
        run.resume(claim)
        return True


def _bind(handler: Handler, claim: ClaimLike) -> dict[str, Any]:
    """Parses and validates a claim's arguments for its handler.

    A value such as `zip=10115` on the command line can be a number or a string. If validation
    fails, the alternative interpretations are tried; see `ambiguous_values`.

    Raises:
        InvalidArguments: If the alternatives are invalid too.
    """
    try:
        return handler.bind_json(claim.args)
    except InvalidArguments:
        with features.loading:
            from coordq.work.values import ambiguous_values
        header = claim.spec.headers.get(ambiguous_values.HEADER)
        if header is None:
            raise
    args = claim.args
    # Ignore errors here, such as a corrupt header or a validator that raises. `args` then stays
    # unchanged, so `bind_json` below raises the original validation error again.
    with suppress(Exception):
        args = ambiguous_values.with_other_readings(args, header, handler.errors_in(args))
    return handler.bind_json(args)
