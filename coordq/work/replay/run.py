"""The state that the steps, spawns and waits of one run share.

`DurableRun` connects the parts of this package. Read `scope.py` first, and see README.md for an
overview and the terms used here.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final, cast
from weakref import WeakSet

from pydantic_core import to_json

from coordq.base import clock
from coordq.base.handler_state import current_workspace
from coordq.base.json_fields import read_json
from coordq.base.tracebacks import drop_tracebacks
from coordq.errors import PayloadTooLarge
from coordq.work.journal.model import (
    EFFECT,
    ENTRIES_MAX,
    ERROR,
    HAND_OVER,
    HANDLED,
    PATCH,
    STEP,
    WAIT,
    Entry,
)
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.replay.checkpoints import Checkpoints
from coordq.work.replay.errors.cancellation import RunCancellation
from coordq.work.replay.errors.clean_up import CleanUp, InnerCleanUps
from coordq.work.replay.files.written_files import WrittenFiles
from coordq.work.replay.identity import current_section, framework_call, running_task
from coordq.work.replay.inspection.loop_watch import LoopWatch
from coordq.work.replay.order.handler_order import HandlerOrder
from coordq.work.replay.order.outcome_order import OutcomeOrder
from coordq.work.replay.output import OutputWriter
from coordq.work.replay.scope import DurableCall, Scope
from coordq.work.replay.sections import Section, Sections
from coordq.work.replay.spawns import Spawns
from coordq.work.replay.steps.hand_over import HandOver
from coordq.work.replay.steps.steps import StepCall, Steps
from coordq.work.replay.waits.in_memory_waits import InMemoryWaits
from coordq.work.replay.waits.waits import Waits
from coordq.work.replay.writer import RunWriter
from coordq.work.tasks.calls.claim import Claim, without_data
from coordq.work.tasks.control_exceptions import HandedOver, StepRetry, Suspended

if TYPE_CHECKING:
    from coordq.work.handlers.drain import Drain
    from coordq.work.replay.context_protocols import ContextBackendProtocol
    from coordq.work.replay.files.workspace import Workspace
    from coordq.work.replay.order.dry_replay import DryReplay

IGNORED_ENDS_MAX: Final = 2
"""How many `ctx` calls a suspended handler makes before coordq interrupts it.

A handler that keeps making calls is probably catching `Suspended` in a loop.
"""
_log: Final = logging.getLogger("coordq.worker")


class DurableRun:
    """One run of a task that uses its journal.

    Args:
        main_task: The asyncio task of an async handler; None for a sync one.
        main_thread: The thread of a sync handler, if it is known.
        branches: The other asyncio tasks that have used the handler's context.
        context_type: The context's class, passed in to avoid a circular import.
        checks_files: Whether a replay is held if it lacks files that its steps have written.
        agent: The name of the handler's agent, which is stored with its output.
        drain: Tells when the worker shuts down.
    """

    def __init__(
        self,
        claim: Claim,
        backend: ContextBackendProtocol,
        checkpoints: Checkpoints,
        *,
        main_task: object,
        main_thread: threading.Thread | None,
        branches: WeakSet[asyncio.Task[Any]],
        context_type: type,
        checks_files: bool = False,
        agent: str = "",
        drain: Drain | None = None,
    ) -> None:
        self.claim = claim
        self.backend = backend
        self.checkpoints = checkpoints
        self.main_task = main_task
        self.main_thread = main_thread
        self.branches = branches
        self.context_type = context_type
        self.watch = LoopWatch()
        """Records the handler's asyncio tasks and timeouts. `Scope.open` sets this attribute."""
        self.journal: ParsedJournal = claim.journal or ParsedJournal()
        self.began_at = clock.monotonic()
        self.is_stopped = False
        """Whether the worker has stopped the run, or the run is over."""
        self.handled: set[str] = set()
        """The names of the failed calls that the handler has caught and moved past in this run."""
        self._fatal_error: Exception | None = None
        self._mistake: Exception | None = None
        self._parallel_outcomes = _parallel_outcomes(self.journal)
        self.writer = RunWriter(claim, backend, self.journal.length, agent)
        self.clean_up = CleanUp(self.journal, self.writer)
        self.inner_clean_ups = InnerCleanUps(self.journal, self.writer)
        self.cancellation = RunCancellation(self)
        self.next_arguments: bytes | None = None
        """The next run's arguments, set once the handler has exited via `ctx.continue_as_new`."""
        self.next_headers: dict[str, str] | None = None
        """The headers that go with the next run's arguments, if they differ from this run's."""
        self.requested_arguments: bytes | None = None
        """The arguments passed to `ctx.continue_as_new`.

        That method ends the handler by raising an exception. If it is called in a background
        asyncio task, the exception may never reach the handler, so the request is also kept here.
        """
        self._ignored_ends = 0
        self._is_storing_sends = False
        self.has_unnoted_effect = False
        """Whether this replay has had an effect outside steps, and has made no new call since."""
        self.repeated_model_calls: set[str] = set()
        """The model calls outside steps of which this replay has warned."""
        self.has_raised = False
        """Whether the handler has ended with an error of its own, after all stored outcomes."""
        self._closed_calls: WeakSet[DurableCall] = WeakSet()
        self.has_released_data = False
        self._is_held = claim.is_held
        self._patches = {name: read_json(one.body) for name, one in self.journal.patches.items()}
        self._unconfirmed_patches = self.journal.patches_without_calls()
        """The names of the patches that may have been rolled back before they had any effect.

        For each of them, `ctx.patched` returned True in an earlier run, but no step, spawn or wait
        was stored afterwards. This run confirms such a patch by calling `ctx.patched` again.
        `before_new_call` discards the patches that remain unconfirmed.
        """
        self._replayed_checkpoint: tuple[bytes, int] | None = None
        """A checkpoint that the handler made while replaying, and its position in the journal.

        It is saved only once the replay has shown that the code matches the journal.
        """
        self.dry_replay = cast("DryReplay | None", claim.dry_replay)
        if self.dry_replay is not None:
            self.dry_replay.run = self
        self.sections = Sections(self)
        self.order = HandlerOrder(self)
        self.scope = Scope(self, "", main_task or main_thread, self.order)
        """Tracks the handler's top-level steps, spawns and waits."""
        self.output = OutputWriter(self)
        self.steps = Steps(self)
        self.hand_over = HandOver(self, drain)
        self.spawns = Spawns(self)
        self.waits = Waits(self)
        self.in_memory = InMemoryWaits(self)
        self.written_files = WrittenFiles(self, backend.start_folder if checks_files else "")
        self.workspace: Workspace | None = None
        """The workspace of the `ctx.workspace` block that the handler has entered, if any."""
        self.agent_keys: dict[str, Any] | None = None
        """The `StepKeys` of `integrations/any_agent`, by the ID of their step or section."""
        self.kept_alive: list[object] = []
        """Objects that the handler's threads refer to weakly, and need until the run is over."""

    @property
    def enclosing(self) -> StepCall | Section | None:
        """The innermost step or section inside which the caller runs. It numbers the calls."""
        step = self.steps.current
        section: Section | None = current_section.get()
        is_innermost = section is not None and section.run is self and section.step is step
        return section if is_innermost else step

    @property
    def workspace_of_caller(self) -> Workspace | None:
        """The workspace that the caller uses. It is closed if the caller has outlived its block."""
        inherited = cast("Workspace | None", current_workspace.get())
        if inherited is not None and inherited.run is self:
            return inherited
        return self.workspace if self.workspace and self.workspace.includes_outside_steps else None

    def new_scope(self, step_id: str, main: object = None) -> Scope:
        """Creates a scope for the calls inside a step, or for calls after the handler returns."""
        order = OutcomeOrder(self._parallel_outcomes.pop(step_id, ()), self.is_skipped)
        return Scope(self, step_id, main, order)

    def skipped_until(self) -> int:
        """Returns the number of the last journal entry that this run may skip."""
        return max(self.checkpoints.skipped_entries, self.journal.started_over_at)

    def is_skipped(self, entry: Entry) -> bool:
        """Returns whether this run may omit the step, spawn or wait that `entry` records.

        For example, a run that continues from a checkpoint need not repeat the calls before the
        checkpoint.
        """
        # A wait that is not in the journal yet has no real entry number. Look it up in the
        # checkpoint by its kind and key instead.
        if entry.number > self.journal.length:
            return self.checkpoints.may_skip(entry.id.rpartition("#")[0])
        return entry.number <= self.skipped_until() or self.sections.may_skip(entry)

    @property
    def ended_by(self) -> Suspended | None:
        """The wait or retry that has ended the run, although the handler may not have noticed."""
        if isinstance(self.scope.ended_by, StepRetry):
            return self.steps.latest_retry
        return self.scope.ended_by

    def fail(self, error: Exception) -> None:
        """Fails the run even if the handler catches `error`.

        This is for errors after which the run could no longer be replayed faithfully.
        """
        self._fatal_error = error

    def note_mistake(self, error: Exception) -> None:
        """Fails the run because the handler has misused `ctx`, even if it catches `error`.

        Unlike with `fail`, clean-up steps may still run. If the misuse is inside a step, that step
        stores no outcome, nor do the steps around it. With a stored outcome, later runs would skip
        the faulty code and hide the error.
        """
        self._mistake = self._mistake or error
        step = self.steps.current
        while step is not None:
            step.mistake = error
            step = step.parent

    def note_call(self, call: DurableCall) -> None:
        """Records that the handler has reached a call, whether it is replayed or new."""
        self.written_files.check()
        self.clean_up.note_call(call)
        self.inner_clean_ups.note_call(call)
        if self._is_held and self.order.first_unread() is None:
            self.backend.note_journal_read()

    async def before_new_call(self, call: DurableCall) -> None:
        """Finishes the replay before a new call. Closes the run on a journal mismatch."""
        if self.dry_replay is not None:
            await self.dry_replay.end_at(call)
        if self.is_stopped or call.scope.is_closed:
            return
        if not self.order.is_caught_up:
            await self.order.catch_up(call)
        if not self.order.has_inner_calls(call):
            await self.written_files.check_versions(call.scope)
        if self.scope.is_closed:
            return
        await self.written_files.store_removals()
        while self._unconfirmed_patches:
            # An earlier run got True from `ctx.patched`, but this run has not made that call,
            # perhaps because the deploy was rolled back. This run is therefore taking the old path.
            # Discard the stored True, so that replays take the old path too if the patch is
            # deployed again.
            name = self._unconfirmed_patches.pop()
            del self._patches[name]
            self.writer.add(Entry(PATCH, name))
        if self._replayed_checkpoint is not None:
            body, entries = self._replayed_checkpoint
            await self.replace_checkpoint(body, entries=entries)
        # The replay has shown that the code matches the journal, so the task is no longer held.
        # Record that now, because the step may take hours. But if the step has nested calls in the
        # journal, keep the task held, since those calls have not been checked yet.
        if self._is_held and call.kind == STEP and not self.order.has_inner_calls(call):
            self._is_held = False
            await self.backend.end_hold(self.claim)

    async def store_sends(self, step: StepCall | None = None) -> None:
        """Stores the tasks and messages that the handler, or one of its steps, has sent so far."""
        sends = self.checkpoints.sends
        for entry in sends.take_entries(step) if sends else ():
            self.writer.add(entry)
            self._is_storing_sends = True
        if self.has_unnoted_effect:
            self.has_unnoted_effect = False
            self._note_progress(EFFECT)
            self._is_storing_sends = True
        # Parallel calls wait too, so that they still start in their order.
        if self._is_storing_sends:
            await self.writer.flush()
            self._is_storing_sends = False

    def note_end(self) -> bool:
        """Adds an entry that tells the next run how this one has ended. Returns whether it has."""
        # A handler that polls may raise `Snooze` again and again.
        is_unchanged = self.writer.last_number == self.journal.length
        is_noted = is_unchanged and self.journal.last_event == ERROR
        is_handed_over = isinstance(self.ended_by, HandedOver)
        has_entries = self.writer.last_number > 0 and self.dry_replay is None
        if has_entries and (is_handed_over or (self.has_raised and not is_noted)):
            self._note_progress(HAND_OVER if is_handed_over else ERROR)
            return True
        return False

    def _note_progress(self, progress: str) -> None:
        # Older releases reject an entry of an unknown kind, but ignore an unknown field.
        after = self.scope.last_received
        self.writer.add(Entry(HANDLED, after=after, progress=progress, body=b"{}"))

    async def patched(self, name: str) -> bool:
        """Returns whether the run takes the new path of a patch. See `Context.patched`."""
        self._unconfirmed_patches.discard(name)
        if name not in self._patches:
            is_new_place = await self.order.is_at_end()
            if self.scope.is_closed:
                raise await self.scope.unwind()
            # Check again, because parallel code may have called `patched` with this name during the
            # await.
            if name not in self._patches:
                self._patches[name] = is_new_place
                self.writer.add(Entry(PATCH, name, body=to_json(is_new_place)))
        await self.writer.flush()
        return bool(self._patches[name])

    def inactive_patches(self) -> list[str]:
        """Returns the change names for which `ctx.patched` returns False in this task."""
        return [name for name, is_patched in self._patches.items() if not is_patched]

    def check_may_start(self, call: DurableCall) -> None:
        """Raises if the run must not start a new call."""
        if self._fatal_error is not None:
            raise self._fatal_error
        if call.kind != WAIT and call.scope is self.scope:
            self._check_rejections(is_in_branch=call.is_in_branch)
        if self._mistake is not None and not self._cleans_up(call):
            self.note_mistake(self._mistake)
            raise self._mistake
        self.clean_up.raise_missed_error(call)
        self.inner_clean_ups.raise_missed_error(call)
        if self.writer.last_number >= ENTRIES_MAX:
            self._fatal_error = PayloadTooLarge(
                f"The {call.name} did not start, since a task's journal has at most "
                f"{ENTRIES_MAX:,} entries. Call ctx.continue_as_new from time to time, or divide "
                "the work among tasks with ctx.spawn."
            )
            raise self._fatal_error

    def _check_rejections(self, *, is_in_branch: bool) -> None:
        """Fails the run if a retry bypasses an approval that a person has already rejected."""
        self._mistake = self._mistake or self.waits.bypassed_rejection(is_in_branch=is_in_branch)

    def _cleans_up(self, call: DurableCall) -> bool:
        step = call if isinstance(call, StepCall) else self.steps.current
        return call.handling is not None or (step is not None and step.cleans_up())

    async def save_checkpoint(self, state: bytes) -> None:
        """Stores the handler's state, which is JSON."""
        if self.scope.open_calls:
            # Let just-cancelled calls, such as the losers of a race, write their cancellation to
            # the journal before the checkpoint is saved.
            await self.scope.order.settle()
        self._check_may_continue()
        # Clear the stored errors that the handler is cleaning up after. A run that resumes from
        # this checkpoint may skip the `except` or `finally` block, and would then wrongly get the
        # stored error again. See errors/clean_up.py.
        self.clean_up.end()
        self.inner_clean_ups.end_all(self.scope)
        await self.scope.mark_failures_handled()
        # Recreate any child tasks that another shard has lost in a failover. This is the last
        # chance, because runs that resume from the checkpoint may skip their spawns.
        await self.spawns.replace_lost_children()
        body = self.checkpoints.with_completed(state)
        if unread := self.order.first_unread():
            # The handler is still replaying, so Redis may hold a later checkpoint. Keep this
            # checkpoint in memory, and save it only once the code is known to match the whole
            # journal.
            self._replayed_checkpoint = body, unread.number - 1
        else:
            await self.replace_checkpoint(body)
        # Parse the state back from JSON, so that this run sees the same values as a later run.
        self.checkpoints.set_state(read_json(state))

    async def replace_checkpoint(self, body: bytes, *, entries: int | None = None) -> None:
        """Stores a checkpoint in the format of `checkpoints.py`.

        Args:
            body: The checkpoint.
            entries: How many entries of the journal come before it. Defaults to all.
        """
        self._replayed_checkpoint = None
        save = self.backend.checkpoint
        await self.writer.write(lambda label: save(self.claim, label, body, entries))

    async def on_return(self) -> None:
        """Completes a run whose handler has returned. Raises if its result must be discarded."""
        self._check_rejections(is_in_branch=False)
        self._check_may_continue()
        self.scope.is_closed = True
        self.next_arguments = self.next_arguments or self.requested_arguments
        self.clean_up.end()
        self.inner_clean_ups.end_all(self.scope)
        await self.writer.flush()
        await self.spawns.replace_lost_children()
        await self.output.drop_rest()

    def _check_may_continue(self) -> None:
        if self._fatal_error is not None:
            raise self._fatal_error
        if self._mistake is not None:
            raise self._mistake
        self.clean_up.raise_missed_error()
        missed_error = self.inner_clean_ups.missed_error("")
        if missed_error is not None:
            raise missed_error

    def note_call_after_end(self) -> None:
        """Interrupts a handler that keeps catching `Suspended`, as a retry loop may do."""
        self.waits.suspension.note_call_while_cached()
        self.in_memory.has_begun_to_unwind = True
        if sys.exception() is not None or self.ended_by is None:
            return  # the handler is already unwinding
        if framework_call.get():
            return  # A framework's parallel tools and retries cannot know that the run has ended.
        self._ignored_ends += 1
        if self._ignored_ends != IGNORED_ENDS_MAX:
            return
        _log.warning(
            "task %s keeps catching the exception that ends its run for a wait or a retry. Catch "
            "or retry only Exception, not BaseException",
            self.claim.id,
        )
        if running_task() is not None:
            asyncio.get_running_loop().call_soon(self.cancel_branches)
        elif threading.current_thread() is self.main_thread:
            self.backend.run_blocking(self._stop_sync_handler())

    async def _stop_sync_handler(self) -> None:
        """Stops a sync handler's run.

        Its thread cannot be interrupted, so the worker treats the thread as stuck.
        """
        self.backend.cancel_branches(self.claim)

    def release_data(self) -> None:
        """Drops the arguments, results and errors of a finished run, to free memory at once.

        The run's objects form reference cycles, so the data would otherwise stay until the next
        garbage collection. The objects themselves remain usable, because they must still reject
        calls from threads and asyncio tasks that outlive the handler.
        """
        drop_tracebacks(self._fatal_error, self._mistake)
        self.claim = without_data(self.claim)
        self.journal.outcomes.clear()
        self.journal.change_sets.clear()
        self.journal.changes_during.clear()
        self.checkpoints = Checkpoints(None)
        self.next_arguments = None
        self.requested_arguments = None
        self._replayed_checkpoint = None
        self._parallel_outcomes.clear()
        self.agent_keys = None
        self.sections = Sections(self)
        self.kept_alive.clear()
        self.writer.release_data(self.claim)
        self.scope.release_data()
        self.steps.release_data()
        self.cancellation.release_data()
        self.spawns.remote.clear()
        self.has_released_data = True
        for call in list(self._closed_calls):
            call.release_data()

    def note_closed(self, call: DurableCall) -> None:
        """Remembers an ended call, so that its data is freed when the run is over.

        If the run is already over and the call raised, its data is freed right away.
        """
        self._closed_calls.add(call)
        if self.has_released_data and call.raised is not None:
            asyncio.get_running_loop().call_soon(call.release_data)

    def cancel_branches(self) -> None:
        """Cancels the asyncio tasks of a suspended handler, except the calling task."""
        if self.main_task is None:
            return
        self.backend.cancel_branches(self.claim)
        for task in self.branches:
            if task is not running_task():
                task.cancel()
        self.branches.clear()


def _parallel_outcomes(journal: ParsedJournal) -> dict[str, list[Entry]]:
    """Returns the outcomes of parallel nested calls in journal order, grouped by parent step."""
    parallel = [entry for entry in journal.outcomes.values() if entry.parallel and entry.parent]
    by_step = defaultdict(list)
    for entry in sorted(parallel, key=lambda entry: entry.number):
        by_step[entry.parent].append(entry)
    return by_step
