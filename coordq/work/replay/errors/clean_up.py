"""Persists an error once a handler has started to clean up after it.

A *clean-up* is a step or spawn in an `except` or `finally` block, such as deleting a sandbox. It
cannot be undone, so the task is no longer retried for that error.

An error raised outside steps may not recur in the next run, which would then continue with the
deleted sandbox. The error is therefore kept in the journal until the handler leaves the block. If a
replay does not enter the block, it has *missed* the error. Its next new step, spawn or wait then
raises the stored error.
"""

from __future__ import annotations

import asyncio
import threading
from typing import TYPE_CHECKING, Final

from coordq.base import clock
from coordq.work.journal.model import CLEAN_UP, INNER_CLEAN_UP, WAIT, Entry
from coordq.work.replay.errors.final_errors import is_replayed, mark_final
from coordq.work.replay.errors.stored_exceptions import dump_exception, load_exception

if TYPE_CHECKING:
    from coordq.work.journal.parsed import ParsedJournal
    from coordq.work.replay.scope import DurableCall, Scope
    from coordq.work.replay.writer import RunWriter

CLEAN_UP_S: Final = 30.0
"""How long a run may clean up after a cancellation, or after a budget is used up."""


class CleanUp:
    """Tracks the error that the handler's main asyncio task or thread is cleaning up after."""

    def __init__(self, journal: ParsedJournal, writer: RunWriter) -> None:
        self._writer = writer
        self._outcomes = journal.outcomes
        self._stored = journal.clean_up
        self._is_reached = False
        """Whether this run has reached the clean-up code for the error stored in the journal."""
        self._over_budget_since: float | None = None
        self.has_overspent = journal.has_overspent

    def note_call(self, call: DurableCall) -> None:
        """Records that the handler has reached a call, whether it is replayed or new."""
        if self._stored is not None and self._stored.id == call.name:
            self._is_reached = True
        if call.name in self._outcomes:
            _make_errors_final(call)

    def note_start(self, call: DurableCall) -> bool:
        """Records whether the handler is handling an error as a new step, spawn or wait starts.

        The first step or spawn in an `except` or `finally` block stores the error in the journal.
        The first call after the block clears the stored error. Returns whether a journal entry was
        added, which must be flushed before the call runs.
        """
        _make_errors_final(call)
        if call.outer.reaches_handler and not call.is_after_stop:
            error = call.outer.of_handler
            if not isinstance(error, Exception | None):
                return False
        elif _is_in_handler_itself(call):
            error = call.handling
        else:
            return False
        if error is None:
            return self.end()
        if self._stored is not None or call.kind == WAIT or is_replayed(error):
            return False
        self._stored = Entry(CLEAN_UP, call.name, body=dump_exception(error))
        self._is_reached = True
        self._writer.add(self._stored)
        return True

    def end(self) -> bool:
        """Records that the handler has left the `except` or `finally` block of the stored error.

        Returns whether a journal entry was added.
        """
        if self._stored is None or not self._is_reached:
            return False
        self._stored = None
        self._writer.add(Entry(CLEAN_UP))
        return True

    def raise_missed_error(self, call: DurableCall | None = None) -> None:
        """Raises an error from an earlier run that has not recurred in this run.

        For example, the earlier run hit an error and deleted its sandbox in an `except` block.
        Without the error, this run would skip that block and continue with the deleted sandbox.
        """
        if self._stored is None or self._is_reached:
            return
        if call is not None and not _is_in_handler_itself(call) and not _is_awaited_work(call):
            return
        raise _load_missed(self._stored)

    def may_exceed_budget(self) -> bool:
        """Returns whether a clean-up step may start although a budget is used up."""
        # Once one clean-up step has spent beyond the budget, allow no more. Every step in an
        # `except` block counts as clean-up, but it may really be a fallback that spends more on
        # another LLM.
        if self.has_overspent:
            return False
        if self._over_budget_since is None:
            self._over_budget_since = clock.monotonic()
        return clock.monotonic() - self._over_budget_since < CLEAN_UP_S


class InnerCleanUps:
    """Like `CleanUp`, for errors that are handled inside a step or in a branch.

    A branch is an asyncio task or thread that the handler has started. Suppose that a branch runs
    step A, hits an error, and starts to clean up. The error is stored with a reference to A. If the
    error does not recur in a replay, the branch that repeats A gets the stored error from its next
    call.

    If the branch made no call before the error, a replay cannot tell which branch it was. The
    stored error is then raised when the enclosing handler or step makes a call of its own, or
    returns.
    """

    def __init__(self, journal: ParsedJournal, writer: RunWriter) -> None:
        self._writer = writer
        self._missed = dict(journal.inner_clean_ups)
        """The errors from earlier runs that have not recurred in this run yet.

        Each error was stored because it led to a clean-up. Its key is the name of the first step or
        spawn of that clean-up.
        """
        self._open: dict[tuple[Scope, object], str] = {}
        """The clean-ups in progress, which are `except` or `finally` blocks with steps or spawns.

        Maps a scope and an asyncio task or thread to the name of the block's first call.
        """

    def note_call(self, call: DurableCall) -> None:
        """Records that the handler has reached a call, whether it is replayed or new."""
        if call.name in self._missed and call.handling is not None:
            del self._missed[call.name]
            self._begin(call)

    def note_start(self, call: DurableCall) -> bool:
        """Records whether the calling code is handling an error as a new call starts.

        The first step or spawn in an `except` or `finally` block stores the error in the journal.
        The first call after the block clears the stored error. Returns whether a journal entry was
        added, which must be flushed before the call runs.
        """
        error = call.handling
        if error is None:
            if self._open and call.scope.is_alone(call):
                return self.end_all(call.scope)
            return self._end(call.scope, call.caller)
        is_new = (call.scope, call.caller) not in self._open and call.kind != WAIT
        is_own = error is not call.scope.handling and not _is_in_handler_itself(call)
        if not is_new or not is_own or not isinstance(error, Exception) or is_replayed(error):
            return False
        step_id = call.scope.step_id
        body = dump_exception(error)
        entry = Entry(INNER_CLEAN_UP, call.name, parent=step_id, after=call.previous, body=body)
        self._writer.add(entry)
        self._begin(call)
        return True

    def missed_error(self, step_id: str) -> Exception | None:
        """Returns an error from an earlier run that has not recurred in this run, or None.

        Only errors that had led to a clean-up step or spawn are stored. This looks inside the step
        `step_id`, or outside all steps if `step_id` is "".
        """
        for entry in self._missed.values():
            if entry.parent == step_id:
                return _load_missed(entry)
        return None

    def raise_missed_error(self, call: DurableCall) -> None:
        """Raises an error from an earlier run that has not recurred in this run.

        The earlier run has already begun to clean up after that error, so the handler must not
        continue without it. Does nothing while another asyncio task or thread of the handler may
        still hit the error.
        """
        if call.handling is not None or call.name in self._missed:
            return
        for entry in self._missed.values():
            is_same_branch = bool(entry.after) and entry.after == call.previous
            if entry.parent == call.scope.step_id and (is_same_branch or call.scope.is_alone(call)):
                raise _load_missed(entry)

    def end_all(self, scope: Scope) -> bool:
        """Marks all clean-ups in a handler or step as finished.

        Returns whether journal entries were added.
        """
        callers = [caller for open_scope, caller in self._open if open_scope is scope]
        for caller in callers:
            self._end(scope, caller)
        return bool(callers)

    def _begin(self, call: DurableCall) -> None:
        def on_end_of_branch(branch: asyncio.Task[object]) -> None:
            if not branch.cancelled() and branch.exception() is None:
                self._end(call.scope, branch)

        self._open[call.scope, call.caller] = call.name
        if isinstance(call.caller, asyncio.Task) and call.caller is not call.scope.main:
            call.caller.add_done_callback(on_end_of_branch)

    def _end(self, scope: Scope, caller: object) -> bool:
        name = self._open.pop((scope, caller), None)
        if name is not None:
            self._writer.add(Entry(INNER_CLEAN_UP, name))
        return name is not None


def _load_missed(entry: Entry) -> Exception:
    error = load_exception(entry.body)
    error.add_note(f"An earlier run had this error, and then began the {entry.id}.")
    return error


def _is_in_handler_itself(call: DurableCall) -> bool:
    """Returns whether the handler's main asyncio task or thread made this call outside steps.

    Calls made after a cancellation do not count, since they are not a reaction to the handler's own
    errors.
    """
    return not call.scope.step_id and call.caller is call.scope.main and not call.is_after_stop


def _is_awaited_work(call: DurableCall) -> bool:
    """Returns whether a call is ordinary work in an asyncio task that the handler awaits.

    It is not ordinary work if the caller, or the code that awaits it, is handling an error.
    """
    if isinstance(call.caller, threading.Thread) or call.is_after_stop:
        return False
    return call.outer.reaches_handler and not call.outer.errors and call.handling is None


def _make_errors_final(call: DurableCall) -> None:
    for error in (call.handling, *call.outer.errors):
        if error is not None and call.kind != WAIT:
            mark_final(error)
