"""Operations on a `Context` that are reserved for the worker's executor.

These are functions, and not methods, so that an editor does not offer them after `ctx.`.
"""

# ruff: noqa: SLF001 - this module is the executor's only access to the private state of a context

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic_core import to_json

from coordq.base import clock
from coordq.work.journal.model import START_OVER, STEP, SUCCEEDED, Entry
from coordq.work.journal.saved_state import dump_pending_result
from coordq.work.replay.errors.final_errors import is_final, is_replayed
from coordq.work.replay.identity import running_task
from coordq.work.tasks.control_exceptions import ContinuedAsNew
from coordq.work.values.headers import write_headers

if TYPE_CHECKING:
    from coordq.work.handlers.context import Context
    from coordq.work.journal.parsed import ParsedJournal
    from coordq.work.journal.run_cache_calls import WaitAnswer
    from coordq.work.replay.errors.cancellation import RunCancellation
    from coordq.work.tasks.calls.claim import Claim
    from coordq.work.tasks.calls.finish import TaskOutcome
    from coordq.work.tasks.control_exceptions import Suspended


def set_batch(ctx: Context, tasks: tuple[Context, ...]) -> None:
    """Makes `ctx` the context of a batch, whose tasks have the contexts `tasks`."""
    ctx._tasks = tasks


def note_files_at_start(journal: ParsedJournal, folder: str) -> None:
    """Lets a replay tell the files that its handler removes from those that were already gone."""
    _, changes = journal.file_changes()
    journal.files_at_start = {path for path in changes if os.path.isfile(Path(folder, path))}  # noqa: PTH113 - it never raises


def call_sync(ctx: Context, handler: Callable[[], Any]) -> Any:
    """Calls a sync handler in the current thread."""
    set_main_thread(ctx, threading.current_thread())
    return handler()


async def run_in_thread(ctx: Context, fn: Callable[..., Any], *args: Any) -> Any:
    """Calls a function in the worker's pool of threads, as a part of the run."""
    assert ctx._backend is not None
    return await ctx._backend.run_in_thread(fn, *args)


def set_main_thread(ctx: Context, thread: threading.Thread | None) -> None:
    """Records a sync handler's thread, to distinguish it from threads that the handler starts."""
    ctx._main_thread = thread
    if ctx._run is not None:
        ctx._run.main_thread = thread
        ctx._run.scope.main = ctx._run.scope.main or thread


def stop(ctx: Context) -> None:
    """Tells the handler to stop, by setting `ctx.cancelled`."""
    ctx._cancelled = True
    if ctx._run is not None:
        ctx._run.is_stopped = True


def cancellation(ctx: Context) -> RunCancellation | None:
    """Returns the run's `RunCancellation`, or None if the context does not support steps."""
    return None if ctx._backend is None else ctx._create_run().cancellation


async def on_continue(ctx: Context, error: BaseException) -> None:
    """Records that the handler has ended with `ctx.continue_as_new`. Raises any other `error`."""
    request = error
    while isinstance(request, BaseExceptionGroup) and len(request.exceptions) == 1:
        request = request.exceptions[0]  # unwrap a TaskGroup's exception group
    if not isinstance(request, ContinuedAsNew) or ctx._run is None:
        raise error
    ctx._run.next_arguments = request.arguments
    await check_all_awaited(ctx)


async def next_arguments(ctx: Context) -> bytes | None:
    """Returns the stored form of the `continue_as_new` arguments, or None if there are none.

    If the arguments need other headers than the task has, a second line holds those.
    """
    run = ctx._run
    if run is None or run.next_arguments is None:
        return None
    what = f"The arguments of task {ctx.name!r}"
    stored = await run.backend.store_blob(run.claim, run.next_arguments, what)
    headers = run.next_headers
    if headers is None:
        return stored
    return b"%b\n%b" % (stored, write_headers(headers).encode() if headers else b"")


def close(ctx: Context) -> None:
    """Marks the run as over, so that later reports of the handler are ignored."""
    ctx._over = True
    if ctx._run is not None:
        ctx._run.is_stopped = True
        ctx._run.scope.is_closed = True
        ctx._run.cancellation.forbid()


def release_data(ctx: Context) -> None:
    """Frees the data held by a run's steps and waits, once the run's outcome is complete."""
    if ctx._run is not None:
        ctx._run.release_data()


def resume(ctx: Context, claim: Claim, answer: WaitAnswer) -> bool:
    """Resumes a cached run under a new claim. Returns False if the run must be replayed instead."""
    if ctx._run is None or not ctx._run.in_memory.resume(claim, answer):
        return False
    ctx._claim = claim
    ctx.spent = None  # Redis tracks spending per claim, so the new claim starts from zero.
    ctx._tokens = 0.0
    ctx._spending = None
    return True


def repeat_spending(ctx: Context, units: float, tokens: float) -> None:
    """Charges what an isolated process has spent, in case that process could not reach Redis.

    The bill is left to that process, since only it knows the models.
    """
    ctx._spend(units, tokens, None, 0)


async def end_writes(ctx: Context, *, may_write: bool) -> None:
    """Sends a run's remaining chunks and notes, or discards them if `may_write` is false.

    It then waits up to a second for the steps to leave wait lists and release their permits.
    """
    if (run := ctx._run) is None:
        return
    # `finally` blocks, and steps that were interrupted, may have removed files.
    has_removed_files = run.written_files.note_removals()
    has_entries = run.note_end() or has_removed_files or run.steps.has_cancelled_step
    await run.writer.close(may_write=may_write, sends_entries=has_entries)
    if run.steps.limits is not None:
        await run.steps.limits.withdraw_and_flush(timeout_s=1.0)


def complete_outcome(ctx: Context, outcome: TaskOutcome) -> None:
    """Adds the run's spending, its last write and its unfinished clean-up to its outcome."""
    outcome.units = ctx.spent
    outcome.tokens = ctx._tokens
    if run := ctx._run:
        # An isolated handler writes from its own process, so keep the number that it reported.
        outcome.last_write = run.writer.confirmed or outcome.last_write
        if outcome.has_clean_up is None and run.cancellation.has_steps_left():
            outcome.has_clean_up = True


def sent_answer(ctx: Context) -> bytes:
    """Returns what a durable listener has answered to a task with `ctx.reply`, as JSON, or b""."""
    return ctx._delivery.answer if ctx._delivery else b""


def stop_reason(ctx: Context) -> Suspended | None:
    """Returns the wait that has ended the run, even if the handler caught it and continued."""
    return None if ctx._run is None else ctx._run.ended_by


def note_given_up_wait(ctx: Context) -> bool:
    """Records that a handler has ended while it was waiting in the run cache.

    Returns True if the handler's own code abandoned the wait, and False if coordq ended the run.
    """
    return ctx._run is not None and ctx._run.waits.suspension.note_given_up()


async def check_all_awaited(ctx: Context) -> None:
    """Raises InvalidInput if the handler has not awaited a call of its context."""
    if ctx._await_check is not None:
        was_interrupted = ctx._cancelled or stop_reason(ctx) is not None
        if not was_interrupted:
            await ctx._await_check.finish()
    for task_context in ctx._tasks:
        await check_all_awaited(task_context)


async def on_error(ctx: Context, error: Exception, *, reopen: bool = False) -> None:
    """Lets a failed handler's running steps finish. Rejects new steps unless `reopen` is true."""
    # Do not report unawaited `ctx` calls, since the error kept the handler from awaiting them.
    ctx._await_check = None
    run = ctx._run
    if run is None:
        return
    # The error may mean that the code no longer matches the journal, so check for that. Skip the
    # check with `reopen`: middleware hooks still have to run then, and the unread journal entries
    # may belong to their steps.
    if not reopen:
        run.order.note_error(error)
    await run.scope.finish()
    if run.ended_by is not None or run.is_stopped:
        return
    is_after_last_call = bool(run.scope.last_received) and not run.cancellation.is_replaying()
    run.has_raised = is_after_last_call and not is_replayed(error)
    if not is_final(error):
        run.clean_up.end()
        run.inner_clean_ups.end_all(run.scope)
        await run.writer.flush()
    run.scope.is_closed = not reopen


async def check_replay(ctx: Context) -> None:
    """Ends the run with `JournalMismatch` if the handler returned without replaying every entry."""
    has_journal = ctx._backend is not None and ctx._claim.journal is not None
    if has_journal:
        run = ctx._create_run()
        run.written_files.check()  # A handler that continues from a checkpoint may have no calls.
        await run.order.catch_up(None)
        await run.written_files.check_versions(run.scope)


def has_unread(ctx: Context) -> bool:
    """Returns whether the journal has required entries that the handler has not replayed."""
    has_journal = ctx._backend is not None and ctx._claim.journal is not None
    return has_journal and ctx._create_run().order.first_unread() is not None


def extend_step_timeouts(ctx: Context, seconds: float) -> None:
    """Gives the running steps more time. Any thread may call this."""
    if ctx._run is not None:
        ctx._run.steps.extend_all_timeouts(seconds)


def idle_wait_s(ctx: Context) -> float:
    """Returns the seconds to add to the task's timeout because the replay is stalled.

    A replay stalls while it waits for the handler to repeat a call from the journal. Returns 0 if
    the replay is not stalled, or if an async handler is busy outside steps.
    """
    return 0.0 if ctx._run is None else ctx._run.order.idle_wait_s()


def has_failed_in_replay(ctx: Context, error: BaseException) -> bool:
    """Returns whether an error from outside steps ended the handler partway through a replay."""
    return not is_replayed(error) and has_unread(ctx)


async def on_return(ctx: Context) -> None:
    """Completes a run whose handler has returned. Raises if its result must be discarded."""
    if ctx._run is not None:
        await ctx._durable_run("return").on_return()


async def store_note(ctx: Context, key: str, value: Any) -> None:
    """Writes a value to the journal in the form of a succeeded step, without running anything.

    This is safe to call while an error is being handled. A real step is not: it would count as a
    clean-up step, and a task that has cleaned up after an error is not retried.
    """
    run = ctx._durable_run("step")
    # Turn off the check for journal mismatches. Entries that this function stored in earlier runs
    # are never replayed, so they would look like steps that the handler has skipped.
    run.order.expect_nothing()
    writer = run.writer
    ended_ms = clock.redis_now_ms()
    body = to_json(value)
    writer.add(Entry(STEP, f"{key}#1", SUCCEEDED, attempt=1, ended_ms=ended_ms, body=body))
    await writer.flush()


def take_over(ctx: Context, last_write: int) -> None:
    """Hands a finished handler's context to the executor, which uses it to validate the result.

    Args:
        ctx: The context of the run.
        last_write: The serial of the handler's last write, if the handler ran in another process.
    """
    ctx._asynchronous = True
    run = ctx._durable_run("spawn")
    # Turn off the check for journal mismatches. The handler has already passed that check, in this
    # run or an earlier one.
    run.order.expect_nothing()
    run.written_files.skip_checks()
    run.scope = run.new_scope("", running_task())
    run.writer.continue_after(last_write)


async def save_pending_result(ctx: Context, body: bytes) -> None:
    """Saves a result that has yet to be validated. It replaces the handler's checkpoint."""
    run = ctx._durable_run("checkpoint")
    stored = await run.backend.store_blob(run.claim, body, f"The result of task {ctx.name!r}")
    await run.replace_checkpoint(dump_pending_result(stored))


async def start_over(ctx: Context) -> None:
    """Drops the checkpoint and the steps, so that the next attempt does all work again."""
    run = ctx._durable_run("start_over")
    run.writer.add(Entry(START_OVER))
    await run.replace_checkpoint(b"null")


async def add_tasks(ctx: Context, nodes: Sequence[Any], edges: Sequence[Any]) -> None:
    """Adds nodes and edges to the running task's flow.

    This is used by a map node, whose items are only known at run time.
    """
    run = ctx._durable_run("add_tasks")
    await run.backend.add_tasks(run.claim, nodes, edges)
