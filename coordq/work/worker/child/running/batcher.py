"""Collects tasks into batches, for handlers that process many tasks in one call.

Each task has its own run, which waits for the batch's result, so it can be stopped like any other
task. If it is stopped before the handler is called, it is removed from the batch. If it is stopped
during the call, it keeps its slot and permits until the call ends, and its result is discarded. The
call itself is stopped only when all of its tasks have been stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from coordq.base import tracing
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.handler_state import current_claims, current_owner
from coordq.base.subprocesses import is_own_timeout
from coordq.work.handlers import run_control
from coordq.work.handlers.batch import collect_arguments
from coordq.work.handlers.context import Context
from coordq.work.replay.context_protocols import ReporterProtocol
from coordq.work.replay.current import as_current
from coordq.work.tasks.progress import Progress
from coordq.work.worker.child.containment.run_threads import RunThreads
from coordq.work.worker.child.running.execution import Execution
from coordq.work.worker.child.running.middleware_chain import MiddlewareChain
from coordq.work.worker.child.running.outcomes import BatchResultCountMismatch
from coordq.work.worker.child.running.run_memory import RunClaims

if TYPE_CHECKING:
    from coordq.work.handlers.handler import Handler
    from coordq.work.tasks.calls.claim import ClaimLike


@dataclass(slots=True)
class BatchItemResult:
    """The result of one task of a batch."""

    value: Any = None
    error: BaseException | None = None
    """The exception that the handler raised, or returned as this task's result."""
    phase: str = "exception"
    """The failure reason to store if `error` is set."""


@dataclass(slots=True, eq=False, repr=False)
class _BatchItem:
    """One task in a batch."""

    run: Execution
    arguments: dict[str, Any]
    result: asyncio.Future[BatchItemResult] = field(default_factory=asyncio.Future)


class _PendingBatch:
    """A batch that is being collected or handled."""

    __slots__ = ("bytes", "ended", "items", "run", "timer")

    def __init__(self) -> None:
        self.items: list[_BatchItem] = []
        self.bytes = 0
        self.timer: asyncio.TimerHandle
        self.run: Execution | None = None
        """The run of the batch handler, or None while the batch is still being collected."""
        self.ended = asyncio.Event()


class _BatchReporter:
    """Copies a batch handler's progress and log lines to every task in the batch.

    Can be called from any thread.
    """

    def __init__(self, reporter: ReporterProtocol, claims: Sequence[ClaimLike]) -> None:
        self._reporter = reporter
        self._claims = claims

    def progress(self, _: Any, progress: Progress, /) -> None:
        for claim in self._claims:
            self._reporter.progress(claim, progress)

    def log(self, _: Any, line: str, /) -> None:
        for claim in self._claims:
            self._reporter.log(claim, line)


@dataclass(eq=False, repr=False)
class TaskBatcher:
    """Collects and runs the batches of one executor.

    Args:
        context: Creates a run's `Context`. It accepts an optional `reporter` argument.
        concurrency: How many tasks the executor runs at a time. A batch of that size is full.
        grace_s: How long a cancelled call may take to stop.
    """

    middleware: MiddlewareChain
    context: Callable[..., Context]
    reporter: ReporterProtocol
    threads: RunThreads
    concurrency: int
    grace_s: float
    runs: dict[str, Execution] = field(default_factory=dict, init=False)
    """The running batches, by the claim key of their first task."""
    _open: dict[Handler, _PendingBatch] = field(default_factory=dict, init=False)
    """The batch that is currently being collected for each handler."""
    _calls: BackgroundTasks = field(default_factory=BackgroundTasks, init=False)

    async def join(self, run: Execution, arguments: dict[str, Any]) -> BatchItemResult:
        """Adds a task to the next call of its handler; returns its result."""
        batch = run.handler.batch
        assert batch is not None
        item = _BatchItem(run, arguments)
        size = len(run.claim.args)
        handler = run.handler
        pending = self._open.get(handler)
        if pending is not None and pending.bytes + size > batch.bytes:
            self._start_call(handler, pending)
            pending = None
        if pending is None:
            pending = self._open[handler] = _PendingBatch()
            loop = asyncio.get_running_loop()
            pending.timer = loop.call_later(batch.delay_s, self._start_call, handler, pending)
        pending.items.append(item)
        pending.bytes += size
        is_full = len(pending.items) >= min(batch.size, self.concurrency)
        if is_full or pending.bytes >= batch.bytes:
            self._start_call(handler, pending)
        try:
            return await item.result
        except asyncio.CancelledError:
            self._remove(pending, item)
            # If the batch handler is still processing this task, keep the claim until the handler
            # ends.
            if pending.run is not None and item in pending.items:
                with run.no_repeated_cancellation():
                    await pending.ended.wait()
            raise

    async def close(self) -> None:
        """Cancels any remaining batch calls. Call this after all runs have ended."""
        self._calls.cancel()
        await self._calls.wait(self.grace_s)

    def _remove(self, pending: _PendingBatch, item: _BatchItem) -> None:
        """Removes a stopped task from a batch that is still being collected.

        If the batch is already running, the task stays in it. The batch is stopped once all of its
        tasks have been stopped.
        """
        if pending.run is not None:
            if all(member.result.done() for member in pending.items):
                pending.run.stop(item.run.reason or "cancelled")
            return
        pending.items.remove(item)
        pending.bytes -= len(item.run.claim.args)

    def _start_call(self, handler: Handler, pending: _PendingBatch) -> None:
        del self._open[handler]
        pending.timer.cancel()
        self._calls.start(self._call(handler, pending))

    async def _call(self, handler: Handler, pending: _PendingBatch) -> None:
        """Calls the handler, and gives each task its result."""
        items = [item for item in pending.items if not item.result.done()]
        pending.items = items
        if not items:
            return
        claims = RunClaims(item.run.claim for item in items)
        current_claims.set(claims)
        if tracing.tracer is not None and len(items) > 1:
            # Clear the trace baggage, which was inherited from only one task in the batch. It may
            # identify that task's user, so it must not apply to the whole batch.
            tracing.tracer.clear_baggage()
        run = pending.run = Execution(items[0].run.claim, handler, grace_s=self.grace_s)
        run.subprocesses.claims = claims
        current_owner.set(run.subprocesses)
        self.runs[run.claim.key] = run
        try:
            results = await self._results(run, items)
            run.stop_remaining_threads()
            await self.threads.wait(run)
            if run.must_end_subprocesses:
                await run.subprocesses.end()
        except (asyncio.CancelledError, GeneratorExit, RuntimeError) as error:
            if not run.is_current:
                raise
            # The handler has cancelled or closed its own asyncio task. Give every task in the batch
            # this error, since each still needs an outcome.
            results = [BatchItemResult(error=error)] * len(items)
        finally:
            del self.runs[run.claim.key]
            run.close()
            pending.ended.set()
        for item, result in zip(items, results, strict=True):
            if not item.result.done():
                item.result.set_result(result)
        claims.release()

    async def _results(self, run: Execution, items: Sequence[_BatchItem]) -> list[BatchItemResult]:
        """Calls the handler and returns one result per item. An exception fails all items."""
        for item in items:
            if item.run.timeout_ms:
                item.run.set_timeout(item.run.timeout_ms)
        task_contexts = tuple(self.context(item.run) for item in items)
        reporter = _BatchReporter(self.reporter, [item.run.claim for item in items])
        ctx = self.context(run, reporter=reporter)
        run_control.set_batch(ctx, task_contexts)
        try:
            with as_current(ctx):
                arguments = collect_arguments([item.arguments for item in items])
                value = await self.middleware.call(run, ctx, arguments)
            return _split_result(run.claim.name, value, len(items))
        except asyncio.CancelledError as error:
            run.undo_cancellation(error)
            failure = RuntimeError("the handler raised CancelledError without being cancelled")
            return [BatchItemResult(error=failure)] * len(items)
        except BaseException as error:  # noqa: BLE001 - it is reported for the tasks
            run.subprocesses.has_timed_out = is_own_timeout(error)
            return [BatchItemResult(error=error, phase=run.phase)] * len(items)


def _split_result(task_name: str, value: Any, amount: int) -> list[BatchItemResult]:
    """Splits what a handler has returned into one result for each of `amount` tasks.

    Raises:
        BatchResultCountMismatch: If the value is neither None nor a list of that length.
    """
    if value is None:
        return [BatchItemResult()] * amount
    if not isinstance(value, list | tuple) or len(value) != amount:
        what = f"{len(value)} results" if isinstance(value, list | tuple) else type(value).__name__
        raise BatchResultCountMismatch(
            f"task {task_name!r} returned {what} for a batch of {amount}: return a list with one"
            " entry for each task, or None."
        )
    return [
        BatchItemResult(error=entry) if isinstance(entry, BaseException) else BatchItemResult(entry)
        for entry in value
    ]
