"""Stops a replay whose code does not match the journal, before it starts anything new.

A handler must repeat all its stored calls (steps, spawns and waits), in order, before it starts a
new call or returns. Otherwise a call could get another call's outcome, or bypass a rejected
approval. If the handler breaks this rule, the run ends with `JournalMismatch` and the task is held;
see lua/tasks/lib/hold.lua. An entry is *unread* until the handler has repeated its call.

Every replay is checked, since a setting or a library can change the path of unchanged code.
Temporal and DBOS match calls by position. coordq matches them by key, so parallel asyncio tasks or
threads may make their calls in any order. Their outcomes are still delivered in the stored order;
see `outcome_order.py`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from coordq.errors import Refused
from coordq.work.journal.model import (
    CANCELLED,
    STEP,
    WAIT,
    Entry,
    describe_call,
    describe_entry,
)
from coordq.work.replay.errors.final_errors import is_replayed, refuses_outcome
from coordq.work.replay.inspection import activity, threads
from coordq.work.replay.order.outcome_order import OutcomeOrder, OutcomeTurn
from coordq.work.tasks.control_exceptions import JournalMismatch

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.scope import DurableCall

BUSY_ROUNDS_MAX: Final = 20
"""How many extra periods of `PATIENCE_S` a replay gives the handler to repeat a stored call.

The time is extended only while the handler is busy with work outside steps.
"""
ANSWER_CHECK: Final = f"{WAIT} look#"
"""The journal name prefix of the zero-length sleeps that coordq inserts into a busy handler.

They suspend the run briefly to fetch signals and approvals. See `Suspension.before_step`.
"""
_APPROVAL: Final = f"{WAIT} approval "


class HandlerOrder(OutcomeOrder):
    """Enforces the journal's order on the calls that a handler makes outside steps."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self._end = run.journal.length + 2
        """A position in the delivery order that comes after every outcome of earlier runs."""
        self._inside: dict[str, set[str]] = defaultdict(set)
        """Maps a step's name to the steps at or below it that have a nested call in the journal.

        Suppose that step A called step B, and B called step C. If C's outcome is stored, A maps to
        {B}. If B's outcome is stored too, A maps to {A, B}.
        """
        self._open_waits = _read_open_waits(run)
        super().__init__(self._read_expected(), run.is_skipped)
        self.is_caught_up = not self._expected and not self._open_waits
        """Whether the replay is complete, so that new calls may start."""
        self._asking_for_end: list[OutcomeTurn] = []
        self._busy_rounds: dict[str, int] = defaultdict(int)
        self.replaced: dict[str, Entry] = {}
        """For each approval whose proposal has changed, the stored answer to the old proposal."""

    def _read_expected(self) -> list[Entry]:
        journal = self._run.journal
        calls = journal.calls()
        own = {entry.call: entry for entry in calls if not entry.parent}
        expected: dict[str, Entry] = {}
        for entry in calls:
            if entry.parent:
                unended = self._outer_step_of(entry, own)
                if unended is not None and entry.call not in journal.passed_over:
                    expected.setdefault(unended.call, unended)
            # Keep parallel calls even if the replay is allowed to skip them. If the handler does
            # make such a call, its outcome must be delivered in the stored order.
            elif entry.parallel or self._is_required(entry):
                expected[entry.call] = entry
        for wait_id in self._run.checkpoints.saved.answered_waits:
            answer = Entry(WAIT, wait_id, parallel=True, number=journal.length + 1)
            expected.setdefault(answer.call, answer)
        for wait in self._run.dry_replay.open_waits if self._run.dry_replay else ():
            if wait.parallel or self._is_required(wait):
                expected.setdefault(wait.call, wait)
        kept = (entry for entry in expected.values() if entry.call not in journal.passed_over)
        return [entry for entry in kept if not entry.call.startswith(ANSWER_CHECK)]

    def _outer_step_of(self, inner: Entry, own: dict[str, Entry]) -> Entry | None:
        """Returns a placeholder entry for the unfinished step that made the nested call `inner`.

        The placeholder makes the replay expect that step, which has no stored outcome yet. Returns
        None if a replay may skip `inner`, or if an enclosing step has ended. `own` holds the
        entries of the top-level calls that have ended.
        """
        # A nested step's ID looks like "outer#1/inner#1". Find the end of the outermost step's ID,
        # which is a "#" and a number. A step key may itself contain "#1/", so try every match.
        ends = re.finditer(r"#\d+(?=/|$)", inner.parent)
        outer_calls = [f"{STEP} {inner.parent[: end.end()]}" for end in ends]
        for call in outer_calls:
            self._inside[call].add(f"{STEP} {inner.parent}")
        if inner.optional or any(call in own for call in outer_calls):
            return None
        return Entry(STEP, inner.parent, parallel=True, number=inner.number)

    def _is_required(self, entry: Entry) -> bool:
        # A cancelled call need not be repeated. It may have lost a race, and in a replay its
        # asyncio task may be cancelled before it gets as far as the call.
        is_optional = entry.optional or entry.status == CANCELLED
        return not is_optional or entry.is_rejection

    # -- Tracking the handler's calls --------------------------------------------------------------

    def note_call(self, call: DurableCall) -> None:
        """Records that the handler has reached a call, whether it is replayed or new."""
        self._open_waits.pop(call.name, None)
        if self._expected:
            self._asked.add(call.name)
            self._asked.update(self._inside.get(call.name, ()))

    def has_inner_calls(self, step: DurableCall) -> bool:
        """Returns whether earlier runs have stored calls inside a step."""
        return step.name in self._inside

    def _take_other_proposal(self, approval: DurableCall) -> Entry | None:
        """Finds the stored answer to an approval with the same key but a different proposal.

        Only answers that have not been replayed count. The one found is marked as replayed.
        """
        for entry in self._expected:
            is_unread_approval = entry.call.startswith(_APPROVAL) and self._is_unread(entry)
            if is_unread_approval and _approval_key(entry.call) == _approval_key(approval.name):
                self._asked.add(entry.call)
                if self._run.dry_replay is not None:
                    self._run.dry_replay.note_new_proposal(approval)
                return entry
        return None

    def first_unread(self) -> Entry | None:
        """Returns the first required journal entry whose call the handler has not repeated yet."""
        # Called for its side effect, which drops replayed entries from the front of `_expected`.
        self.missing_before(OutcomeTurn(0))
        unread = filter(self._is_unread, self._expected)
        return next(filter(self._is_required, unread), None)

    def expect_nothing(self) -> None:
        """Stops checking calls against the journal, so that coordq can make calls of its own."""
        self._expected.clear()
        self.is_caught_up = True

    async def catch_up(self, call: DurableCall | None) -> None:
        """Waits until the whole journal is replayed, or a mismatch has closed the run.

        Args:
            call: The new call that is about to start, or None if the handler has returned.
        """
        if self.is_caught_up or self._run.scope.is_closed:
            return
        # If the task was cancelled in an earlier run, wait only for the entries before the
        # cancellation (`stopped_at`). The later entries are clean-up steps, which the handler
        # cannot reach until it gets the CancelledError again.
        turn = self.reserve(self._run.journal.stopped_at or self._end, call)
        try:
            is_alone = call is None or call.scope.is_alone(call)
            if not is_alone or self.missing_before(turn):
                await self.wait(turn)
        finally:
            self.release(turn)
        self.is_caught_up = True

    async def is_at_end(self) -> bool:
        """Returns whether the handler has repeated every step, spawn and wait of earlier runs."""
        if self.is_caught_up:
            return True
        unread = self.first_unread() or self.first_open_wait()
        if unread is not None and unread.parallel:
            # Another asyncio task or thread of the handler may be about to repeat this call, so let
            # them advance first.
            turn = self.reserve(self._end)
            self._asking_for_end.append(turn)
            try:
                await self.wait(turn)
            finally:
                # Remove the turn by identity. `list.remove` compares turns by their number, so it
                # could drop a different turn.
                self._asking_for_end = [one for one in self._asking_for_end if one is not turn]
                self.release(turn)
        return self.first_unread() is None and self.first_open_wait() is None

    def first_open_wait(self) -> Entry | None:
        """Returns an unanswered wait from an earlier run that this run has not reached yet."""
        return next((one for one in self._open_waits.values() if not self._is_skipped(one)), None)

    def missing_before(self, turn: OutcomeTurn) -> Entry | None:
        """Returns the stored call that is blocking `turn`, or None.

        A turn is an outcome's position in the order of delivery. It is blocked until the handler
        has repeated the stored calls before it. A turn that `is_at_end` has reserved is also
        blocked by the unanswered waits of earlier runs.
        """
        missing = super().missing_before(turn)
        if missing is None and any(asking is turn for asking in self._asking_for_end):
            return self.first_open_wait()
        return missing

    def note_error(self, error: Exception) -> None:
        """Reports a journal mismatch if the handler fails on an outcome that it used to handle.

        For example, a deploy may remove the `except` block around a failed step. The journal then
        has entries after that step, which prove that an earlier run survived the error.
        """
        unread = self.first_unread()
        if unread is None:
            return
        if refuses_outcome(error) or (is_replayed(error) and not unread.parallel):
            self._stop_at(unread, f"ended with {type(error).__name__}")

    # -- Handling stored calls that the handler has not repeated -----------------------------------

    def idle_wait_s(self) -> float:
        """Returns the seconds to add to the task's timeout because the replay is stalled.

        A replay stalls while it waits for the handler to repeat a call from the journal. Returns 0
        if the replay is not stalled, or if an async handler is busy outside steps.
        """
        wait_s = self.patience_s()
        # A handler that is busy outside steps gets no extra time. Apply that rule only to async
        # handlers. For a sync handler, `_is_busy` may be True because of another task's thread,
        # which must not make this task time out.
        is_async = self._run.main_task is not None
        return 0.0 if wait_s and is_async and self._is_busy() else wait_s

    def _wait_for_call(self, missing: Entry, turn: OutcomeTurn) -> None:
        is_of_handler = turn.call is None or not turn.call.is_in_branch
        if self._asking_for_end and not self._may_branch_be_late():
            self._stop_asking_for_end()
        elif self._run.is_stopped:
            # Stop checking the journal, because the run was told to stop, for example by a
            # cancellation. A mismatch could no longer change how the run ends.
            self._expected.clear()
            self._count_rounds()
        elif is_of_handler and not missing.parallel:
            # The handler's main code has skipped a stored call. Stop waiting for that call at once:
            # it did not run in parallel originally, so no other asyncio task or thread will make
            # it.
            self._give_up(missing, turn)
        else:
            super()._wait_for_call(missing, turn)

    def _give_up(self, missing: Entry, turn: OutcomeTurn) -> None:
        if not self._is_required(missing):
            super()._give_up(missing, turn)
            return
        may_still_come = missing.parallel or (turn.call is not None and turn.call.is_in_branch)
        if may_still_come and self._busy_rounds[missing.call] < BUSY_ROUNDS_MAX and self._is_busy():
            self._busy_rounds[missing.call] += 1
        elif self._asking_for_end:
            self._stop_asking_for_end()
        elif self._replace_proposals(missing):
            self._count_rounds()
        elif turn.call is None:
            self._stop_at(missing, "returned")
        else:
            instead = f"asked for {describe_call(turn.call.name)}"
            if turn.call.name in self.replaced:
                instead += " again, with another proposal"
            self._stop_at(missing, instead, turn.call)

    def _may_branch_be_late(self) -> bool:
        """Returns whether the handler's parallel code may still make a step, spawn or wait call."""
        if self._run.is_stopped or self._run.scope.is_closed:
            return False
        # Assume that a sync handler may always make the call. `_is_busy` is not reliable for
        # threads: it misses a thread that has yet to start, or is just entering a `ctx` call.
        return self._run.main_task is None or self._is_busy()

    def _stop_asking_for_end(self) -> None:
        for asking in self._asking_for_end:
            if asking.granted is not None and not asking.granted.done():
                asking.granted.set_result(None)

    def _replace_proposals(self, missing: Entry) -> bool:
        """Handles approvals whose proposals have changed since they were answered.

        Each new approval is paired with a stored answer that has the same key, so that the replay
        stops expecting that answer. Returns whether `missing` was one of those answers.

        This is a last resort, because two parallel approvals may share a key and differ only in
        their proposals.
        """
        for turn in self._turns:
            call = turn.call
            if call is None or turn.is_over or call.stored or call.name in self.replaced:
                continue
            if call.name.startswith(_APPROVAL) and (earlier := self._take_other_proposal(call)):
                self.replaced[call.name] = earlier
        return not self._is_unread(missing)

    def _is_busy(self) -> bool:
        """Returns whether the handler is busy outside steps, and may yet repeat a stored call."""
        if self._run.main_task is None:
            return threads.is_any_busy(self._run.main_thread)
        waiting = {turn.task for turn in self._turns if not turn.is_over}
        handler = activity.of_tasks(self._run.watch, waiting)
        return handler.is_busy or handler.awaits_lock or bool(handler.other_work)

    # -- Stopping a run that differs from its journal ----------------------------------------------

    def _stop_at(self, unread: Entry, instead: str, call: DurableCall | None = None) -> None:
        dry_replay = self._run.dry_replay
        is_open_wait = dry_replay is not None and unread in dry_replay.open_waits
        if is_open_wait:
            problem = f"The task waits at {describe_entry(unread)}, but the handler {instead}"
        else:
            problem = f"The journal has {describe_entry(unread)} next, but the handler {instead}"
        error = call.outside_error if call else None
        if error is not None:
            problem += f" while it handled {type(error).__name__}"
        if dry_replay is not None and is_open_wait:
            dry_replay.note_mismatch(problem, is_of_open_wait=True)
        mismatch = self._stop(problem, self._all_unread(), may_pass=error is not None)
        mismatch.new_call = call.name if call else ""

    async def stop_at_changed_call(self, call: DurableCall, stored: Entry) -> BaseException:
        """Stops the run because a step's return type or a spawn no longer matches the journal.

        Returns the exception to raise.
        """
        name = describe_entry(stored)
        if call.kind == STEP:
            problem = f"The stored result of {name} does not match its function's return type"
            pass_over = self._all_unread() | {"repeats": call.name}
        else:
            problem = f"The journal has {name} with another task or other arguments"
            pass_over = {"calls": [call.name]}
        return await call.scope.end_with(self._stop(problem, pass_over))

    def stop_at_changed_send(self, name: str, target: str) -> JournalMismatch:
        """Stops the run at a task or message that may be a repeat. Returns the exception to raise.

        `coordq resume` adds `name` to the journal's `passed_over`.
        """
        problem = f"The handler sends the {target} with other content than in an earlier run"
        error = Refused(
            f"{problem}, so it may be a duplicate or new work. Read or compute the content in "
            f"ctx.step. To send it anyway, run `coordq resume {self._run.claim.id}`.",
            code="journal-mismatch",
        )
        return self._hold(error, problem, {"calls": [name]}, may_pass=False)

    def _all_unread(self) -> dict[str, object]:
        """Describes the journal entries that the handler has not replayed.

        `coordq resume` stores this as a `pass-over` entry, which lets later replays skip them.
        """
        first = self.first_unread()
        if first is None:
            return {}
        answers = [entry for entry in self._expected if entry.number > self._run.journal.length]
        calls = [answer.call for answer in answers if self._is_unread(answer)]
        return {"from": first.number, "calls": calls}

    def _stop(
        self, problem: str, pass_over: dict[str, object], *, may_pass: bool = False
    ) -> JournalMismatch:
        """Ends the run because the code does not match the journal.

        The task may continue later, so steps in `except` and `finally` blocks are not run.
        """
        run = self._run
        way_out = "or keep the old path with ctx.patched"
        if patches := run.inactive_patches():
            way_out += (
                f". But ctx.patched({patches[-1]!r}) is false in this task. If it ran that change "
                "before the patch was added, it needs the release without the patch"
            )
        error = Refused(
            f"{problem}. The task continues once a worker's code matches: roll the deploy back, "
            f"{way_out}. If the code has not changed, it depends on "
            "something outside its steps, such as the time or the order of a set. To let the task "
            f"continue with this code instead, run `coordq resume {run.claim.id}`. The code then "
            "still gets each stored result and answer that it asks for.",
            code="journal-mismatch",
        )
        return self._hold(error, problem, pass_over, may_pass=may_pass)

    def hold_for_files(self, paths: list[str], problem: str, advice: str) -> JournalMismatch:
        """Ends the run because the files of its finished steps are missing on this worker.

        Returns the exception to raise. `coordq resume` adds `paths` to the journal's
        `may_be_missing`.
        """
        return self.hold("files-missing", problem, advice, {"files": paths})

    def hold(
        self, code: str, problem: str, advice: str, pass_over: dict[str, object]
    ) -> JournalMismatch:
        """Ends a run whose code may well match the journal. Returns the exception to raise.

        Args:
            code: The error's code. `explain/sentences.py` has a cause for each.
            problem: What has stopped the replay, as a sentence without its full stop.
            advice: The cure, in the same form.
            pass_over: What `coordq resume` passes to `ParsedJournal.pass_over`.
        """
        run = self._run
        resume = f"To let the task continue anyway, run `coordq resume {run.claim.id}`"
        error = Refused(f"{problem}. {advice}. {resume}.", code=code)
        return self._hold(error, problem, pass_over, may_pass=False)

    def _hold(
        self, error: Refused, problem: str, pass_over: dict[str, object], *, may_pass: bool
    ) -> JournalMismatch:
        if self._run.dry_replay is not None:
            self._run.dry_replay.note_mismatch(problem)
        facts: dict[str, object] = {"problem": problem, "pass_over": pass_over}
        mismatch = JournalMismatch(error, facts, may_pass=may_pass)
        self._run.scope.close_for(mismatch)
        # Unblock the calls that are waiting for earlier outcomes to be replayed, so that they raise
        # the mismatch.
        self._expected.clear()
        self._count_rounds()
        return mismatch


def _read_open_waits(run: DurableRun) -> dict[str, Entry]:
    """Returns placeholder entries for the handler's unanswered waits, keyed by call name."""
    number = run.journal.length + 1
    wait_ids = run.checkpoints.saved.unanswered_waits
    waits = (Entry(WAIT, wait_id, parallel=True, number=number) for wait_id in wait_ids)
    return {wait.call: wait for wait in waits if not wait.call.startswith(ANSWER_CHECK)}


def _approval_key(call: str) -> str:
    """Returns the key from `wait approval <digest of the proposal> <key>#<occurrence>`."""
    return call.removeprefix(_APPROVAL).partition(" ")[2].rpartition("#")[0]
