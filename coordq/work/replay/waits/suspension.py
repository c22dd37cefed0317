"""Suspends a run when its handler can only wait, and rejects waits that could hang.

A wait without an outcome is *blocked*. The first blocked wait polls until the running steps have
finished and the handler's other asyncio tasks or threads are idle. It then suspends the run on
behalf of all blocked waits. Timers and other work cannot continue while a task is suspended, so a
wait that races against them is rejected with `unsupported-wait`.

Redis learns about waits, and delivers their answers (such as signals and approvals), only when the
run suspends. If steps or background work delay that for too long, the run makes an *answer check*.
It suspends on an internal zero-length sleep, which is named "look" in the journal. This *opens* the
handler's waits, that is, registers them in Redis.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from contextlib import suppress
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from pydantic_core import to_json

from coordq.base import clock
from coordq.base.wording import join_names
from coordq.errors import InvalidInput
from coordq.work.journal.model import BACKGROUND_WORK, WAIT, Entry
from coordq.work.replay.identity import running_task
from coordq.work.replay.inspection import activity, threads
from coordq.work.replay.inspection.activity import Activity, BackgroundWork
from coordq.work.replay.order.handler_order import ANSWER_CHECK
from coordq.work.tasks.control_exceptions import Suspended, WaitRefused
from coordq.work.tasks.stored_waits import CONDITIONS_MAX, PROPOSAL_MAX

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.scope import DurableCall
    from coordq.work.replay.waits.waits import WaitCall

BUSY_MAX_S: Final = 2.0
"""How long a wait holds off suspending the run while the handler is busy outside steps.

After that time, either the run is suspended or the wait is rejected. There has to be a limit,
because the handler may be in an endless loop.
"""
POLL_S: Final = 0.05
RACE_CHECK_S: Final = 1.0
"""How often a blocked wait checks whether it is racing against a running step."""
ANSWER_CHECK_AFTER_S: Final = 2.0
"""How long a handler may keep starting steps while one of its waits is pending in parallel.

The run then suspends briefly, since only a suspension can fetch the wait's signal or approval.
"""
LATE_ANSWER_CHECK_AFTER_S: Final = 30.0
"""Replaces `ANSWER_CHECK_AFTER_S` when suspending is costly or probably useless.

That is the case while steps are running, or if all pending waits seem to have lost a race.
"""
ANSWER_CHECK_AFTER_STEPS: Final = 3
TIMED_LOOP_MAX_S: Final = 30.0
"""How long a wait may stay pending beside a loop of steps that has an asyncio timeout.

A run under such a timeout cannot be suspended, so the wait can never get its result. A loop that
polls for that result would never see it. The wait is therefore rejected after this time.
"""
LOOP_MIN_STEPS: Final = 100
"""The number of steps after which a handler with a pending wait is assumed to be looping.

A loop is usually recognized by a repeated step key. This count also catches loops that give each
step a different key.
"""
WORK_PER_REPLAY: Final = 4
"""How long a run must work before it checks for signals, as a multiple of its replay time.

Checking for signals and approvals suspends the run, which costs another replay. If the replay took
5 seconds, the run therefore works for at least 20 seconds before it checks.
"""

_AFTER_CONTINUE: Final = (
    "would keep the task from continuing, since the exception of ctx.continue_as_new has not "
    "reached the handler. Call that in the handler itself, for example after ctx.wait_first"
)
_TIMER: Final = (
    "has an asyncio or thread timeout around it, which cannot fire while the task is "
    "suspended. Pass timeout= to the wait, or use ctx.wait_first(..., timeout=...)"
)
_RACE: Final = (
    "races against a timer, a step or other work, but a task begins to wait only when its work is "
    "done. Use ctx.wait_first, with timeout= for a time, and with ctx.spawn and tasks= for work"
)
_IN_BACKGROUND: Final = (
    "runs in the background, where it cannot end while the handler is busy outside steps. Await "
    "the wait, move the other work into a step, or use ctx.wait_first"
)
_BESIDE_TIMED_LOOP: Final = (
    "runs in the background, where it cannot begin while a loop of steps has an asyncio timeout. "
    "Use ctx.step.options(timeout=...) and the task's total_timeout, or ctx.wait_first"
)
_NAMES_MAX: Final = 3

_log: Final = logging.getLogger("coordq.worker")


class _WaitAction(Enum):
    """What to do next when a handler has waits without an outcome."""

    SUSPEND = auto()
    """The handler is idle, so the run can be suspended."""
    KEEP_POLLING = auto()
    """The handler is still busy outside steps, so check again shortly."""
    OPEN_SIGNALS = auto()
    """The handler is still busy, but its signal waits must be registered in Redis now.

    Otherwise it would miss a signal that is sent meanwhile and is not kept.
    """


class Suspension:
    """Tracks one run's blocked waits, and decides when they suspend the run."""

    def __init__(self, run: DurableRun) -> None:
        self._run = run
        self._blocked: dict[WaitCall, float] = {}
        """The blocked waits in order, each with the monotonic time at which it blocked."""
        self._deciding = asyncio.Lock()
        """Held by the wait that decides when to suspend.

        If that wait is cancelled, the next blocked wait takes over.
        """
        self._first_step_at: float | None = None
        self._steps_since_check = 0
        self._steps_while_blocked = 0
        """The number of consecutive steps that have started while a wait was blocked."""
        self._interrupted = ""
        """The names of the functions outside steps that a suspension interrupts."""
        self._holds_resource = False
        self._has_new_background_work = False
        """Whether this run has found background work that earlier runs did not have."""
        self._opened_signals: set[str] = set()
        """The IDs of the signal waits that this run registered in Redis while it was busy.

        Registering them early keeps their signals from being lost. See `_mark_new_signal_waits`.
        """
        self._answer_count = 0
        """How many times the run has resumed after waiting in memory."""

    @property
    def blocked(self) -> list[WaitCall]:
        """The waits that have no outcome yet."""
        return list(self._blocked)

    async def before_step(self, step: DurableCall) -> None:
        """Briefly suspends the run if a series of steps has delayed a parallel wait too long.

        For example, a handler may run steps in a loop until a signal arrives. Redis delivers
        signals and approvals only when the run suspends, so that loop would otherwise never finish.
        """
        if self._first_step_at is None:
            self._first_step_at = clock.monotonic()
        if not self._blocked:
            self._steps_while_blocked = 0
            return
        if step.scope.step_id or step.handling or step.outer.errors:
            return
        self._steps_while_blocked += 1
        self._steps_since_check += 1
        if step.is_after_stop or not self._is_time_to_check_answers(self._first_step_at):
            return
        self._steps_since_check = 0
        call = next(iter(self._blocked))
        handler = await self._activity(call)
        if not self._blocked:
            return
        # Suspend briefly to fetch signals and approvals, unless an asyncio timeout or timer is
        # running. Each replay would restart that timer, so it might never fire.
        if not handler.has_timeout and not handler.races_timer:
            raise await step.scope.end_with(self._answer_check())
        if not handler.awaits_wait and self._may_be_polled(call, step):
            raise self._refuse(call, _BESIDE_TIMED_LOOP)

    def _may_be_polled(self, call: WaitCall, step: DurableCall) -> bool:
        if call not in self._blocked or self._run.waits.was_overtaken(call):
            return False
        # Do not reject the wait while steps are running. Rejecting it ends the run, which would
        # cancel those steps.
        if step.scope.running or step.scope.is_closed:
            return False
        repeats_key = int(step.id.rpartition("#")[2]) > ANSWER_CHECK_AFTER_STEPS
        is_in_loop = repeats_key or self._steps_while_blocked >= LOOP_MIN_STEPS
        return is_in_loop and clock.monotonic() - self._blocked[call] >= TIMED_LOOP_MAX_S

    def _answer_check(self) -> Suspended:
        """Returns a `Suspended` that suspends the task for zero seconds.

        Suspending the task registers the handler's pending waits in Redis.
        """
        number = self._run.writer.last_number
        moment = Suspended("time", "look", timeout=0, subject="look", occurrence=number)
        return self._wait_for_all(moment)

    def open_before_parking(self) -> Suspended | None:
        """Returns a zero-length suspension that registers new signal and approval waits in Redis.

        Returns None if no such suspension is needed. `StepLimits` calls this method when it is
        about to suspend the task for a step that waits for a permit.
        """
        # Never suspend twice in a row just to register waits. An approval whose proposal differs in
        # each run always looks unregistered, so the task would suspend and replay forever.
        if not self._blocked or self._has_just_checked_answers():
            return None
        check = self._answer_check()
        needs_answer = {wait.id for wait in check.open_waits if wait.kind not in {"time", "tasks"}}
        return check if needs_answer - self._waits_in_redis() else None

    def _waits_in_redis(self) -> set[str]:
        """Returns the IDs of the waits that earlier runs have left registered in Redis."""
        saved = self._run.checkpoints.saved
        return {*saved.unanswered_waits, *saved.answered_waits}

    def _has_just_checked_answers(self) -> bool:
        last = next(reversed(self._run.journal.outcomes.values()), None)
        is_check = last is not None and last.call.startswith(ANSWER_CHECK)
        return is_check and self._run.writer.last_number == self._run.journal.length

    def _is_time_to_check_answers(self, first_step_at: float) -> bool:
        run = self._run
        if self._steps_since_check <= ANSWER_CHECK_AFTER_STEPS:
            return False
        is_costly = run.scope.running or all(map(run.waits.was_overtaken, self._blocked))
        interval_s = LATE_ANSWER_CHECK_AFTER_S if is_costly else ANSWER_CHECK_AFTER_S
        replay_s = first_step_at - run.began_at
        return clock.monotonic() - first_step_at > max(interval_s, WORK_PER_REPLAY * replay_s)

    async def races_work(self) -> bool:
        """Returns whether a wait races against a step or other work, and so will be rejected."""
        call = next(iter(self._blocked), None)
        return call is not None and (await self._activity(call)).races_work

    async def is_undisturbed(self, call: WaitCall) -> bool:
        """Returns whether a wait has no timer, race or resource that a suspension would break."""
        await call.scope.order.settle()
        handler = await self._activity(call)
        has_timer = handler.has_timeout or handler.has_timeout_around_wait or handler.races_timer
        is_in_background = handler.is_busy and not handler.awaits_wait
        return not (has_timer or is_in_background or handler.races_work or handler.holds_resource)

    async def block(self, call: WaitCall) -> None:
        """Blocks a wait until the run is suspended, and then raises `Suspended`.

        Returns normally if the run waited in memory and resumed. The caller must then check whether
        this wait has an outcome.
        """
        scope = call.scope
        self._blocked[call] = clock.monotonic()
        scope.stop_running(call)
        answer_count = self._answer_count
        try:
            async with self._deciding:
                # Decide whether to suspend, unless the run was suspended and resumed while we
                # waited for the lock. In that case this wait may already have an outcome, which the
                # caller must check first.
                if answer_count == self._answer_count:
                    await self._decide(call)
        except asyncio.CancelledError:
            self.note_given_up(call)
            raise
        finally:
            del self._blocked[call]
            if scope.is_closed and call.is_in_branch and isinstance(call.task, asyncio.Task):
                call.task.add_done_callback(_retrieve_exception)

    async def _decide(self, call: WaitCall) -> None:
        scope = call.scope
        decision = await self._wait_until_idle(call)
        if self._run.workspace is not None and not scope.is_closed:
            await self._run.workspace.before_suspension()
        if not scope.is_closed:
            await self._run.store_sends()
        if scope.is_closed:
            raise await scope.unwind()
        is_leaving = any(other.handling or other.outer.errors for other in self._blocked)
        if self._run.requested_arguments and not is_leaving:
            raise self._refuse(call, _AFTER_CONTINUE)
        if isinstance(decision, str):
            raise self._refuse(call, decision)
        if decision is _WaitAction.OPEN_SIGNALS:
            wait = self._answer_check()
            wait.interrupted = ""
            wait_s = 0.0
        else:
            wait = self._wait_for_all()
            wait.interrupted = self._interrupted
            wait_s = min(_least_duration_s(other.wait) for other in self._blocked)
        in_memory = self._run.in_memory
        stays = not self._holds_resource and in_memory.may_wait(wait_s)
        if not stays or not await in_memory.wait(wait, self._take_answer):
            self._warn_about_interruption(wait)
            raise await scope.end_with(wait)

    def note_given_up(self, call: WaitCall | None = None) -> bool:
        """Records that the handler has abandoned a wait while its run was in the run cache.

        This happens if the handler's own timer cancels the wait. A cached run has no claim, so the
        handler cannot simply continue. Instead, the worker evicts the run, stores the wait's
        cancellation, and resumes the task with a replay. In that replay, the wait blocks long
        enough for the timer to cancel it again.

        Args:
            call: The cancelled wait, or None if the handler has moved on without cancelling one.

        Returns:
            Whether an abandoned wait is recorded. Waits that coordq cancels do not count.
        """
        run = self._run
        wait = run.ended_by
        call = call or next(iter(self._blocked), None)
        is_unwinding = run.is_stopped or run.in_memory.has_begun_to_unwind
        if wait is not None and call is not None and not is_unwinding and not wait.cancellation:
            wait.cancellation = call.cancellation_entry()
        return wait is not None and wait.cancellation is not None

    def note_call_while_cached(self) -> None:
        """Checks whether a handler that calls `ctx` while in the run cache has abandoned a wait.

        A wait normally reports this itself when it receives CancelledError. But a handler that
        cancels a wait with its own timer often makes its next `ctx` call before that error arrives.
        """
        caller = running_task()
        # The caller is a thread. Sync handlers never wait in the run cache, so there is nothing to
        # check.
        if caller is None:
            return
        cancelled = (call for call in self._blocked if _is_being_cancelled(call.task))
        call = next(cancelled, None)
        if call is not None or caller is self._run.watch.task:
            self.note_given_up(call)

    def _take_answer(self, entry: Entry | None) -> bool:
        """Passes the outcome that resumed a cached run, such as a signal, to its wait.

        Returns False if the outcome matches none of the handler's waits.
        """
        run = self._run
        if entry is not None and entry.call.startswith(ANSWER_CHECK):
            entry.number = run.writer.next_number()
            run.journal.add_answer(entry)
        elif entry is not None:
            call = next((one for one in self._blocked if one.name == entry.call), None)
            if call is None:
                return False
            entry.number = run.writer.next_number()
            call.stored = run.journal.add_answer(entry)
            # Reserve this outcome's position in the delivery order now, so that it comes before any
            # outcomes that the other waits are about to store.
            call.turn = call.scope.order.reserve(entry.number, call)
        for call in self._blocked:
            call.wait.open_waits = []
        self._answer_count += 1
        self._first_step_at = None
        self._steps_since_check = 0
        return True

    async def _wait_until_idle(self, call: WaitCall) -> _WaitAction | str:
        """Waits until the handler has no work left and is only waiting.

        Returns:
            The next action, which is SUSPEND or OPEN_SIGNALS, or a string that says why the waits
            are rejected. SUSPEND is also returned if the scope has closed meanwhile, so the caller
            must check `scope.is_closed`.
        """
        scope = call.scope
        busy_since = clock.monotonic()
        last_received = scope.last_received
        while not scope.is_closed:
            if not self._are_all_blocked():
                if await self._races_running_step(call):
                    return _RACE
                await self._wait_for_steps()
                busy_since = clock.monotonic()
                continue
            await self._let_handler_react(call)
            handler = await self._activity(call)
            if not self._are_all_blocked():
                continue
            if last_received != scope.last_received:
                last_received = scope.last_received
                busy_since = clock.monotonic()
            busy_s = clock.monotonic() - busy_since
            decision = self._choose_action(handler, is_overdue=busy_s > BUSY_MAX_S)
            self._holds_resource = handler.holds_resource
            if decision is _WaitAction.KEEP_POLLING:
                if busy_s > POLL_S and self._mark_new_signal_waits(handler):
                    return _WaitAction.OPEN_SIGNALS
                await asyncio.sleep(POLL_S)
            elif isinstance(decision, str) or not await self._store_background_work(handler):
                names = sorted({work.function for work in handler.other_work})
                self._interrupted = join_names(names, _NAMES_MAX)
                return decision
        return _WaitAction.SUSPEND

    async def _races_running_step(self, call: WaitCall) -> bool:
        """Returns whether a wait races against a running step, as in `asyncio.wait`.

        This is checked without waiting for the step to end, because it may never end.
        """
        await call.scope.order.settle()
        limits = self._run.steps.limits
        has_steps = call.scope.running or (limits is not None and limits.has_waiting)
        return bool(has_steps) and (await self._activity(call)).races_work

    def _choose_action(self, handler: Activity, *, is_overdue: bool) -> _WaitAction | str:
        """Returns SUSPEND, KEEP_POLLING, or the reason for rejecting the waits.

        Args:
            handler: What the handler is doing.
            is_overdue: Whether work outside steps has held up the waits for `BUSY_MAX_S`.
        """
        if handler.races_work:
            return _RACE
        if handler.has_timeout_around_wait:
            return _TIMER
        # The wait is racing against a sleep. That sleep may be just a short pause in other work,
        # and not a timeout for the wait. So reject the wait only if the race lasts too long.
        if handler.races_timer:
            return _RACE if is_overdue else _WaitAction.KEEP_POLLING
        if handler.is_busy and not handler.awaits_wait:
            are_losers = all(map(self._run.waits.was_overtaken, self._blocked))
            return _IN_BACKGROUND if is_overdue and not are_losers else _WaitAction.KEEP_POLLING
        may_call_context = handler.is_busy or not all(map(self._is_known_work, handler.other_work))
        if may_call_context and not is_overdue:
            return _WaitAction.KEEP_POLLING
        return _TIMER if handler.has_timeout else _WaitAction.SUSPEND

    def _mark_new_signal_waits(self, handler: Activity) -> bool:
        """Returns whether the run must suspend briefly to register new signal waits in Redis.

        Waits are normally registered when the run suspends, but background asyncio tasks can delay
        that. A signal that is not kept reaches only registered waits, and could be lost during the
        delay. The new waits are added to `_opened_signals`, so that each is reported only once.
        """
        if handler.is_busy or handler.races_timer or handler.has_timeout:
            return False
        waits = [call.wait for call in self._blocked]
        signals = {wait.id for wait in waits if _is_for_signal(wait)}
        new = signals - self._opened_signals - self._waits_in_redis()
        self._opened_signals |= new
        return bool(new) and not self._has_just_checked_answers()

    def _is_known_work(self, work: BackgroundWork) -> bool:
        """Returns whether a background asyncio task can be ignored when suspending the run.

        Returns True if the asyncio task was already running during an earlier wait, and has made no
        step, spawn or wait. This is typical of heartbeats and of libraries' socket readers.

        An unknown asyncio task delays the suspension. The name of its function is then stored in
        the journal, so that later waits can ignore that task.
        """
        run = self._run
        is_known = work.function in run.journal.background_work
        is_older_than_wait = work.started_at < run.waits.last_outcome_at
        return is_known and is_older_than_wait and not run.scope.has_made_calls(work.task)

    async def _store_background_work(self, handler: Activity) -> bool:
        """Stores the function names of the handler's background asyncio tasks in the journal.

        Returns whether any name was new.
        """
        run = self._run
        names = {work.function for work in handler.other_work} - run.journal.background_work
        if not names:
            return False
        self._has_new_background_work = True
        run.journal.background_work |= names
        run.writer.add(Entry(BACKGROUND_WORK, body=to_json(sorted(names))))
        await run.writer.flush()
        return True

    def _warn_about_interruption(self, wait: Suspended) -> None:
        if wait.interrupted and self._has_new_background_work:
            _log.warning(
                "task %s is suspended, which interrupts work outside steps: %s. That is harmless "
                "for a reader or a heartbeat. Move work that has to finish into a step, and "
                "replace a watchdog with the timeout of the wait %r",
                self._run.claim.id,
                wait.interrupted,
                wait.key,
            )

    async def _wait_for_steps(self) -> None:
        scope = self._run.scope
        with suppress(TimeoutError):
            async with asyncio.timeout(RACE_CHECK_S):
                await scope.wait_until(lambda: scope.is_closed or self._are_all_blocked())

    def _are_all_blocked(self) -> bool:
        has_no_other_call = self._run.scope.open_calls <= self._blocked.keys()
        return has_no_other_call and self._run.sections.are_all_waiting(self._blocked)

    async def _let_handler_react(self, call: WaitCall) -> None:
        """Waits until all outcomes are delivered and the handler has reached its next calls."""
        scope = call.scope
        call.turn = scope.order.reserve(self._run.writer.last_number + 1)
        if not scope.is_alone(call) or scope.order.missing_before(call.turn):
            await scope.order.wait(call.turn)
        scope.release_turn(call)
        if not scope.is_closed:
            await scope.mark_failures_handled()

    async def _activity(self, call: WaitCall) -> Activity:
        if not all(wait.framework or wait.section_id for wait in self._blocked or [call]):
            return await self._inspect_handler(call)
        # The framework's own threads and event loops need time to reach their next calls.
        await asyncio.sleep(POLL_S)
        handler = await self._inspect_handler(call)
        # Suspending withdraws the approvals that this run has not reached, and their answers.
        has_missing_wait = self._run.order.first_open_wait() is not None
        # Ignore the framework's timeouts and races, which only guard against slow tools. Do not
        # keep the run in memory, where those timeouts would fire.
        return Activity(
            awaits_wait=True,
            is_busy=handler.is_busy or has_missing_wait,
            holds_resource=True,
            other_work=handler.other_work,
        )

    async def _inspect_handler(self, call: WaitCall) -> Activity:
        run = self._run
        if isinstance(call.caller, threading.Thread) or (call.framework and run.main_thread):
            callers = {blocked.caller for blocked in (call, *self._blocked)}
            if run.main_thread is None or run.main_thread in callers:
                return Activity(awaits_wait=True)
            await asyncio.sleep(POLL_S)  # Give the pool's other threads time to reach their waits.
            return threads.activity_of(run.main_thread, len(call.scope.open_calls))
        waits = (other for other in call.scope.open_calls if other.kind == WAIT)
        handler = await activity.of_handler({getattr(wait, "task", None) for wait in waits})
        # `handler` is None if the wait comes from middleware, or from an asyncio task that has
        # outlived the handler. There is no handler to inspect then, so a default `Activity` is
        # returned.
        has_lost = run.waits.was_overtaken(call) or run.next_arguments is not None
        is_left_behind = call.is_in_branch and has_lost
        return handler or Activity(awaits_wait=True, is_busy=is_left_behind)

    def _refuse(self, call: WaitCall, problem: str) -> WaitRefused:
        # End the whole run. If only this wait raised the error, an enclosing `asyncio.wait` would
        # see it as completed, and the handler would continue as if it had won the race.
        key = call.wait.key
        error = InvalidInput(f"The wait {key!r} {problem}.", code="unsupported-wait", key=key)
        refusal = call.scope.ended_by = WaitRefused(key, error)
        call.scope.is_closed = True
        self._run.cancel_branches()
        return refusal

    def _wait_for_all(self, *own_waits: Suspended) -> Suspended:
        """Returns one `Suspended` that stands for all the handler's pending waits.

        The first pending wait is reused for this, with its `open_waits` set to the waits to
        register in Redis.
        """
        for call in self._blocked:
            entry = call.entry("")
            fields = {
                "parallel": entry.parallel,
                "after": entry.after,
                "optional": entry.optional,
                "replaces": call.replaces,
                "tracks_sends": entry.tracks_sends,
            }
            call.wait.entry_fields = {name: value for name, value in fields.items() if value}
        waits = [call.wait for call in self._blocked]
        first = waits[0]
        waits[:0] = own_waits
        # A single wait normally needs no `open_waits`. But an earlier run may already have
        # registered this wait in Redis. Fill `open_waits` then, so that the wait keeps its stored
        # deadline or outcome.
        has_state = first.kind != "tasks" or first.timeout_s is not None
        may_have_begun = has_state and self._run.checkpoints.saved.has_open_waits
        if len(waits) > 1 or first.alternatives or may_have_begun:
            # Only so many waits fit in one Redis call. Cap the two kinds separately, so that waits
            # for many child tasks cannot crowd out signals, approvals and sleeps.
            for_tasks = _first_page([wait for wait in waits if wait.kind == "tasks"])
            for_others = _first_page([wait for wait in waits if wait.kind != "tasks"])
            first.open_waits = for_others + for_tasks
        return first


def _is_being_cancelled(task: object) -> bool:
    return isinstance(task, asyncio.Task) and task.cancelling() > 0


def _is_for_signal(wait: Suspended) -> bool:
    return any(condition.kind == "signal" for condition in wait.alternatives or [wait])


def _least_duration_s(wait: Suspended) -> float:
    """Estimates a wait's minimum duration. An approval is assumed to last until its timeout."""
    if wait.kind not in {"time", "approval"}:
        return 0.0
    return math.inf if wait.timeout_s is None else wait.timeout_s


def _retrieve_exception(branch: asyncio.Task[object]) -> None:
    """Retrieves an asyncio task's exception, so that it is not logged as never retrieved."""
    if not branch.cancelled():
        branch.exception()


def _first_page(waits: list[Suspended]) -> list[Suspended]:
    """Returns as many waits as fit in one Redis call.

    The remaining waits are registered by later suspensions, as the first ones end.
    """
    count = 0
    size = 0
    for index, wait in enumerate(waits):
        conditions = wait.alternatives or [wait]
        count += len(conditions)
        size += sum(len(condition.proposal) for condition in conditions)
        if index > 0 and (count > CONDITIONS_MAX or size > 2 * PROPOSAL_MAX):
            return waits[:index]
    return waits
