"""The life cycle that all steps, spawns and waits share.

A *scope* holds either the handler's top-level calls or the calls nested in one step. Each call
passes through these `Scope` methods:

    open -> replay ------------------> close      if the journal has its outcome
    open -> replay -> start -> store -> close     otherwise

`replay` and `store` wait for the outcome's *turn*, so the handler gets its outcomes in the same
order in every run; see `order/outcome_order.py`. That order counts event loop iterations, so adding
or removing an `await` here can change it. After such an edit, run the tests in
tests/work/replay, which include randomly generated handlers.

A *branch* is an asyncio task or thread that the handler has started. A failure is *handled* once
the handler has continued to another call, and `coordq retry` does not repeat handled failures.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from pydantic_core import to_json

from coordq.base import clock
from coordq.base.tracebacks import drop_tracebacks
from coordq.work.journal.model import CANCELLED, FAILED, HANDLED, REFUSED, STEP, Entry
from coordq.work.replay.errors.final_errors import is_replayed, mark_replayed
from coordq.work.replay.errors.stored_exceptions import dump_exception, load_exception
from coordq.work.replay.identity import (
    ambiguous_key,
    current_section,
    framework_call,
    running_task,
)
from coordq.work.replay.inspection import outer_errors
from coordq.work.replay.inspection.loop_watch import current_watch
from coordq.work.replay.order.outcome_order import OutcomeOrder, OutcomeTurn
from coordq.work.tasks.control_exceptions import Suspended

if TYPE_CHECKING:
    from coordq.work.replay.files.workspace import Workspace
    from coordq.work.replay.run import DurableRun

CANCEL_MARGIN_S: Final = 1.0
"""Extra time for a replay to repeat a cancellation.

Suppose that an earlier run cancelled a step after 5 seconds. The replay then waits 5 seconds plus
this margin for the handler to cancel the step again. Only after that does the step start.
"""
REACTION_S: Final = 0.05
"""How long a replay lets an agent framework react to an outcome before it delivers the next one.

Its threads would otherwise get their outcomes almost at once, and finish in a random order. That
order often matters, as with `as_completed`. The framework's next call ends the delay.
"""
REACTION_CALLS_MAX: Final = 32
"""With more open calls than this, a replay skips that delay, which would add up to too much."""
CALLS_PER_ROUND: Final = 200
"""The number of replayed calls after which a replay yields to the event loop.

Replayed calls do no I/O, so a long replay would otherwise block the loop.
"""


class DurableCall:
    """One call of a step, spawn or wait.

    Create it at the moment of the call, because it captures the calling asyncio task or thread and
    the exception being handled.
    """

    workspace: Workspace | None = None
    """The workspace whose changes are stored with the outcome. Only a step can have one."""

    def __init__(self, kind: str, call_id: str, scope: Scope) -> None:
        self.kind = kind
        self.id = call_id
        self.name = f"{kind} {call_id}"
        """The call's key in the journal, which equals `Entry.call`."""
        self.scope = scope
        section = current_section.get()
        self.section_id: str = section.id if section and section.run is scope.run else ""
        """The ID of the innermost section inside which the call was made, or ""."""
        self.framework = framework_call.get()
        """Set if the call was made from inside an agent framework."""
        self.handling = self.framework.handling if self.framework else sys.exception()
        """The error in whose `except` or `finally` block the call was made."""
        self.caller: object = running_task() or threading.current_thread()
        self.outer = self._find_outer_errors()
        """The errors being handled by the code that started the calling asyncio task or thread."""
        self.previous = scope.note_caller(self)
        """The name of the previous call made by the same asyncio task.

        It is empty in the handler's main asyncio task and in threads.
        """
        self.is_in_branch = False
        """Whether the call is awaited outside the scope's main asyncio task or thread.

        This can be true even if the main asyncio task made the call. For example, `asyncio.gather`
        awaits each call in a new asyncio task.
        """
        self.is_after_stop = False
        """Whether this call is a clean-up step of a task that has been told to stop."""
        self.after = ""
        """The scope's `last_received` when this call started, or "" if it has had no branches."""
        self._received_before = scope.last_received
        self.turn: OutcomeTurn | None = None
        self.stored: Entry | None = None
        """The call's outcome from an earlier run, if any."""
        self.raised: BaseException | None = None
        """The exception that ended the call without an outcome, if any."""

    def release_data(self) -> None:
        """Drops references to the outcome and the handler's variables once the run is over."""
        drop_tracebacks(self.raised, self.handling, *self.outer.errors)
        self.caller = None
        self.stored = None

    def _find_outer_errors(self) -> outer_errors.OuterErrors:
        run = self.scope.run
        # A section is part of a framework's graph, which may be ending for another node's error.
        if self.framework is not None or self.section_id:
            return outer_errors.OuterErrors()
        if self.scope.step_id:
            return outer_errors.inside_step(self.caller)
        if self.caller in (run.main_task, run.main_thread):
            return outer_errors.OuterErrors()
        if run.main_thread is not None:
            return outer_errors.around_thread(run.main_thread)
        return outer_errors.around_task(self.caller, run.main_task)

    @property
    def outside_error(self) -> BaseException | None:
        """The error being handled when this call was made, if it did not come from the journal.

        Such an error may not recur in a replay, which would then never make this call.
        """
        handled = (self.handling, self.scope.outside_error, *self.outer.errors)
        return next((one for one in handled if one is not None and not is_replayed(one)), None)

    def entry(self, status: str, body: bytes = b"null") -> Entry:
        """Returns an entry for an outcome of this call."""
        # Mark the call as parallel if other calls ended while it ran, even if none is running now.
        was_overtaken = self.scope.last_received not in (self._received_before, self.name)
        is_optional = self.framework is not None and self.framework.is_optional
        is_parallel = was_overtaken or not self.scope.is_alone(self)
        return Entry(
            self.kind,
            self.id,
            status,
            parent=self.scope.step_id,
            parallel=is_parallel,
            after=self.after,
            skipped_entries=self.scope.run.checkpoints.skipped_entries if is_parallel else 0,
            optional=is_optional or self.outside_error is not None,
            tracks_sends=not self._received_before and not self.scope.run.journal.outcomes,
            body=body,
        )

    def cancellation_entry(self) -> Entry:
        """Returns an entry which says that the handler has just cancelled this call."""
        after_s = clock.monotonic() - self.scope.run.began_at
        return self.entry(CANCELLED, b"%.3f" % after_s)


class Scope:
    """Tracks a handler's top-level steps, spawns and waits, or those inside one step attempt.

    Args:
        step_id: The step's ID, or "" for the handler.
        main: The scope's main asyncio task or thread. Defaults to the first call's caller.
        order: Decides when each outcome in this scope is delivered.
    """

    def __init__(self, run: DurableRun, step_id: str, main: object, order: OutcomeOrder) -> None:
        self.run = run
        self.step_id = step_id
        self.main = main
        self.handling: BaseException | None = None
        """The error being handled, if the scope's step was called in `except` or `finally`."""
        self.outside_error: BaseException | None = None
        """The error that was being handled when this scope's step was called.

        It is None if that error came from the journal. See `DurableCall.outside_error`.
        """
        self.order = order
        self.open_calls: set[DurableCall] = set()
        self.running: set[DurableCall] = set()
        """The steps that have started, and whose outcome is not stored yet."""
        self.is_closed = False
        """Whether new calls are rejected, because the handler or step has ended or must end."""
        self.ended_by: Suspended | None = None
        """The wait or retry that ends this scope, even if its exception is not raised yet."""
        self._branches: set[object] = set()
        self._has_had_branches = False
        self._last_calls: WeakKeyDictionary[asyncio.Task[Any], str] = WeakKeyDictionary()
        self.last_received = ""
        """The name of the call whose outcome was most recently delivered in this scope."""
        self._unhandled: dict[str, str] = {}
        """Maps the name of each failed or cancelled call to its status.

        A call is removed once the handler has caught the error and continued.
        """
        self._sections_of_failures: dict[str, str] = {}
        self._changed = asyncio.Event()
        self._replayed_count = 0
        self._delayed_turn: OutcomeTurn | None = None
        self._is_out_of_order = False
        self._repeated_key = ""

    # -- The life cycle of a durable call ----------------------------------------------------------

    def note_caller(self, call: DurableCall) -> str:
        """Records an asyncio task's latest call, and returns the name of its previous call.

        The handler's main asyncio task is not tracked. Neither are threads, because a pool reuses a
        thread for unrelated work.
        """
        if not isinstance(call.caller, asyncio.Task) or call.caller is self.run.main_task:
            return ""
        previous = self._last_calls.get(call.caller, "")
        self._last_calls[call.caller] = call.name
        return previous

    def open(self, call: DurableCall) -> None:
        """Registers a call. Must run on the event loop, and must always be followed by `close`."""
        task = None if isinstance(call.caller, threading.Thread) else running_task()
        if self.main is None:
            self.main = call.caller
        call.is_in_branch = (task or call.caller) is not self.main
        if call.is_in_branch:
            self._has_had_branches = True
            if task is not None and task not in self._branches:
                self._branches.add(task)
                task.add_done_callback(self._branches.discard)
        if task is not None and not self.step_id:
            watch = current_watch()
            watch.tasks_in_calls.add(task)
            self.run.watch = watch
        if self._delayed_turn is not None:
            self.order.release(self._delayed_turn)
            self._delayed_turn = None
        self.open_calls.add(call)
        self.order.note_call(call)
        self.run.note_call(call)
        if self.order.given_up:
            self._refuse_swapped_steps(call)

    async def replay(
        self, call: DurableCall, load: Callable[[Entry], Awaitable[bytes]] | None = None
    ) -> Entry | None:
        """Returns the stored outcome of a step, spawn or wait, or None if it has to run.

        Args:
            call: A call that was passed to `open`.
            load: Fetches the full body of a stored outcome, for example from the blob store. It
                runs before the call waits for earlier outcomes to be delivered.

        Raises:
            Exception: The error with which an earlier run rejected the call.
        """
        if self.is_closed:
            raise await self.unwind()
        entry = call.stored = self.run.journal.outcomes.get(call.name)
        if entry is None:
            return None
        call.turn = self.order.reserve(entry.number, call)
        if entry.status == CANCELLED:
            await self._await_cancellation(call, float(entry.body))
            return None
        if load is not None and entry.status != REFUSED:
            entry = await self._load(entry, load)
        self._replayed_count += 1
        if self._replayed_count % CALLS_PER_ROUND == 0:
            await asyncio.sleep(0)
        await self.deliver(call, entry)
        await self.run.written_files.check_versions(self, entry)
        if self.ended_by is not None:
            raise await self.unwind()
        if entry.status == REFUSED:
            raise load_exception(entry.body)
        return entry

    async def start(
        self, call: DurableCall, check: Callable[[], Awaitable[Any]] | None = None
    ) -> None:
        """Prepares a step, spawn or wait that has no stored outcome.

        If earlier calls have failed, the handler must have caught their errors to get here, so
        those failures are recorded as handled.

        Args:
            call: A call that was passed to `open`.
            check: Raises if the call may not start, as when a budget is used up.
        """
        await self.run.before_new_call(call)
        await self.run.cancellation.before_start(call)
        if not self.is_alone(call):
            # Let the handler's other asyncio tasks react before this call starts:
            # - One of them may just have received an error that will end the handler. Starting this
            #   call would wrongly mark that error as handled.
            # - One of them may be about to cancel this call, because the call has lost a race.
            await self.order.settle()
        call.after = self.last_received if self._has_had_branches else ""
        # Copy the failures now. Another call may fail while `check` is awaited, and starting this
        # call would not show that the handler has caught that later error.
        failures = self._failures_seen_by(call)
        if not self.is_closed:
            self.run.check_may_start(call)
            if check is not None:
                try:
                    await check()
                except Exception as error:
                    await self.refuse(call, error)
                    raise
        if self.is_closed:
            raise await self.unwind()
        has_noted_clean_up = self.run.clean_up.note_start(call)
        has_noted_clean_up |= self.run.inner_clean_ups.note_start(call)
        if failures or has_noted_clean_up:
            await self._store_as_handled(failures)
        await self.run.store_sends(self.run.steps.current if self.step_id else None)

    async def store(self, call: DurableCall, entry: Entry) -> None:
        """Stores the outcome of a call, and waits for its turn. `receive` must follow at once."""
        call.turn = self.order.reserve(self.run.writer.add(entry))
        await self.run.writer.flush()
        self.stop_running(call)
        await self._wait_for_turn(call, entry)

    async def refuse(self, call: DurableCall, error: Exception) -> None:
        """Records the error that kept a call from starting.

        If the handler catches it and continues, replays raise the same error at this call.
        """
        entry = call.entry(REFUSED, dump_exception(error))
        mark_replayed(error)
        self.release_turn(call)
        call.turn = self.order.reserve(self.run.writer.add(entry))
        await self.deliver(call, entry)

    async def deliver(self, call: DurableCall, entry: Entry) -> None:
        """Waits until all earlier outcomes are delivered, and marks this one as received."""
        await self._wait_for_turn(call, entry)
        await self.receive(call, entry)

    async def _wait_for_turn(self, call: DurableCall, entry: Entry) -> None:
        assert call.turn is not None
        while not self.is_alone(call) or self.order.missing_before(call.turn):
            try:
                await self.order.wait(call.turn)
                break
            except asyncio.CancelledError:
                # A replay may be slower than the earlier run, so one of the handler's timeouts may
                # now cancel a call that originally finished in time. The replay must get the same
                # outcomes, so ignore the cancellation if an earlier run received this outcome.
                was_received = 0 < entry.number <= self.run.journal.received.get(self.step_id, 0)
                if not was_received or self._is_ending():
                    raise

    async def receive(self, call: DurableCall, entry: Entry) -> None:
        """Marks an outcome whose turn has come as received. If the run has ended, it unwinds."""
        if self.ended_by is not None:
            self.release_turn(call)
            raise await self.unwind()
        self.last_received = call.name
        if not (self.step_id or call.section_id or call.framework or entry.parallel):
            self.run.checkpoints.note_outcome(call.name)
        cancellation = self.run.cancellation
        cancellation.replayed_until = max(cancellation.replayed_until, entry.number)
        if entry.status in {FAILED, REFUSED} and call.name not in self.run.journal.handled:
            self._unhandled[call.name] = entry.status
            self._sections_of_failures[call.name] = call.section_id

    def close(self, call: DurableCall, error: BaseException | None = None) -> None:
        """Records that a call has ended. `error` is the exception that the call raises, if any."""
        if isinstance(error, GeneratorExit):
            # The garbage collector is closing an abandoned coroutine, and there may be no event
            # loop.
            return
        if isinstance(error, asyncio.CancelledError) and not self._is_ending():
            mark_replayed(error)
            if call.stored is None or call.stored.status != CANCELLED:
                self.run.writer.add(call.cancellation_entry())
                self._unhandled[call.name] = CANCELLED
        if self.ended_by is not None:
            self.run.in_memory.has_begun_to_unwind = True
        if not self.step_id:
            current_watch().tasks_in_calls.discard(running_task())
        self.open_calls.discard(call)
        self.stop_running(call)
        if call.framework and call.stored:
            self._delay_next_outcome(call)
        self.release_turn(call)
        call.raised = error
        self.run.note_closed(call)

    # -- Helpers for the life cycle of a durable call ----------------------------------------------

    def _failures_seen_by(self, call: DurableCall) -> dict[str, str]:
        """Returns the unhandled failures, apart from those of the sections beside a call's own."""
        seen = {}
        for name, status in self._unhandled.items():
            failed_in = self._sections_of_failures.get(name, "")
            if failed_in.startswith(call.section_id) or call.section_id.startswith(failed_in):
                seen[name] = status
        return seen

    def _delay_next_outcome(self, call: DurableCall) -> None:
        """Keeps a replayed call's turn while the framework reacts to it. See `REACTION_S`."""
        turn = call.turn
        if turn is not None and 0 < len(self.open_calls) <= REACTION_CALLS_MAX:
            call.turn = None
            self._delayed_turn = turn
            asyncio.get_running_loop().call_later(REACTION_S, self.order.release, turn)

    def is_alone(self, call: DurableCall) -> bool:
        """Returns whether nothing runs in parallel with this call, so it needs no ordering."""
        return not call.is_in_branch and not self._branches and len(self.open_calls) == 1

    def has_new_failure(self) -> bool:
        """Returns whether a call has failed, and the handler has made no call since."""
        return FAILED in self._unhandled.values()

    def has_made_calls(self, branch: object) -> bool:
        """Returns whether a running asyncio task has called a step, a spawn or a wait."""
        return branch in self._branches

    def stop_running(self, call: DurableCall) -> None:
        """Removes a call from `running`, so that `finish` no longer waits for it."""
        self.running.discard(call)
        self._changed.set()

    def release_turn(self, call: DurableCall) -> None:
        """Gives up a call's position in the delivery order, so that later outcomes can follow."""
        if call.turn is not None:
            self.order.release(call.turn)
            call.turn = None
        if call.workspace is not None:
            call.workspace.note_stopped(call.id)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Waits until `condition`, which checks `open_calls` or `running`, returns True."""
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    async def mark_failures_handled(self) -> None:
        """Records in the journal that the handler has continued past all failed calls so far."""
        await self._store_as_handled(dict(self._unhandled))

    async def _store_as_handled(self, failures: dict[str, str]) -> None:
        for name, status in failures.items():
            if status == CANCELLED and name.startswith(STEP):
                await self.run.output.withdraw(name.removeprefix(f"{STEP} "))
        # A parallel call may already have added these failures to the journal. Do not add them
        # twice, but still wait until Redis has stored them.
        new = {name: status for name, status in failures.items() if name not in self.run.handled}
        if new:
            self.run.handled.update(new)
            self.run.writer.add(Entry(HANDLED, body=to_json(new)))
        await self.run.writer.flush()
        for name in failures:
            self._unhandled.pop(name, None)

    def _refuse_swapped_steps(self, call: DurableCall) -> None:
        """Fails the run if steps that share a key may have received each other's results.

        Such steps are told apart only by their order ("fetch#1", "fetch#2"). That is unsafe once
        the replay has delivered parallel outcomes in a different order than the journal's.
        """
        # Detect a stored call that comes too late. If the replay has given up waiting for this
        # call, later outcomes were delivered first, so the order differs from the journal.
        self._is_out_of_order |= call.name == self.order.given_up
        key, _, occurrence = call.id.rpartition("#")
        stored = self.run.journal.outcomes.get(f"{STEP} {key}#1")
        is_repeated = call.kind == STEP and occurrence != "1"
        if is_repeated and stored is not None and stored.parallel:
            self._repeated_key = key
        if self._is_out_of_order and self._repeated_key:
            where = "in a loop beside branches that have ended in another order in this run"
            self.run.fail(ambiguous_key("step", self._repeated_key, where))

    async def _load(self, entry: Entry, load: Callable[[Entry], Awaitable[bytes]]) -> Entry:
        try:
            body = await load(entry)
        except Exception as error:
            self.run.fail(error)
            raise
        return entry if body is entry.body else replace(entry, body=body)

    async def _await_cancellation(self, call: DurableCall, after_s: float) -> None:
        """Replays a call that the handler cancelled in an earlier run.

        Waits for the handler to cancel the call again. If that does not happen, this method
        returns, and the call starts normally.
        """
        assert call.turn is not None
        await self.order.wait(call.turn)
        if self.ended_by is not None:
            raise await self.unwind()
        await asyncio.sleep(after_s + CANCEL_MARGIN_S)
        task = running_task()
        if task is not None and task.cancelling():
            # Raise a cancellation that is still pending. The handler cancelled this asyncio task
            # during the replay of an earlier call, but `deliver` suppressed the CancelledError
            # then.
            raise asyncio.CancelledError
        self.release_turn(call)
        call.stored = None

    # -- Ending the scope --------------------------------------------------------------------------

    def _is_ending(self) -> bool:
        """Returns whether a cancellation comes from coordq, and not from the handler."""
        return self.is_closed or self.run.is_stopped

    async def finish(self) -> None:
        """Rejects further calls, and waits until the running steps are stored."""
        self.is_closed = True
        await self.wait_until(lambda: not self.running)

    def close_for(self, reason: Suspended) -> None:
        """Rejects further calls because of a wait or retry, unless the scope is already closed."""
        if not self.is_closed:
            self.ended_by = reason
            self.is_closed = True

    def release_data(self) -> None:
        """Drops tracebacks and references to asyncio tasks once the run is over."""
        drop_tracebacks(self.ended_by)
        self._branches.clear()

    def reopen(self) -> None:
        """Undoes `close_for`, so that a run can continue after waiting in memory."""
        self.ended_by = None
        self.is_closed = False

    async def end_with(self, reason: Suspended) -> BaseException:
        """Closes the scope for a wait or retry, and returns the exception for the call to raise."""
        self.close_for(reason)
        return await self.unwind()

    async def unwind(self) -> BaseException:
        """Waits for running steps, and returns the exception that unwinds the handler or step."""
        if self.ended_by is not None:
            self.run.in_memory.has_begun_to_unwind = True
        # Let running steps finish before the exception is raised. Inside a TaskGroup, the exception
        # would cancel them.
        await self.finish()
        if self.ended_by is None:
            return asyncio.CancelledError()
        if not self.step_id:
            self.run.cancel_branches()
        return self.ended_by
