"""Gives a handler the outcomes of its waits, and ends its run at a wait that has none yet.

Redis adds the outcome of a signal, an approval or a timeout to the journal when it resumes the
task. A wait for other tasks works differently: the run reads their outcomes and adds them to the
journal itself.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, Literal

from coordq.base import clock
from coordq.base.json_fields import read_json
from coordq.errors import ApprovalRejected, Conflict, CoordqError, WaitExpired, ending_error
from coordq.work.journal.model import FAILED, SUCCEEDED, WAIT, Entry
from coordq.work.replay.errors.final_errors import mark_final, mark_replayed
from coordq.work.replay.identity import running_task
from coordq.work.replay.scope import DurableCall
from coordq.work.replay.spawn_calls import value_digest
from coordq.work.replay.waits.suspension import Suspension
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.tasks.result_refs import ParentOutcome

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun

COPIED_MAX: Final = 256 * 1024
"""The maximum size, in bytes, of awaited tasks' outcomes that are copied into the journal.

Above this size, the journal stores only a digest of each result and the start of each error.
"""
_SHORT_ERROR_MAX: Final = 200
_ENDED: Final = ("succeeded", "failed", "cancelled")
_log: Final = logging.getLogger("coordq.worker")


@dataclass(frozen=True, slots=True)
class Approval:
    """A person's consent, as `ctx.wait_approval` returns it."""

    by: str = ""
    note: str = ""
    value: Any = None
    """A value sent by the approver, such as a corrected draft."""


@dataclass(frozen=True, slots=True)
class Winner:
    """The result of `ctx.wait_first`: the signal, approval, task or timeout that came first."""

    kind: Literal["signal", "approval", "task", "timeout"]
    name: str = ""
    """The name of the signal, the key of the approval, the id of the task, or "" for a timeout."""
    value: Any = None
    """The value of the signal, the `Approval`, the result of the task, or None for a timeout."""


class WaitCall(DurableCall):
    """One call of `ctx.sleep`, `wait_approval`, `wait_first`, `wait_for` or `wait_signal`."""

    def __init__(self, run: DurableRun, wait: Suspended, task_ids: Sequence[str] = ()) -> None:
        super().__init__(WAIT, wait.id, run.scope)
        self.wait = wait
        self.task_ids = task_ids
        self.task: object = None
        """The asyncio task that awaits this call."""
        self.replaces = ""
        """The name of the stored approval that this call replaces with a different proposal."""
        self.outcomes_before = run.waits.outcome_count
        self.begin: Begin | None = None


type Begin = Callable[[WaitCall], Awaitable[Entry | None]]
"""Starts what a wait is for, unless the journal has its outcome. It may return the outcome."""


class Waits:
    """Manages the durable waits of one run of a handler."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self.suspension = Suspension(run)
        self.outcome_count = 0
        """The number of wait outcomes delivered to the handler."""
        self.last_outcome_at = -math.inf
        """When the latest wait outcome was delivered, as a `clock.monotonic` value."""
        self._asked_again: dict[WaitCall, Entry] = {}
        """Maps each approval that is requested again to its earlier rejection.

        This happens when a task is retried by hand after a person has rejected the approval.
        """
        self._last_non_approval = 0
        """The entry number of the latest outcome of a wait other than an approval."""

    def bypassed_rejection(self, *, is_in_branch: bool) -> CoordqError | None:
        """Returns a rejected approval's error if the handler is about to bypass that approval.

        Suppose that a person has rejected an approval, and the task is then retried by hand. The
        handler asks for the approval again, and may race it against a timer. If the timer wins, the
        handler must not continue as if nobody had objected.

        Args:
            is_in_branch: Whether the caller is an asyncio task or thread that the handler has
                started. Such a caller may continue while the approval is still pending.
        """
        for call, rejection in self._asked_again.items():
            is_left_behind = not is_in_branch or call not in call.scope.open_calls
            if is_left_behind and rejection.number < self._last_non_approval:
                return _as_stored(_error_of(call.wait, read_json(rejection.body)))
        return None

    def was_overtaken(self, call: WaitCall) -> bool:
        """Returns whether another wait has ended since `call` began, as in a lost race."""
        return call.outcomes_before < self.outcome_count

    # The next three methods are not async, because a `WaitCall` must capture the caller's asyncio
    # task and current exception at the moment of the call.

    def winner_of(self, wait: Suspended) -> Coroutine[Any, Any, Winner]:
        """Returns a coroutine for `ctx.wait_first`."""
        task_ids = [other.key for other in wait.alternatives if other.kind == "tasks"]
        return self._winner_of(WaitCall(self._run, wait, task_ids))

    def value_of(self, wait: Suspended, begin: Begin | None = None) -> Coroutine[Any, Any, Any]:
        """Returns a coroutine that waits for a signal, an approval or a time."""
        call = WaitCall(self._run, wait)
        call.begin = begin
        return self._value_of(call)

    def results_of(
        self, wait: Suspended, task_ids: Sequence[str], *, single: bool, return_errors: bool
    ) -> Coroutine[Any, Any, Any]:
        """Returns a coroutine for `ctx.wait_for`. With `single`, it returns one result."""
        call = WaitCall(self._run, wait, task_ids)
        return self._results_of(call, single=single, return_errors=return_errors)

    async def _winner_of(self, call: WaitCall) -> Winner:
        outcome = await self._outcome(call)
        if "tasks" not in outcome:
            value = _approval(outcome) if outcome["kind"] == "approval" else outcome["value"]
            return Winner(outcome["kind"], outcome.get("name", ""), value)
        ((task_id, task),) = outcome["tasks"].items()
        self._run.spawns.remote.pop(task_id, None)
        if task["state"] != "succeeded":
            raise _as_stored(ending_error(task_id, task["state"], task["error"]))
        return Winner("task", task_id, task["result"])

    async def _value_of(self, call: WaitCall) -> Any:
        is_zero_sleep = call.wait.kind == "time" and not call.wait.timeout_s
        # Return at once from a zero-length sleep, unless the journal has an entry to replay. For
        # example, a sleep until 09:00 had to wait in the first run, but has length zero in the
        # replay.
        if is_zero_sleep and call.name not in self._run.journal.outcomes:
            call.scope.order.note_call(call)
            if self._run.dry_replay is not None:
                await self._run.dry_replay.after_outcome()
            return None
        outcome = await self._outcome(call)
        return _approval(outcome) if call.wait.kind == "approval" else outcome.get("value")

    async def _results_of(self, call: WaitCall, *, single: bool, return_errors: bool) -> Any:
        if not call.task_ids:
            return []
        tasks = (await self._outcome(call))["tasks"]
        for task_id in tasks:
            self._run.spawns.remote.pop(task_id, None)
        results = []
        for task_id in call.task_ids:
            task = tasks[task_id]
            if task["state"] == "succeeded":
                results.append(task["result"])
                continue
            error = _as_stored(ending_error(task_id, task["state"], task["error"]))
            if not return_errors:
                raise error
            results.append(error)
        return results[0] if single else results

    async def _outcome(self, call: WaitCall) -> dict[str, Any]:
        """Returns a wait's outcome as stored in the journal.

        Raises Suspended, WaitExpired or ApprovalRejected.
        """
        scope = call.scope
        call.task = running_task()
        scope.open(call)
        if rejection := self._run.journal.reopened.get(call.name):
            self._asked_again[call] = rejection
        try:
            entry = await scope.replay(call, self._with_results if call.task_ids else None)
            if entry is None:
                entry = await self._start(call)
            elif workspace := self._run.workspace:
                await workspace.restore(entry)
        except BaseException as error:
            scope.close(call, error)
            raise
        finally:
            self._run.checkpoints.completed(call.wait.subject)
        scope.close(call)
        self._asked_again.pop(call, None)
        if call.wait.kind != "approval":
            self._last_non_approval = entry.number or self._run.writer.last_number
        if self._run.dry_replay is not None:
            await self._run.dry_replay.after_outcome()
        self.outcome_count += 1
        self.last_outcome_at = clock.monotonic()
        outcome: dict[str, Any] = read_json(entry.body)
        if "error" in outcome:
            raise _as_stored(_error_of(call.wait, outcome))
        return outcome

    async def _start(self, call: WaitCall) -> Entry:
        await call.scope.start(call)
        if workspace := self._run.workspace:
            await workspace.restore(None)
        if earlier := self._run.order.replaced.get(call.name):
            # Record that an approval replaces a stored approval with a different proposal.
            call.replaces = earlier.call
            _log.warning(
                "task %s asks for the approval %r again, because its proposal differs from the one "
                "that was answered. Compute the proposal in ctx.step.",
                self._run.claim.id,
                call.wait.key,
            )
        if call.begin is not None and (entry := await self._begin(call, call.begin)):
            return entry
        while call.stored is None:
            await self._run.spawns.replace_lost_children()
            if call.task_ids and (entry := await self._read_tasks(call)):
                return entry
            await self.suspension.block(call)
        await call.scope.deliver(call, call.stored)
        return call.stored

    async def _begin(self, call: WaitCall, begin: Begin) -> Entry | None:
        try:
            entry = await begin(call)
        except CoordqError as error:
            await call.scope.refuse(call, error)
            raise
        if entry is not None:
            await call.scope.store(call, entry)
            await call.scope.receive(call, entry)
        return entry

    # -- Waiting for other tasks -------------------------------------------------------------------

    async def _read_tasks(self, call: WaitCall) -> Entry | None:
        """Stores and returns the awaited tasks' outcomes, or returns None if they are not ready."""
        run = self._run
        try:
            others = [task_id for task_id in call.task_ids if task_id not in run.spawns.attached]
            await run.backend.keep_tasks(run.claim, others)
            outcomes = await run.backend.get_outcomes(call.task_ids)
        except CoordqError as error:
            await call.scope.refuse(call, error)
            raise
        if call.wait.alternatives:
            outcomes = _first_to_end(call.wait, outcomes)
            if not outcomes:
                return None
        # If a failed task was replaced by a fallback task, this uses the fallback's ID and state.
        states = {task_id: outcome.state for task_id, outcome in outcomes.values()}
        failed = [task_id for task_id, state in states.items() if state in {"failed", "cancelled"}]
        unfinished = [task_id for task_id, state in states.items() if state not in _ENDED]
        if failed and run.claim.spec.flow:
            # Tell the flow that this task handles these failures. `keep_tasks` does that as a side
            # effect.
            await run.backend.keep_tasks(run.claim, failed)
        if unfinished:
            call.wait.ids = tuple(unfinished)
            return None
        tasks = {task_id: _describe(outcome) for task_id, (_, outcome) in outcomes.items()}
        entry = call.entry(FAILED if failed else SUCCEEDED, _dump({"tasks": tasks}))
        whole_body = entry.body
        if len(entry.body) > COPIED_MAX:
            short = {task_id: _shorten(task) for task_id, task in tasks.items()}
            entry.body = _dump({"large": True, "tasks": short})
            whole_body = _dump({"tasks": {key: tasks[key] | short[key] for key in tasks}})
        await call.scope.store(call, entry)
        await call.scope.receive(call, entry)
        return replace(entry, body=whole_body)

    async def _with_results(self, entry: Entry) -> bytes:
        """Returns the stored outcome of a wait for tasks, including all their results.

        Results that were too large for the journal are read from the tasks' own records.
        """
        if not entry.body.startswith(b'{"large"'):
            return entry.body
        tasks = read_json(entry.body)["tasks"]
        succeeded = [task_id for task_id, task in tasks.items() if "digest" in task]
        for task_id, (_, outcome) in (await self._run.backend.get_outcomes(succeeded)).items():
            if value_digest(outcome.result) != tasks[task_id]["digest"]:
                message = f"Task {task_id} has run again since this task used its result."
                raise mark_final(Conflict(f"{message} Enqueue this task again.", id=task_id))
            tasks[task_id]["result"] = outcome.result
        return _dump({"tasks": tasks})


def _first_to_end(
    wait: Suspended, outcomes: dict[str, tuple[str, ParentOutcome]]
) -> dict[str, tuple[str, ParentOutcome]]:
    """Returns the outcome of the first task to end, if any.

    If a fallback task has replaced one of the tasks, `wait` is updated to watch the fallback.
    """
    ended_ms = {}
    for alternative in wait.alternatives:
        if alternative.kind == "tasks":
            task_or_fallback_id, outcome = outcomes[alternative.key]
            alternative.ids = (task_or_fallback_id,)
            if outcome.state in _ENDED:
                ended_ms[alternative.key] = outcome.since_ms
    first = min(ended_ms, key=ended_ms.__getitem__, default=None)
    return {} if first is None else {first: outcomes[first]}


def _approval(outcome: dict[str, Any]) -> Approval:
    return Approval(outcome.get("by", ""), outcome.get("note", ""), outcome.get("value"))


def _describe(outcome: ParentOutcome) -> dict[str, Any]:
    if outcome.state == "succeeded":
        return {"state": outcome.state, "result": outcome.result}
    return {"state": outcome.state, "error": outcome.error or {}}


def _shorten(task: dict[str, Any]) -> dict[str, Any]:
    if "result" in task:
        return {"state": task["state"], "digest": value_digest(task["result"])}
    kept = task["error"].keys() & {"type", "code", "message", "reason"}
    error = {name: str(task["error"][name])[:_SHORT_ERROR_MAX] for name in sorted(kept)}
    return {"state": task["state"], "error": error}


def _dump(body: dict[str, Any]) -> bytes:
    return json.dumps(body, separators=(",", ":")).encode()


def _error_of(wait: Suspended, outcome: dict[str, Any]) -> CoordqError:
    if outcome["error"] == "rejected":
        by = outcome.get("by", "")
        note = outcome.get("note", "")
        key = outcome.get("name", wait.key)
        message = f"{by or 'Somebody'} rejected {key!r}" + (f": {note}." if note else ".")
        return ApprovalRejected(message, key=key, by=by, note=note)
    if outcome["error"] == "timeout":
        return WaitExpired(f"The wait {wait.key!r} timed out.", key=wait.key)
    return CoordqError(f"The wait {wait.key!r} ended with {outcome['error']!r}.", key=wait.key)


def _as_stored(error: CoordqError) -> CoordqError:
    return mark_final(mark_replayed(error))
