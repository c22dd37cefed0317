"""Interprets a journal's entries to build the state that the next run replays.

The journal is append-only. Most entries record the outcome of a "call" (a step, spawn or wait). The
others, such as `requeue`, `rewind` and `pass-over`, change which of the earlier outcomes still
apply. `ParsedJournal` processes all entries in order. README.md describes each kind.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

from coordq.base.json_fields import read_json
from coordq.work.journal.model import (
    BACKGROUND_WORK,
    CANCELLED,
    CLEAN_UP,
    ERROR,
    FAILED,
    HAND_OVER,
    HANDLED,
    INNER_CLEAN_UP,
    PASS_OVER,
    PATCH,
    REFUSED,
    REQUEUE,
    RETRYING,
    REWIND,
    ROUND,
    SPAWN,
    START_OVER,
    STEP,
    STOPPED,
    SUCCEEDED,
    WAIT,
    ChangeSet,
    Entry,
    FileChange,
    StepRecord,
    StoredSend,
)
from coordq.work.journal.summary import load_summary
from coordq.work.values.blob_reference import read_value

REWIND_MARK: Final = ":rewind-"


def spawned_ids(entries: Iterable[Entry]) -> set[str]:
    """Returns the IDs of the children spawned in these entries. Raises one of READ_ERRORS."""
    spawns = [entry for entry in entries if entry.kind == SPAWN and entry.status == SUCCEEDED]
    return {read_json(entry.body)["id"] for entry in spawns}


def _before(number: int, entries: dict[str, Entry]) -> dict[str, Entry]:
    return {name: entry for name, entry in entries.items() if entry.number < number}


class ParsedJournal:
    """The stored results of a task's earlier runs. Calls are identified by `Entry.call`.

    The constructor raises one of READ_ERRORS if an entry is malformed.
    """

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.length = 0
        """How many entries the journal has."""
        self.outcomes: dict[str, Entry] = {}
        """The final entry of each call that has ended."""
        self.retries: dict[str, dict[int, Entry]] = {}
        """Each step's failed attempts that led to a retry, keyed by attempt number."""
        self.provider_waits: dict[str, list[float]] = {}
        """The seconds of each wait that a provider has asked of a model step, by the step's ID."""
        self.handled: set[str] = set()
        """The steps, spawns and waits that failed, and after which the handler continued."""
        self.received: dict[str, int] = {}
        """Maps each step ID to the number of the last journal entry that the step's code has seen.

        The key "" stands for the handler's code outside any step. The numbers come from
        `Entry.after`, in which a call records the outcome that preceded it. An outcome therefore
        counts as seen only once the code has made another call.
        """
        self.unconfirmed_spawns: set[str] = set()
        """The spawns that were journaled before a requeue, and have not been repeated since.

        Their child tasks may have been cancelled or have expired in the meantime.
        """
        self.clean_up: Entry | None = None
        """The entry that marks the start of an unfinished clean-up, or None.

        A clean-up consists of the calls that a handler makes while it handles an exception raised
        outside any step.
        """
        self.inner_clean_ups: dict[str, Entry] = {}
        """The unfinished clean-ups that began inside a step or a concurrent branch.

        A clean-up consists of the calls made while handling an exception; see `clean_up`. Each is
        keyed by its first call.
        """
        self.stopped_at = 0
        """The number of the journal entry at which the task was stopped, or 0 if it was not.

        A task is stopped when it is cancelled, for example. Only clean-up steps follow that entry.
        """
        self.round = 0
        """A number that changes when the task starts over with a new journal. Initially 0.

        It is mixed into generated keys, so that they differ from those used before the restart.
        """
        self.started_over_at = 0
        """The number of the last `start-over` entry, written when a result fails validation."""
        self.has_overspent = False
        """Whether a clean-up step spent units after a budget was already used up."""
        self.requeues = 0
        """The number of times that the task was retried by hand, or with its parent or flow."""
        self.requeued_at = 0
        """The number of the journal entry of the last such retry, or 0."""
        self.rewinds = 0
        """The number of times that the task was retried from a step."""
        self.dropped_children: set[str] = set()
        """The keys of the child tasks that were discarded by retrying the task from a step."""
        self.dropped_emitters: set[str] = set()
        """The IDs of the steps that a rewind discarded, and whose output is not yet retracted."""
        self.has_emitted_before_rewind = False
        """Whether the handler emitted output outside any step before the last rewind."""
        self.patches: dict[str, Entry] = {}
        """The stored result of each `ctx.patched` call, keyed by patch name."""
        self.background_work: set[str] = set()
        """The function names of asyncio tasks that were still running when the handler waited.

        A typical example is a heartbeat loop. The first wait gives such tasks time to finish before
        it suspends the run. Later waits skip that delay for the functions in this set.
        """
        self.reopened: dict[str, Entry] = {}
        """Rejected approvals that were discarded, such as by a requeue, and must be asked again."""
        self.asked_again: dict[str, int] = {}
        """Maps the ID of each wait that must be repeated to the number of its discarded entry.

        A wait is repeated if it failed before a requeue, or if its approval proposal was replaced.
        """
        self.passed_over: set[str] = set()
        """The journaled calls that a replay may skip without causing a mismatch.

        A call is added when an operator resumes a held task, or when an approval request is
        replaced by one with a different proposal.
        """
        self.resumes: list[Entry] = []
        """The `pass-over` entries, one for each time an operator resumed the task."""
        self.change_sets: dict[str, tuple[int, ChangeSet]] = {}
        """Maps the ID of each change set of the task's workspace to its entry's number and itself.

        The change sets of discarded steps are included, because later ones may build on them.
        """
        self.changes_during: dict[str, list[Entry]] = {}
        """For the ID of a step or section, the entries whose changes may include its work."""
        self.may_be_missing: dict[str, int] = {}
        """Maps each path that a replay may lack to the number of the entry that says so.

        The task has removed the file, or an operator has resumed the task without it. A resume may
        also add the new path of a workspace, or "<workspace>" for the folders of a starting point.
        """
        self.files_at_start: set[str] = set()
        """The changed files that the worker had before it called the handler. It sets this."""
        self.sends: list[tuple[int, StoredSend]] = []
        """The tasks and messages that earlier runs have sent, each with the number of its entry."""
        self.last_event = ""
        """The kind of the last call, or the `progress` that a run has noted since then."""
        self.went_on_after = -1
        """The number of the last outcome after which a run has noted that it reached a new call."""
        self._has_tracking_call = False
        self._rewinds_at_start: dict[str, int] = {}
        """The number of rewinds that had happened when a call first began, keyed by call.

        `after_rewinds` appends this number to the call's key. A rewind also retries failed calls
        from before its target step, and those calls must keep their original keys.
        """
        self._clean_ups: list[Entry] = []
        self._tentative: dict[str, Entry] = {}
        """The calls that were cancelled or could not start.

        Such a call is treated as finished only if the handler caught the error and continued, which
        a later `handled` entry records.
        """
        for entry in entries:
            self.length = entry.number
            if entry.kind in {STEP, SPAWN, WAIT}:
                self._add_call(entry)
            else:
                self._apply(entry)

    @property
    def tracks_sends(self) -> bool:
        """Whether the task was begun by a release that stores `sends`."""
        return self._has_tracking_call or not self.outcomes

    def add_answer(self, entry: Entry) -> Entry:
        """Adds the entry of a wait that ended while the handler was in the run cache.

        Returns the entry that now counts as the wait's outcome.
        """
        self._add_call(entry)
        return self.outcomes[entry.call]

    def _add_call(self, entry: Entry) -> None:
        call = entry.call
        self._note_what_is_optional(entry)
        self._add_changes(entry)
        self._has_tracking_call |= entry.tracks_sends
        self.last_event = RETRYING if entry.status == RETRYING else entry.kind
        if entry.after in self.outcomes:
            number = self.outcomes[entry.after].number
            self.received[entry.parent] = max(number, self.received.get(entry.parent, 0))
        if entry.attempt:
            # After a rewind, a run retracts the output of the discarded steps before it starts any
            # new step. This entry shows that a step has started, so nothing is left to retract.
            self.dropped_emitters.clear()
        if entry.over_budget and entry.cost:
            self.has_overspent = True
        if entry.status == RETRYING:
            self.retries.setdefault(call, {})[entry.attempt] = entry
        elif entry.status in {CANCELLED, REFUSED}:
            self._tentative[call] = entry
        else:
            self.unconfirmed_spawns.discard(call)
            rejection = self.reopened.pop(call, None)
            # If a rejected approval is requested again and times out, the rejection still stands.
            if rejection is not None and entry.is_timeout:
                entry = replace(entry, status=FAILED, body=rejection.body)
            earlier = self.outcomes.get(call)
            # An entry appears twice if its first write was interrupted and repeated. Keep the first
            # copy, so that the order of outcomes does not change.
            if earlier is None or earlier.status != entry.status:
                self.outcomes[call] = entry

    def _add_changes(self, entry: Entry) -> None:
        if changes := entry.changes:
            self.change_sets.setdefault(changes["id"], (entry.number, changes))
            for call_id in changes["steps"]:
                self.changes_during.setdefault(call_id, []).append(entry)

    def _note_what_is_optional(self, entry: Entry) -> None:
        # Let a replay skip calls that the handler made while cleaning up after an error or a
        # cancellation. The replay might not see that error or cancellation, and so never clean up.
        if self.clean_up or self.inner_clean_ups or self.stopped_at:
            entry.optional = True
        self.passed_over.discard(entry.call)
        if entry.replaces:
            self._replace_answer(entry)

    def _replace_answer(self, answer: Entry) -> None:
        """Discards the answer to an approval's old proposal, now that `answer` replaces it.

        This happens when new code changes the proposal and so asks for approval again. If that code
        is later rolled back, the old proposal needs a new answer too.
        """
        self.passed_over.add(answer.replaces)
        previous = self.outcomes.get(answer.replaces)
        # Discard the old answer only if it comes directly before the new answer in the journal. An
        # entry in between may come from a parallel branch that has acted on the old answer.
        if previous is None or previous.number != answer.number - 1:
            return
        if previous.is_rejection:
            self.reopened[previous.call] = previous
        self.asked_again[previous.id] = previous.number
        self._forget([previous.call])

    def _apply(self, entry: Entry) -> None:
        if entry.kind == HANDLED:
            self._apply_handled(entry)
        elif entry.kind in {CLEAN_UP, INNER_CLEAN_UP}:
            self._apply_clean_up(entry)
        elif entry.kind == STOPPED:
            self.stopped_at = self.stopped_at or entry.number
        elif entry.kind == PATCH:
            self._apply_patch(entry)
        elif entry.kind == BACKGROUND_WORK:
            self.background_work.update(read_json(entry.body))
        elif entry.kind == PASS_OVER:
            self.resumes.append(entry)
            self.pass_over(read_json(entry.body))
        elif entry.kind == REQUEUE:
            self._requeue()
        elif entry.kind == REWIND:
            self._apply_rewind(entry)
        elif entry.kind == START_OVER:
            self._clean_ups.clear()
            self._forget([step.call for step in self.last_attempts()])
            self.started_over_at = entry.number
            self.patches.clear()
            self.sends.clear()
            self.last_event = START_OVER
            self.clean_up = None
            self.inner_clean_ups.clear()
        elif entry.kind == ROUND:
            self.round = int(entry.body)
        else:
            raise ValueError(f"entry {entry.number} has the unknown kind {entry.kind!r}")

    def _apply_clean_up(self, entry: Entry) -> None:
        if entry.kind == CLEAN_UP:
            self.clean_up = entry if entry.id else None
            self._clean_ups.append(entry)
        elif entry.body == b"null":
            self.inner_clean_ups.pop(entry.id, None)
        else:
            self.inner_clean_ups[entry.id] = entry

    def _apply_handled(self, entry: Entry) -> None:
        self.may_be_missing |= dict.fromkeys(entry.removed_files, entry.number)
        self.sends += [(entry.number, StoredSend(*send)) for send in entry.sends]
        if entry.provider_wait_s:
            self.provider_waits.setdefault(entry.id, []).extend(entry.provider_wait_s)
        self.last_event = entry.progress or self.last_event
        if entry.progress and entry.progress != ERROR:
            received = self.outcomes.get(entry.after)
            self.went_on_after = max(self.went_on_after, received.number if received else 0)
        for call, status in read_json(entry.body).items():
            self.handled.add(call)
            if status != FAILED and call in self._tentative:
                self.outcomes[call] = self._tentative.pop(call)

    def _apply_patch(self, entry: Entry) -> None:
        if entry.body == b"null":
            self.patches.pop(entry.id, None)
        else:
            self.patches.setdefault(entry.id, entry)

    def pass_over(self, body: Mapping[str, Any]) -> None:
        """Marks the calls listed in `body` as ones that a replay may skip.

        `body` comes from the journal entry that is written when an operator resumes a held task.
        """
        self.passed_over.update(body.get("calls", ()))
        self.may_be_missing |= dict.fromkeys(body.get("files", ()), self.length)
        if "from" in body:
            later = [call for call in self.calls() if call.number >= body["from"]]
            self.passed_over.update(call.call for call in later)
        if "repeats" in body:
            self._forget([body["repeats"]])

    def _requeue(self) -> None:
        self.requeues += 1
        self.requeued_at = self.length
        failed = {call for call, entry in self.outcomes.items() if entry.status == FAILED}
        for call in failed - self.handled:
            failure = self.outcomes[call]
            if failure.is_rejection:
                self.reopened[call] = failure
            if failure.kind == WAIT:
                self.asked_again[failure.id] = failure.number
        self._forget(failed - self.handled)
        self._forget(self.retries.keys() - self.outcomes.keys())
        self.provider_waits.clear()
        self.unconfirmed_spawns = {
            call for call, entry in self.outcomes.items() if entry.kind == SPAWN
        }
        self.has_overspent = False

    def _apply_rewind(self, entry: Entry) -> None:
        body = read_json(entry.body)
        self.rewind(entry.id, body["from"], body.get("kept", ()))
        # As after a hand-over, the code before the step has run.
        self.last_event, self.went_on_after = HAND_OVER, entry.number - 1
        self.has_emitted_before_rewind = "" in body["emitters"]
        steps = filter(None, body["emitters"])
        self.dropped_emitters = {step for step in steps if f"{STEP} {step}" not in self.outcomes}

    def rewind(self, step_id: str, number: int, kept: Container[str] = ()) -> list[Entry]:
        """Discards a step and every call that ended after it, apart from the calls in `kept`.

        `number` is the position of the step's last entry in the journal. Returns the last entry of
        each discarded call, in journal order.
        """
        interrupted = [entry for entry in self.interrupted_steps() if entry.call in kept]
        calls = {entry.call: entry for entry in interrupted + self.last_attempts()} | self.outcomes
        dropped = {
            call
            for call, entry in calls.items()
            if (entry.number >= number and call not in kept) or entry.id.startswith(f"{step_id}/")
        }
        self._forget(dropped)
        # An interrupted step keeps only its key, since its effect may have happened.
        for call, entry in calls.items():
            if entry.status == CANCELLED and call in kept and f"{STEP} {entry.parent}" not in kept:
                self._forget([call])
        self.patches = _before(number, self.patches)
        self.reopened = _before(number, self.reopened)
        self.sends = [(at, send) for at, send in self.sends if at < number]
        self._tentative.clear()
        self._requeue()
        repeated = [entry for call, entry in calls.items() if call not in self.outcomes]
        for entry in repeated:
            is_around_step = step_id.startswith(f"{entry.id}/")
            if entry.call in dropped or is_around_step:
                self._rewinds_at_start.pop(entry.call, None)
            # The rewind did not discard this call, which runs again only because it has no result.
            # `after_rewinds` appends the number of rewinds to a call's key, so remember the old
            # number to keep this call's key unchanged.
            else:
                self._rewinds_at_start.setdefault(entry.call, self.rewinds)
            if entry.kind == SPAWN and entry.status == SUCCEEDED:
                self.dropped_children.add(read_json(entry.body)["key"])
        self.rewinds += 1
        self._rewind_clean_up(number)
        return sorted(repeated, key=lambda entry: entry.number)

    def _rewind_clean_up(self, number: int) -> None:
        for dropped_call in self.inner_clean_ups.keys() - self.outcomes.keys():
            del self.inner_clean_ups[dropped_call]
        self._clean_ups = [entry for entry in self._clean_ups if entry.number < number]
        if not self.outcomes:
            self._clean_ups.clear()  # No outcomes remain, so earlier clean-ups no longer matter.
        if number < self.stopped_at or not self.outcomes:
            self.stopped_at = 0
        is_open = self._clean_ups and self._clean_ups[-1].id
        self.clean_up = self._clean_ups[-1] if is_open else None

    def after_rewinds(self, key: str, call: str = "") -> str:
        """Appends the number of rewinds to a key, if the task was ever retried from a step.

        A call that is repeated after a rewind thus gets a different key than the discarded call.
        """
        rewinds = self._rewinds_at_start.get(call, self.rewinds)
        return f"{key}{REWIND_MARK}{rewinds}" if rewinds else key

    def _forget(self, calls: Iterable[str]) -> None:
        for call in calls:
            self.outcomes.pop(call, None)
            self.retries.pop(call, None)
            self.handled.discard(call)

    def was_refused(self, call: str) -> bool:
        """Returns whether the last run was refused this call, and did not continue after that."""
        return call in self._tentative and self._tentative[call].status == REFUSED

    def calls(self) -> list[Entry]:
        """Returns one entry for each call that has not been discarded, in journal order.

        A step that has no outcome yet is represented by its first attempt.
        """
        attempts = {call: tries[min(tries)] for call, tries in self.retries.items()}
        by_call = attempts | self.reopened | self.outcomes
        return sorted(by_call.values(), key=lambda entry: entry.number)

    def change_sets_for(self, ids: Iterable[str], applied: Container[str] = ()) -> list[ChangeSet]:
        """Returns change sets with all their predecessors, in the order in which to apply them.

        Those in `applied` are left out. Raises KeyError if the journal lacks one.
        """
        found: dict[int, ChangeSet] = {}
        wanted = list(ids)
        while wanted:
            if (change_set_id := wanted.pop()) in applied:
                continue
            number, change_set = self.change_sets[change_set_id]
            if number not in found:
                found[number] = change_set
                wanted += change_set["parents"]
        return [found[number] for number in sorted(found)]

    def written_files(self) -> list[str]:
        """Returns the files that finished steps have written outside a workspace, and have kept."""
        # Only steps that have run have a duration.
        steps = [one for one in self.outcomes.values() if one.duration_ms]
        finished = [step for step in steps if step.status in {SUCCEEDED, FAILED}]
        # A step on a worker of release 0.4.0 may have removed earlier files without saying so.
        tracked_since = max((step.number for step in finished if not step.tracks_files), default=0)
        paths = [
            path
            for entry in self.outcomes.values()
            for path in entry.written_files
            if entry.number > max(tracked_since, self.may_be_missing.get(path, 0))
        ]
        return list(dict.fromkeys(paths))

    def file_changes(self) -> tuple[int, dict[str, list[FileChange]]]:
        """Returns the number of the last entry that has changed a file, and each file's changes."""
        last_entry = 0
        changes: dict[str, list[FileChange]] = {}
        for entry in self.outcomes.values():
            for change in map(FileChange._make, entry.file_changes):
                if entry.number > self.may_be_missing.get(change.path, 0):
                    last_entry = max(last_entry, entry.number)
                    changes.setdefault(change.path, []).append(change)
        return last_entry, changes

    def patches_without_calls(self) -> set[str]:
        """Returns the patches that the task has entered, but in which it has made no calls yet.

        For these names, `ctx.patched` returned True, and no step, spawn or wait was journaled
        afterwards.
        """
        if not self.patches:
            return set()
        last_call = max((call.number for call in self.calls()), default=0)
        later = (patch for patch in self.patches.values() if patch.number > last_call)
        return {patch.id for patch in later if read_json(patch.body)}

    def interrupted_steps(self) -> list[Entry]:
        """Returns the steps that were cancelled, unless the handler has continued after that."""
        cancelled = (entry for entry in self._tentative.values() if entry.status == CANCELLED)
        return [entry for entry in cancelled if entry.kind == STEP]

    def last_attempts(self) -> list[Entry]:
        """Returns the last entry of each step, in the order of the journal."""
        retrying = {call: attempts[max(attempts)] for call, attempts in self.retries.items()}
        # A framework cancels the other tools of a turn when one fails. They have run all the same.
        interrupted = {
            call: entry
            for call, entry in self._tentative.items()
            if entry.attempt and entry.summary and entry.summary[0] == "tool"
        }
        calls = interrupted | retrying | self.outcomes
        steps = [entry for entry in calls.values() if entry.kind == STEP]
        return sorted(steps, key=lambda entry: entry.number)

    def step_record(self, last: Entry) -> StepRecord:
        """Builds the public StepRecord from a step's last entry. Raises one of READ_ERRORS."""
        key, _, occurrence = last.id.rpartition("#")
        attempts = self.retries.get(last.call, {}) | {last.attempt: last}
        errors = []
        for number, attempt in attempts.items():
            if attempt.status in {RETRYING, FAILED, REFUSED}:
                error = read_json(attempt.body)
                texts = {name: error[name] for name in ("type", "message", "traceback")}
                errors.append({"attempt": number, **texts})
        return StepRecord(
            key=key,
            occurrence=int(occurrence),
            attempt=last.attempt,
            duration_ms=last.duration_ms,
            cost=sum(attempt.cost for attempt in attempts.values()),
            result=read_value(last.body) if last.status == SUCCEEDED else None,
            ended_ms=last.ended_ms,
            status=last.status,
            errors=tuple(errors),
            changed_files=int(last.changes["files"]) if last.changes else 0,
            summary=load_summary(last.summary, last.body) if last.summary else None,
        )
