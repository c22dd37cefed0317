"""Holds a replay just before it would repeat an effect outside steps.

A first run has no watchers, so the journal does not list its effects. Instead, an effect is a
repeat if the journal shows that an earlier run has got past the caller. The caller's *position* is
the number of the last entry that the handler has received.

Commands are left to the rehearsal, because most of them are safe to repeat.
"""

from __future__ import annotations

import asyncio
import logging
import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from coordq.base.content_hash import digest
from coordq.base.handler_state import current_step
from coordq.work.journal.model import EFFECT, SPAWN, STEP, SUCCEEDED, Entry
from coordq.work.replay.current import find_task_context
from coordq.work.replay.effects.call_stack import (
    ACCEPTING_COMMENT,
    CallStack,
    add_own_package,
    definition_of,
    is_disposable,
)
from coordq.work.replay.effects.clients import ClientCall, watch_clients
from coordq.work.replay.inspection.loop_watch import current_watch
from coordq.work.replay.order.handler_order import ANSWER_CHECK
from coordq.work.replay.sections import enclosing_ids
from coordq.work.tasks.control_exceptions import JournalMismatch

if TYPE_CHECKING:
    from coordq.work.handlers.context import Context
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.sections import Section

# This module is a part of the context, and reads its private state.
# ruff: noqa: SLF001

_log: Final = logging.getLogger("coordq.worker")
_ADVICE: Final = (
    "Move the call into ctx.step or a durable tool, under ctx.patched for tasks in progress like "
    f"this one. If it is safe to repeat, add `{ACCEPTING_COMMENT}` to its line, and a worker with "
    "that code continues the task"
)


def guard_replays(module: str) -> None:
    """Makes sure that the clients are watched, before a handler of this module is replayed."""
    add_own_package(module)
    watch_clients(_guard)


class _Guard:
    def is_watching(self) -> bool:
        return _resumed_context() is not None

    def on_client_call(self, call: ClientCall) -> None:
        ctx = _resumed_context() if call.is_harmful or call.is_paid else None
        if ctx is None or ctx._handler is None:
            return
        run = ctx._create_run()
        is_held = isinstance(run.ended_by, JournalMismatch)
        if run.is_stopped or (run.scope.is_closed and not is_held):
            return
        stack = CallStack()
        places = stack.places or [definition_of(ctx._handler.original)]
        is_exempt = stack.is_harmless or stack.is_in_library_thread or places[0].is_accepted
        # A library's own SQLite file is usually its cache or its memory.
        if is_exempt or (call.file and (stack.library or _is_scratch(run, call.file))):
            return
        if call.is_paid:
            _warn_if_paid_again(ctx, f"{places[0]} calls a model ({call.changes}) outside a step")
            return
        # The folders may differ between workers, so only the names of the files count.
        lines = sorted({f"{Path(place.path).name}:{place.line}" for place in places})
        name = f"effect {digest(call.action, lines)}"
        if name in run.journal.passed_over:
            return
        if run.ended_by is not None:
            raise run.ended_by  # The caller is a `finally` block, or has caught the hold.
        if _is_repeat(run):
            action = stack.describe(call.action)
            problem = f"{places[0]} {action} outside a step, as an earlier run probably has"
            raise _hold(ctx, problem, name)
        run.has_unnoted_effect |= _position(run) <= run.journal.length


_guard: Final = _Guard()


def _warn_if_paid_again(ctx: Context[Any], problem: str) -> None:
    run = ctx._create_run()
    if problem not in run.repeated_model_calls and _is_repeat(run):
        run.repeated_model_calls.add(problem)
        warning = f"{problem}, so this replay pays again. Make the call in a step or a durable tool"
        _log.warning("task %s: %s", ctx.task_id, warning)
        ctx.log(f"warning: {warning}")


def _resumed_context() -> Context[Any] | None:
    """Returns the caller's context, if the caller is a replayed handler outside steps."""
    ctx = find_task_context()
    # A FakeContext has no drain. A test may have replayed a real task in the same process.
    if ctx is None or ctx._backend is None or ctx._draining is None:
        return None
    if ctx._claim.journal is None or ctx._over or current_step.get() is not None:
        return None
    is_in_middleware = _is_on_worker_loop(ctx) and not current_watch().is_handler_running
    return None if is_in_middleware else ctx


def _is_on_worker_loop(ctx: Context[Any]) -> bool:
    task = ctx._main_task
    return isinstance(task, asyncio.Task) and task.get_loop() is asyncio._get_running_loop()


def _is_scratch(run: DurableRun, path: str) -> bool:
    """Returns whether a replay starts with a new copy of a file, or the file does not matter."""
    file = Path(path)
    is_in_workspace = run.workspace is not None and file.is_relative_to(run.workspace.path)
    is_temporary = file.is_relative_to(os.path.realpath(tempfile.gettempdir()))
    is_of_application = file.is_relative_to(run.backend.start_folder)
    return is_in_workspace or (is_temporary and not is_of_application) or is_disposable(path)


def _position(run: DurableRun) -> int:
    if not run.scope.last_received:
        return run.skipped_until()
    last = run.journal.outcomes.get(run.scope.last_received)
    return max(last.number, run.skipped_until()) if last else run.journal.length + 1


def _is_repeat(run: DurableRun) -> bool:
    """Returns whether an earlier run has probably got past the caller."""
    journal = run.journal
    section = cast("Section | None", run.enclosing)
    if section is not None and section.unused_answers:
        return True
    position = _position(run)
    if position > journal.length:
        return False
    later = [one for one in journal.calls() if one.number > position and _is_proof(run, one)]
    if any(not one.parallel or (section and section.id in enclosing_ids(one)) for one in later):
        return True
    # A run that ends for a parallel call may have stored an outcome without receiving it.
    last = journal.outcomes.get(run.scope.last_received)
    is_in_sequence = last is None or not last.parallel
    was_received = is_in_sequence or position <= journal.received.get("", 0)
    # A section without calls may not have begun, since its graph had no thread or time for it.
    has_begun = section is None or bool(run.sections.entries_inside(section.id))
    if has_begun and (position <= journal.went_on_after or (later and was_received)):
        return True
    # A run that was cut off may have got as far as its next call. Release 0.5.0 does not note
    # whether a run has raised an error instead.
    was_cut_off = journal.tracks_sends and journal.last_event in {STEP, SPAWN, EFFECT}
    is_at_end = run.skipped_until() < journal.length == run.writer.last_number
    return was_cut_off and is_at_end and (is_in_sequence or run.claim.crashes > 0)


def _is_proof(run: DurableRun, entry: Entry) -> bool:
    """Returns whether an entry's call lies on the path that this replay is going to take."""
    # The call may have handled an error, such as one of the effect itself.
    is_avoidable = entry.optional and not entry.summary
    # coordq's own entries, such as the notes of django.tasks, are steps that have not run.
    is_note = entry.kind == STEP and entry.status == SUCCEEDED and not entry.duration_ms
    is_own = is_note or entry.call.startswith(ANSWER_CHECK)
    is_left_out = run.is_skipped(entry) or entry.call in run.journal.passed_over
    return not (is_avoidable or is_own or is_left_out)


def _hold(ctx: Context[Any], problem: str, name: str) -> JournalMismatch:
    run = ctx._create_run()

    def hold() -> JournalMismatch:
        return run.order.hold("effect-repeated", problem, _ADVICE, {"calls": [name]})

    async def hold_on_loop() -> JournalMismatch:
        return hold()

    return hold() if _is_on_worker_loop(ctx) else run.backend.run_blocking(hold_on_loop())
