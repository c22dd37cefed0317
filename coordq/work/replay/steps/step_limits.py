"""Makes steps wait for their limits, and reports their actual spending afterwards.

A step asks Redis for a permit. If none is available, the step joins the limiter's wait list until
it is *invited* to ask again; see lua/limits/lib/step_limits.lua.

At first the step waits in the worker. If that takes long and the handler is otherwise idle, the run
is *parked*, which means that it ends and frees its slot. Its steps stay in the wait lists, and the
task becomes ready again when one of them is invited. Some runs cannot be parked, for example if the
waiting step is nested in a running step. Such a run stays in the worker, but lets other tasks use
its slot.

If the task or an enclosing step holds a permit of the same limiter, one step at a time *borrows*
that permit. Waiting for a second permit could deadlock.
"""

from __future__ import annotations

import asyncio
import contextvars
import secrets
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from coordq.base import clock
from coordq.base.handler_state import blocking_call_hook, report_wait
from coordq.work.journal.model import WAIT
from coordq.work.limits.model import encode_limit_name
from coordq.work.limits.step_calls import Pause, StepNeed, StepRequest, StepWait
from coordq.work.replay.inspection import activity, threads
from coordq.work.replay.spawn_calls import value_digest
from coordq.work.tasks.control_exceptions import Parked, RateLimited
from coordq.work.tasks.options.table import PRIORITIES

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.scope import Scope
    from coordq.work.replay.steps.steps import StepCall

LONG_WAIT_S: Final = 2.0
"""After a step has waited this long for a limit, its task frees its slot.

The task frees the slot at once if the wait is expected to take this long. In both cases, it keeps
the slot while other steps are running.
"""
PARK_PER_STEP_S: Final = 0.1
"""The minimum wait for a limit, per waiting step, that makes it worth suspending a task.

For example, a task with 100 waiting steps suspends only for a wait of 10 seconds or more.
Suspending costs more with many steps, because each step must request its permit again in the
replay.
"""
INVITATION_S: Final = 0.25
"""How long a task avoids suspending after one of its steps has released a permit.

Redis may be about to offer that permit to another waiting step of the task.
"""
ASK_AGAIN_S: Final = 10.0
"""How long a waiting step goes without a notification before it requests its permit again.

This is a safety net, since a failover may have dropped the step from the limiter's wait list.
"""
PARKED_MIN_S: Final = 60.0
PARKED_MAX_S: Final = 3600.0
"""The maximum time that a task stays suspended while one of its steps waits for a permit.

The task then runs again to repeat the request. That costs a replay, which is why the time is long.
"""
TICK_S: Final = 0.05
TICK_MAX_S: Final = 0.5
"""The longest pause between two checks of a run's waiting steps.

The pause starts at `TICK_S` and grows during a wait, since a process may have thousands of waits.
"""


@dataclass(eq=False, slots=True)
class LimitedAttempt:
    """One attempt of a step with limits, from its first permit request until the release."""

    step: StepCall
    request: StepRequest
    from_task: float
    """The part of the step's cost that the task's declared cost already covers."""
    spent: dict[str, float] = field(default_factory=dict)
    """The units reported with `ctx.spend`, by limiter. Empty until the first report."""
    borrowed: dict[str, object] = field(default_factory=dict)
    """Maps a limiter to the run or enclosing step whose concurrency permit this attempt reuses."""
    wait: StepWait | None = None
    """The reply to the last denied permit request. None while a request is in flight."""
    began_at: float = field(default_factory=clock.monotonic)
    asked_at: float = 0.0
    is_invited: bool = False
    is_parked: bool = False
    is_retry_delay: bool = False
    """Whether the step waits for the delay of a retry, and needs no permit yet."""
    woken: asyncio.Event = field(default_factory=asyncio.Event)
    released: asyncio.Event = field(default_factory=asyncio.Event)

    def invite(self) -> None:
        """Wakes the step so that it requests its permit again."""
        self.is_invited = True
        self.woken.set()

    @property
    def may_be_parked(self) -> bool:
        """Whether the task may be suspended while this step waits for its permit."""
        if self.wait is None or self.wait.should_stay or self.is_invited:
            return False
        if self.step.waits_in_worker(self.wait.seconds):
            return False
        # Do not suspend if the step is in an `except` or `finally` block for an error from outside
        # steps. Such an error may not recur in the replay, so the handler might never get back to
        # this step.
        return self.step.outside_error is None

    def waits_for(self, seconds: float, *, since: float = 0.0) -> bool:
        """Returns whether the step's wait for its permit lasts at least `seconds`.

        True if the step has already waited that long, or is expected to wait that much longer.
        Waiting time before `since` is not counted.
        """
        if self.wait is None:
            return False
        now = clock.monotonic()
        waited_s = now - max(self.began_at, since)
        left_s = self.asked_at + self.wait.seconds - now
        return max(waited_s, left_s) >= seconds


class StepLimits:
    """Acquires and releases the permits for one run's steps."""

    def __init__(self, run: DurableRun) -> None:
        assert run.backend.permits is not None
        self._run = run
        self._permits = run.backend.permits
        self._unreleased: set[LimitedAttempt] = set()
        """The attempts that wait for a permit or hold one, whether or not they have started."""
        self._waiting: dict[StepCall, LimitedAttempt] = {}
        self._waiting_by_scope: Counter[Scope] = Counter()
        self._lent: set[tuple[object, str]] = set()
        """The concurrency permits that steps are reusing from their task or an enclosing step.

        Each is a (holder, limiter) pair.
        """
        outcomes = run.journal.outcomes.values()
        self._used_cost = sum(entry.limit_tokens or entry.cost for entry in outcomes)
        """How much of the task's declared `cost` its steps have already used.

        This is the sum of the actual spending in earlier runs and the estimated costs of steps that
        have not reported their spending.
        """
        self._unanswered: set[asyncio.Future[None]] = set()
        self._counted_until = 0.0
        self._progress_at = 0.0
        """When a step last released its permit while other steps were waiting."""
        self._changed_at = 0.0
        """When a step last began or ended its wait."""
        self._next_tick: asyncio.TimerHandle | None = None
        self._pause_s = TICK_S
        self._is_cached = False
        self._lends_slot = False
        self._lent_thread = ExitStack()

    # -- Acquiring permits before a step runs ------------------------------------------------------

    def note_replay(self, step: StepCall) -> None:
        """Deducts a replayed step's estimated cost from the task's declared cost.

        Steps that reported their actual cost are skipped, because they are already counted.
        """
        if step.stored is not None and not (step.stored.limit_tokens or step.stored.cost):
            self._take_from_task(step)

    async def acquire(self, step: StepCall) -> bool:
        """Acquires a step's permit, and returns whether it had to wait. Pair with `release`.

        If the step is left to a later run meanwhile, this returns without a permit.

        Raises:
            InvalidInput: The step can never start.
        """
        attempt = LimitedAttempt(step, self._request_for(step), self._take_from_task(step))
        step.limited = attempt
        self._unreleased.add(attempt)
        self._set_waiting(attempt, is_waiting=True)
        try:
            has_waited = False
            while not self._is_left_to_later_run(step) and not await self._ask(attempt):
                has_waited = True
                await self._wait_for_turn(attempt)
            return has_waited
        finally:
            self._set_waiting(attempt, is_waiting=False)

    async def wait_for_retry(self, step: StepCall, seconds: float) -> None:
        """Waits before a retry as if for a limit: the task lends its slot, and no timeout runs."""
        attempt = LimitedAttempt(step, self._request_for(step), from_task=0.0, is_retry_delay=True)
        attempt.wait = StepWait("", 0.0, should_stay=True)
        attempt.asked_at = clock.monotonic() + seconds  # `_tick` does not invite it before then.
        timer = asyncio.get_running_loop().call_later(seconds, attempt.invite)
        self._set_waiting(attempt, is_waiting=True)
        try:
            await self._wait_for_turn(attempt)
        finally:
            timer.cancel()
            self._set_waiting(attempt, is_waiting=False)

    def _request_for(self, step: StepCall) -> StepRequest:
        claim = self._run.claim
        permits = [outer.request.permit for outer in _attempts_around(step.parent)]
        return StepRequest(
            ticket=value_digest([self._run.journal.round, step.id]) + claim.id,
            permit=secrets.token_hex(8) + claim.id,
            key=step.key,
            cost=step.options.cost,
            queue=claim.queue,
            priority=PRIORITIES.index(claim.spec.priority),
            holders=[claim.id, *permits] if step.parent else (),
        )

    def _take_from_task(self, step: StepCall) -> float:
        spec = self._run.claim.spec
        if set(spec.limits).isdisjoint(step.options.limits):
            return 0.0
        left: float = spec.cost - self._used_cost - self._run.steps.spent_tokens
        units = max(0.0, min(left, step.options.cost))
        self._used_cost += units
        return units

    async def _ask(self, attempt: LimitedAttempt) -> bool:
        attempt.wait = None
        # Wait until Redis knows what earlier steps have spent and which permits they have released.
        # Both affect whether this step gets a permit.
        await self._wait_for_redis()
        attempt.asked_at = clock.monotonic()
        attempt.is_invited = False
        attempt.request.fence = self._run.claim.fence
        limiters = attempt.step.options.limits
        attempt.request.needs = [self._need(attempt, limiter) for limiter in limiters]
        attempt.wait = await self._permits.ask(self._run.claim, attempt.request, attempt.invite)
        return attempt.wait is None

    def _need(self, attempt: LimitedAttempt, limiter: str) -> StepNeed:
        holder = self._holder_of(attempt, limiter)
        if holder is not None and (holder, limiter) not in self._lent:
            self._lent.add((holder, limiter))
            attempt.borrowed[limiter] = holder
        is_of_task = limiter in self._run.claim.spec.limits
        units: float | None = attempt.request.cost
        if is_of_task and attempt.from_task:
            units = attempt.request.cost - attempt.from_task or None
        return StepNeed(
            limiter,
            units,
            needs_permit=attempt.step.options.needs_permit and limiter not in attempt.borrowed,
            is_of_holder=is_of_task or holder is not None,
            # The task has reserved units only if it declares a `cost` above the default of 1.
            is_reserved=is_of_task and self._run.claim.spec.cost > 1,
        )

    def _holder_of(self, attempt: LimitedAttempt, limiter: str) -> object:
        """Returns the enclosing attempt or run that holds a permit of this limiter, or None."""
        for outer in _attempts_around(attempt.step.parent):
            if limiter in outer.step.options.limits:
                return outer
        claim = self._run.claim
        return self._run if limiter in claim.spec.limits and claim.holds_permits else None

    async def _wait_for_turn(self, attempt: LimitedAttempt) -> None:
        step = attempt.step
        if self._next_tick is None:
            self._tick()
        while True:
            attempt.woken.clear()
            if self._is_left_to_later_run(step):
                return
            if self.must_stop(step):
                raise asyncio.CancelledError
            if attempt.is_invited:
                return
            if attempt is self._first() and await self._park_if_idle(attempt):
                return
            await attempt.woken.wait()

    def _is_left_to_later_run(self, step: StepCall) -> bool:
        """Returns whether a waiting step is left to a later run."""
        return step.scope.is_closed or self._run.hand_over.applies_to(step)

    def must_stop(self, step: StepCall) -> bool:
        """Returns whether a step must stop waiting, because its run or enclosing step is ending.

        A step that was called from a thread gets no CancelledError, so waiting steps poll this
        method.
        """
        if step.is_inside_abandoned_step:
            return True
        return not self._run.cancellation.is_open if step.is_after_stop else self._run.is_stopped

    @property
    def has_waiting(self) -> bool:
        """Whether a step waits for its permit."""
        return bool(self._waiting)

    def _first(self) -> LimitedAttempt:
        return next(iter(self._waiting.values()))

    # -- Managing steps that wait for permits ------------------------------------------------------

    def _set_waiting(self, attempt: LimitedAttempt, *, is_waiting: bool) -> None:
        self._extend_timeouts()
        # End a long pause, which may not suit a new step's wait or the timeouts around that step.
        if self._next_tick is not None and self._pause_s > TICK_S:
            self._next_tick.cancel()
            self._tick_after(TICK_S)
        self._changed_at = clock.monotonic()
        scope = attempt.step.scope
        if is_waiting:
            self._waiting[attempt.step] = attempt
            self._waiting_by_scope[scope] += 1
        else:
            del self._waiting[attempt.step]
            self._waiting_by_scope -= Counter([scope])
            self._lend_slot(is_lent=False)

    def _tick(self) -> None:
        """Periodically wakes the waiting steps that need to act, until no step is waiting."""
        if not self.has_waiting or self._is_cached:
            self._next_tick = None
            return
        self._tick_after(self._next_pause_s())
        self._extend_timeouts()
        # Repeat at most one permit request per tick, or thousands of parallel steps would flood
        # Redis.
        oldest = min(self._waiting.values(), key=lambda attempt: attempt.asked_at)
        if clock.monotonic() >= oldest.asked_at + ASK_AGAIN_S:
            oldest.invite()
        for step, attempt in self._waiting.items():
            if self._is_left_to_later_run(step) or self.must_stop(step):
                attempt.woken.set()
        # Wake the longest-waiting step, which decides whether to suspend the task.
        self._first().woken.set()

    def _tick_after(self, pause_s: float) -> None:
        self._pause_s = pause_s
        self._next_tick = asyncio.get_running_loop().call_later(pause_s, self._tick)

    def _next_pause_s(self) -> float:
        run = self._run
        now = asyncio.get_running_loop().time()
        deadlines = (timeout.when() for timeout in run.steps.timeouts.values())
        steps_left_s = [deadline - now for deadline in deadlines if deadline is not None]
        left_s = min([run.backend.seconds_left(run.claim), *steps_left_s])
        waited_s = clock.monotonic() - self._changed_at
        # Only a tick extends the timeouts, so it has to come before the first of them.
        return max(TICK_S, min(TICK_MAX_S, waited_s / 10, left_s / 2))

    def _only_waits(self, scope: Scope) -> bool:
        """Returns whether a handler or step is doing nothing but waiting for step limits."""
        running: set[Any] = scope.running
        if not running:
            return scope in self._waiting_by_scope
        return all(step.has_inner_calls and self._only_waits(step.inner_scope) for step in running)

    def _extend_timeouts(self) -> None:
        """Extends the run's and the steps' timeouts by the time spent only waiting for limits."""
        run = self._run
        now = clock.monotonic()
        waited_s, self._counted_until = now - self._counted_until, now
        if self._next_tick is None:
            return
        if self._only_waits(run.scope):
            run.backend.extend_timeout(run.claim, waited_s)
        for step in run.steps.timeouts:
            if step.has_inner_calls and self._only_waits(step.inner_scope):
                run.steps.extend_timeout(step, waited_s)

    def _lend_slot(self, *, is_lent: bool) -> None:
        if is_lent == self._lends_slot:
            return
        self._lends_slot = is_lent
        report_wait(1 if is_lent else -1, "")
        if not is_lent:
            self._lent_thread.close()
        elif any(map(self._is_beside_sync_handler, self._waiting)):
            # The pool cannot see that the handler's thread is blocked. Let it grow, because the
            # task that borrows the slot may need a thread.
            self._lent_thread.enter_context(blocking_call_hook.get()())

    def _is_beside_sync_handler(self, step: StepCall) -> bool:
        """Returns whether a framework calls the step in its own thread or event loop."""
        return step.framework is not None and self._run.main_thread not in {None, step.caller}

    def _may_park(self) -> bool:
        run = self._run
        if run.scope.is_closed or run.is_stopped or run.scope.running:
            return False
        if any(call.kind != WAIT and call not in self._waiting for call in run.scope.open_calls):
            return False
        if clock.monotonic() < self._progress_at + INVITATION_S:
            return False
        long_s = max(LONG_WAIT_S, PARK_PER_STEP_S * len(self._waiting))
        return all(
            attempt.may_be_parked and attempt.waits_for(long_s, since=self._progress_at)
            for attempt in self._waiting.values()
        )

    async def _park_if_idle(self, attempt: LimitedAttempt) -> bool:
        """Frees the task's slot if the handler is idle during a long wait for a permit.

        Returns True if the task was suspended and has since resumed from the run cache.
        """
        run = self._run
        if self._may_park() and not await run.waits.suspension.races_work():
            handler = await self._activity()
            if handler is not None and _can_be_interrupted(handler) and self._may_park():
                return await self._park(attempt, may_stay=not handler.holds_resource)
        self._lend_slot(is_lent=attempt.waits_for(LONG_WAIT_S) and self._only_waits(run.scope))
        return False

    async def _activity(self) -> activity.Activity | None:
        run = self._run
        calls: set[Any] = run.scope.open_calls
        if run.main_thread is None:
            return await activity.of_handler({call.task for call in calls})
        if any(call.caller is run.main_thread for call in calls):
            return activity.Activity(awaits_wait=True)
        return threads.activity_of(run.main_thread, len(calls))

    async def _park(self, attempt: LimitedAttempt, *, may_stay: bool) -> bool:
        run = self._run
        step = attempt.step
        assert attempt.wait is not None
        wait_s = attempt.wait.seconds
        delay_s = min(PARKED_MAX_S, PARKED_MIN_S + 2 * wait_s)
        reason = Parked(step.key, unquote(attempt.wait.limiter), delay_s)
        self._lend_slot(is_lent=False)
        self._track(self._permits.park([one.request for one in self._waiting.values()]))
        for waiting in self._waiting.values():
            waiting.is_parked = True
        if answer_check := run.waits.suspension.open_before_parking():
            raise await run.scope.end_with(answer_check)
        is_alone = len(run.scope.open_calls) == 1 and not step.cleans_up()
        stays = may_stay and is_alone and run.in_memory.may_wait(wait_s)
        if not stays or not await self._wait_in_memory(reason):
            raise await run.scope.end_with(reason)
        attempt.is_parked = False
        attempt.began_at = clock.monotonic()
        return True

    async def _wait_in_memory(self, reason: Parked) -> bool:
        self._is_cached = True  # Stop `_tick`, which would be costly with hundreds of cached runs.
        try:
            return await self._run.in_memory.wait(reason, lambda entry: entry is None)
        finally:
            self._is_cached = False

    # -- Recording a step's spending and releasing its permits -------------------------------------

    @staticmethod
    def note_spending(step: StepCall, units: float) -> None:
        """Adds spent units to the limiters of a step and of its enclosing steps.

        If several of these steps use the same limiter, only the innermost one is charged.
        """
        counted: set[str] = set()
        for attempt in _attempts_around(step):
            for limiter in attempt.step.options.limits:
                own_units = 0.0 if limiter in counted else units
                attempt.spent[limiter] = attempt.spent.get(limiter, 0.0) + own_units
                counted.add(limiter)

    def release(self, step: StepCall, error: BaseException | None = None) -> None:
        """Releases an attempt's permits, or withdraws its request if it never started.

        Args:
            step: The attempt.
            error: The control exception that the step raised, if any.
        """
        attempt = step.limited
        assert attempt is not None
        run = self._run
        # The step has timed out or was cancelled, but its thread is still running. Keep the permit
        # until the thread finishes, and check again shortly.
        if step in run.steps.in_threads:
            loop = asyncio.get_running_loop()
            loop.call_later(TICK_S, self.release, step, context=contextvars.Context())
            return
        step.limited = None
        self._unreleased.discard(attempt)
        attempt.released.set()
        self._return_borrowed(attempt)
        is_refused = isinstance(error, RateLimited)
        if attempt.spent or is_refused or not step.attempt:
            self._used_cost -= attempt.from_task
        if not step.attempt:
            if not attempt.is_parked:
                self._track(self._permits.withdraw(attempt.request))
            return
        if self._waiting:
            self._progress_at = clock.monotonic()
        spent = dict.fromkeys(step.options.limits, 0.0) if is_refused else {}
        for limiter, units in attempt.spent.copy().items():
            # Report 0 if the task's own `limits` include this limiter. The limiter is then already
            # charged for everything that the task spends, including this step.
            spent[limiter] = 0.0 if limiter in run.claim.spec.limits else units
        pause = Pause()
        if isinstance(error, RateLimited):
            limiter = encode_limit_name(error.key) if error.key else step.options.limits[0]
            pause = Pause(limiter, error.seconds)
        self._track(self._permits.give_back(run.claim, attempt.request, spent, pause))

    def _return_borrowed(self, attempt: LimitedAttempt) -> None:
        for limiter, holder in attempt.borrowed.items():
            self._lent.discard((holder, limiter))
            for step, other in self._waiting.items():
                needs_limiter = limiter in step.options.limits and not other.is_retry_delay
                if needs_limiter and self._holder_of(other, limiter) is holder:
                    # Hand the freed permit to this waiting step now, before a newer step takes it.
                    self._need(other, limiter)
                    other.invite()
                    break

    def _track(self, call: asyncio.Future[None]) -> None:
        self._unanswered.add(call)
        call.add_done_callback(self._unanswered.discard)

    async def withdraw_and_flush(self, timeout_s: float) -> None:
        """Makes the waiting steps of an ended run withdraw, and waits until Redis has all updates.

        A handler can end while steps still wait, for example if one step in `asyncio.gather` fails.
        If the worker exited before they withdrew, they would stay in line ahead of other tasks.
        Parked steps keep their places, and steps that are still running keep their permits.
        """
        not_started = [one for one in self._unreleased if not one.step.attempt]
        leaving = [one for one in not_started if not one.is_parked]
        for attempt in leaving:
            attempt.woken.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for attempt in leaving:
                    await attempt.released.wait()
                await self._wait_for_redis()

    async def _wait_for_redis(self) -> None:
        """Waits until Redis has confirmed all permit updates that were sent in the background."""
        if self._unanswered:
            await asyncio.wait(self._unanswered)


def _attempts_around(step: StepCall | None) -> Iterator[LimitedAttempt]:
    """Yields the attempt of this step and of each enclosing step that has limits."""
    while step is not None:
        if attempt := step.limited:
            yield attempt
        step = step.parent


def _can_be_interrupted(handler: activity.Activity) -> bool:
    """Returns whether the handler has no timer or other work that suspending would interrupt."""
    has_timer = handler.has_timeout or handler.races_timer
    return not (has_timer or handler.races_work or handler.is_busy or handler.other_work)
