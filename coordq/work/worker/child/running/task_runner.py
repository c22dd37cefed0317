"""Runs the handlers of claimed tasks, and decides how each claim ends.

`TaskConsumer` passes each claim to `TaskRunner.start`, with a function that commits the outcome.
The runner loads the task's inputs, has the executor run the handler, and stores the result
separately if it is large. Tasks that are suspected of causing crashes start in turns; see
`suspects.py`.

Every claim ends with an outcome that is sent to Redis. If the worker could not renew the lease,
that outcome normally releases the task. Redis rejects the release if another worker has claimed the
task since.

A run that waits in memory gets a new claim each time it resumes; see `run_cache.py`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from operator import attrgetter
from typing import Any, Final, Protocol

from coordq.base import clock, features, metrics
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.ids import shard_of
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.codes import CRASHES, END_NOTICE
from coordq.errors import CoordqError, InvalidInput, UnrecognizedData, is_error
from coordq.work.process.redis_outages import call_until_answered
from coordq.work.replay.identity import running_task
from coordq.work.tasks.calls.claim import Claim, ClaimLike, ClaimResult
from coordq.work.tasks.calls.finish import DECODED_MAX, NO_SLOT, TaskOutcome
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.calls.task_data import get_suspicion, start_suspect
from coordq.work.values.payload import PAYLOAD_MAX
from coordq.work.worker.agent_counters import AgentCounterTable
from coordq.work.worker.child.claiming.prefetch import Prefetch
from coordq.work.worker.child.claiming.slots import ActiveClaim, Slots
from coordq.work.worker.child.reporting.progress_reporter import ProgressReporter
from coordq.work.worker.child.reporting.time_accounting import TimeAccounting
from coordq.work.worker.child.running import outcomes
from coordq.work.worker.child.running.input_loader import InputLoader, needs_inputs
from coordq.work.worker.child.running.run_cache import RunCache
from coordq.work.worker.child.running.stop_reasons import LOST
from coordq.work.worker.child.running.suspects import Suspects
from coordq.work.worker.shared_claim_table import ClaimPhase, CounterField, SharedClaimTable

INPUTS_RETRY_S: Final = 5.0
"""How long a task is postponed if its inputs cannot be loaded."""
OVERDUE_POLL_S: Final = 0.5
"""How often Redis is asked to stop a running task whose total timeout has passed."""
COMMIT_POLL_S: Final = 0.01
KILL_GRACE_S: Final = 2.0
"""How long past its timeout a handler may block the loop before the parent kills the child."""
SLICE_S: Final = 0.004
SLICE_FIRST: Final = 8
SLICE_MAX: Final = 1024
"""The maximum number of handlers that `StartPacer` starts in one event loop iteration."""

_log = logging.getLogger("coordq.worker")

HANDLER_NAME: Final = attrgetter("handler_name")

Commit = Callable[[ActiveClaim, TaskOutcome], None]


class TaskExecutorProtocol(Protocol):
    """The part of an executor that a task runner uses."""

    async def run(self, claim: ClaimLike, /) -> TaskOutcome | None:
        """Runs a claim's handler and returns the outcome. None means to release the task."""

    def cancel(self, claim_key: str, reason: Any, /) -> Any:
        """Tells a claim's handler to stop. `reason` is one of the `stop_reasons`."""

    async def refuse(self, claim: Claim, error: CoordqError, /) -> TaskOutcome:
        """Ends a claim whose arguments cannot be loaded, or whose result cannot be stored."""


@dataclass(eq=False, repr=False)
class TaskRunner:
    """Starts, cancels and finishes the runs of one child process."""

    slots: Slots
    claim_table: SharedClaimTable
    executor: TaskExecutorProtocol
    reporter: ProgressReporter
    engine: AsyncEngine
    timeouts_ms: Mapping[str, int]
    delays_s: Mapping[str, float]
    """For each handler, how long a task may wait for its batch to fill.

    This wait does not count towards the task's timeout.
    """
    times: TimeAccounting
    agent_counters: AgentCounterTable
    on_failure: Callable[[BaseException], None]
    suspects: Suspects
    prefetch: Prefetch
    max_cached_runs: int = 0
    handler_key: Callable[[Claim], str] = HANDLER_NAME
    """Returns a claim's key in the timeout, delay and counter tables. See `HandlerTable`."""

    def __post_init__(self) -> None:
        self._tasks = BackgroundTasks(self.on_failure)
        self._main_task = asyncio.current_task()
        self._input_loader = InputLoader(self.engine)
        self.cache = RunCache(
            self.engine, self.max_cached_runs, self.slots.active, self._end_cached_claim
        )
        self._resumed: dict[object, ActiveClaim] = {}
        """The latest claim of each run that has resumed, by its asyncio task."""
        self._pacer = StartPacer()
        self._will_start_prefetched = False
        self.started = 0
        self.tasks_started = 0
        """The number of tasks started so far, which is compared with `max_tasks`.

        The internal tasks that run `on_end` hooks are excluded, so that a task with such a hook is
        not counted twice.
        """
        self.withholds_outcomes = False
        """Whether outcomes are left for the parent to commit after this process has exited."""
        self._succeeded = 0
        self._failed = 0

    def start(self, claim: Claim, commit: Commit, asked_at: float = 0.0) -> None:
        """Puts a claim into a slot and runs its handler; `commit` is called with the outcome."""
        self.started += 1
        if claim.spec.name != END_NOTICE.NAME:
            self.tasks_started += 1
        must_wait = self.prefetch.must_wait(asked_at)
        phase = ClaimPhase.PREFETCHED if must_wait else ClaimPhase.WAITING
        active = self.slots.add(claim, asked_at, phase)
        active.commit = commit
        if must_wait:
            self.prefetch.waiting.append(active)
        else:
            self._start_or_give_up(active)

    def start_prefetched(self) -> None:
        """Starts the prefetched claims for which there is a slot, and gives up revoked ones."""
        self._will_start_prefetched = False
        prefetch = self.prefetch
        waiting = prefetch.waiting
        while waiting and (self.slots.can_admit or prefetch.is_revoked(waiting[0])):
            active = waiting.popleft()
            self.slots.set_phase(active, ClaimPhase.WAITING)
            self._start_or_give_up(active)
        prefetch.publish()

    def _start_or_give_up(self, active: ActiveClaim) -> None:
        if self.prefetch.is_revoked(active):
            self.prefetch.note_reply(is_full=False)
            if active.claim.spec.name != END_NOTICE.NAME:
                self.tasks_started -= 1
            self._finish(active, outcomes.released(active.claim, because=NO_SLOT))
        elif active.reason:  # It was stopped while it waited for a slot.
            self._finish(active, None)
        else:
            self._admit(active)

    def _admit(self, active: ActiveClaim) -> None:
        claim = active.claim
        active.is_admitted = True
        self.slots.admitted += 1
        if claim.unreadable:
            self._fail_unreadable(active, claim.unreadable)
        elif claim.crashes >= CRASHES.SUSPECT:
            active.task = self._tasks.start(self._run_suspect(active))
            self._release_if_cancelled(active)
        elif needs_inputs(claim):
            active.task = self._tasks.start(self._load_and_start(active))
            self._release_if_cancelled(active)
        else:
            self._pacer.start(partial(self._start_handler, active))

    def _release_if_cancelled(self, active: ActiveClaim) -> None:
        """Arranges for a claim to be released if the asyncio task `active.task` is cancelled.

        This uses a done callback, which fires even if the coroutine has never started.
        """

        def release(task: asyncio.Task[Any]) -> None:
            if task.cancelled() and not active.ended:
                self._finish(active, None)
                active.task = None  # Break the reference cycle through the task's traceback.

        assert active.task is not None
        active.task.add_done_callback(release)

    def count_waits(self, claimed: ClaimResult) -> None:
        """Records how long claimed tasks were queued.

        Redis measures this only for the middle task of each claim call, and that value is used for
        all of them.
        """
        claims = claimed.claims
        if claimed.waited_ms < 0:
            return
        self.times.add_waits(len(claims), claimed.waited_ms)
        if metrics.records_runs:
            middle = (len(claims) - 1) // 2
            queue = claims[middle].queue
            amount = [claim.spec.queue for claim in claims].count(queue)
            metrics.TASK_WAIT.observe(claimed.waited_ms / 1000, queue, times=amount)

    def _fail_unreadable(self, active: ActiveClaim, why: str) -> None:
        """Fails a task whose record cannot be parsed. Redis keeps its options and arguments."""
        _log.error("task %s cannot be read and becomes a dead letter: %s", active.claim.id, why)
        error = UnrecognizedData(f"The record of task {active.claim.id} cannot be read: {why}.")
        self._failed += 1
        self._report_outcome(active, outcomes.failed(active.claim, error, "unrecognized-data"))

    async def _load_and_start(self, active: ActiveClaim) -> None:
        if run := await self.cache.resume(active.claim):
            active.claim = run.claim
            active.task = run.task
            self._resumed[run.task] = active
            self._mark_running(active)
            self._start_timing(active)
            return
        await self._load_inputs(active)
        if not active.ended:
            self._pacer.start(partial(self._start_handler, active))

    async def _load_inputs(self, active: ActiveClaim) -> None:
        """Loads the task's inputs and saved state. On an error, fails or postpones the task."""
        claim = active.claim
        try:
            active.claim = await self._input_loader.load(claim)
            active.claim.stored_args = claim.args
        except Exception as error:  # noqa: BLE001 - the task must not be held for ever
            if isinstance(error, CoordqError) and is_error(error, InvalidInput, "blob-lost"):
                self._finish(active, await self.executor.refuse(claim, error))
                return
            if isinstance(error, UnrecognizedData) and error.facts.get("id") == claim.id:
                self._fail_unreadable(active, str(error))
                return
            _log.error("task %s (%s): loading its inputs failed: %s", claim.id, claim.name, error)
            reason = f"its inputs could not be loaded: {error}"
            self._finish(active, outcomes.snoozed(claim, INPUTS_RETRY_S, because=reason))

    def _start_handler(self, active: ActiveClaim) -> None:
        """Marks the claim as running, and starts the asyncio task of its handler."""
        self._mark_running(active)
        active.task = self._tasks.start(self._run(active))

    def _mark_running(self, active: ActiveClaim) -> None:
        active.waiting = False
        deadline_ns = self._deadline_ns(active.claim)
        self.slots.set_phase(active, ClaimPhase.RUNNING, deadline_ns=deadline_ns)

    def release_immediately(self, claim: Claim, commit: Commit) -> None:
        """Releases a claim without running it, such as when the child is draining."""
        active = self.slots.add(claim)
        active.commit = commit
        self._finish(active, None)

    def cancel(self, active: ActiveClaim, reason: str) -> None:
        """Tells a handler to stop. `Execution.stop` decides which of several reasons applies."""
        if active.ended or active.reason in {reason, LOST}:
            return
        active.reason = reason
        if active.task is None:
            return  # The run has not started yet. `_run` will see `active.reason` when it does.
        if active.waiting:
            # Cancel the asyncio task directly, because no handler is running. The executor can only
            # stop running handlers.
            active.task.cancel()
        else:
            self.executor.cancel(active.claim.key, reason)

    def cancel_all(
        self, reason: str, *, where: Callable[[ActiveClaim], bool] = lambda _: True
    ) -> None:
        """Tells all handlers to stop, or those for which `where` is true."""
        for active in list(self.slots.active.values()):
            if where(active):
                self.cancel(active, reason)

    def write_counters(self) -> None:
        """Writes the counters into the claim table."""
        self.claim_table.put(CounterField.SUCCEEDED, self._succeeded)
        self.claim_table.put(CounterField.FAILED, self._failed)
        self.claim_table.put(CounterField.RUNNING, self.slots.admitted)

    def write_times(self) -> None:
        """Writes the timings and the per-agent counters into the claim table.

        Call this before `write_counters`, so that the parent sees the duration of every run that it
        counts as ended.
        """
        claims = [active for active in self.slots.active.values() if active.is_admitted]
        start_times = (active.started_at for active in claims if active.started_at)
        self.times.write(self.claim_table, start_times)
        handler_keys = (self.handler_key(active.claim) for active in claims)
        self.agent_counters.write(self.claim_table, handler_keys)

    async def _run_suspect(self, active: ActiveClaim) -> None:
        """Runs a task that is suspected of causing crashes, when its turn has come."""
        claim = active.claim
        try:
            suspicion = await self.engine.run(get_suspicion(claim.id))
        except CoordqError as error:
            _log.error("task %s (%s) cannot be started: %s", claim.id, claim.name, error)
            self._postpone_suspect(active, str(error))
            return
        record = partial(self._record_suspect, active)
        turn = self.suspects.turn(
            record,
            shared_crashes=suspicion.shared_crashes,
            started_ms=suspicion.started_ms,
            has_survived=suspicion.has_survived,
        )
        async with turn:
            # Load the inputs only now, because loading them may be what crashes the process.
            if not active.ended and needs_inputs(claim):
                await self._load_inputs(active)
            if not active.ended:
                self._mark_running(active)
                await self._run(active)
                # Mark the run as no longer running, so that it is not blamed if the child crashes
                # before the commit. Skip this if the handler has cancelled the child's main asyncio
                # task, because the handler is then the cause of the coming crash.
                if not (self._main_task and self._main_task.cancelling()):
                    self.slots.set_phase(active, ClaimPhase.WAITING)
            # Redis considers the suspect to be running until its outcome is committed.
            while claim.key in self.slots.active:  # noqa: ASYNC110 - others need no event
                await asyncio.sleep(COMMIT_POLL_S)

    async def _record_suspect(self, active: ActiveClaim, is_alone: bool) -> None:  # noqa: FBT001 - see RecordStart
        """Tells Redis that a suspect runs, and whether it runs alone."""
        call = start_suspect(active.claim.key, is_alone=is_alone)
        is_held = await call_until_answered(self.engine, call, log=_log)
        if not active.waiting:
            return
        if is_held is None:
            self._postpone_suspect(active, "Redis rejected the record of its start")
        elif not is_held:
            self.cancel(active, LOST)

    def _postpone_suspect(self, active: ActiveClaim, cause: str) -> None:
        if not active.ended:
            reason = f"it could not be started: {cause}"
            self._finish(active, outcomes.snoozed(active.claim, INPUTS_RETRY_S, because=reason))

    async def _run(self, active: ActiveClaim) -> None:
        """Runs the handler, sends its remaining output, and commits its outcome."""
        outcome = None
        if active.reason:  # The run was stopped before it started.
            self._finish(active, None)
            return
        self._start_timing(active)
        failure: BaseException | None = None
        try:
            outcome = await self.executor.run(active.claim)
        except (asyncio.CancelledError, GeneratorExit, Exception) as error:
            if isinstance(error, GeneratorExit) and running_task() is not active.task:
                raise  # The garbage collector is closing an abandoned run.
            failure = error
        if active.is_cached:
            active = self._resumed.pop(active.task, active)
        claim = active.claim
        if failure is not None:
            outcome = _outcome_of_failure(active, failure)
            del failure  # Break the reference cycle between the traceback and this frame.
        if active.is_cached:  # The run was evicted from the cache, and its claim has already ended.
            has_clean_up = outcome is None or bool(outcome.has_clean_up)
            await self.cache.remove(claim, has_clean_up=has_clean_up)
            return
        self._stop_timing(active)
        # Send progress and log lines first, so that Redis has them before the task is seen to end.
        if self.reporter.pending(claim.key):
            await self.reporter.flush(claim.key)
        inline_max = DECODED_MAX if claim.spec.conditions else PAYLOAD_MAX
        if outcome is not None and len(outcome.body) > inline_max and outcome.kind == "succeeded":
            self._release_if_cancelled(active)
            outcome = await self._store_result(active, outcome)
        self._finish(active, outcome)

    def _start_timing(self, active: ActiveClaim) -> None:
        active.started_at = clock.monotonic()
        if active.claim.total_left_ms is not None:
            watch = self._watch_total_timeout(active, active.claim.total_left_ms)
            active.watcher = self._tasks.start(watch)

    def _stop_timing(self, active: ActiveClaim) -> None:
        active.took_s = clock.monotonic() - active.started_at
        active.started_at = 0.0
        self.times.add_run(active.took_s)

    def _end_cached_claim(self, claim: Claim, outcome: TaskOutcome) -> None:
        """Commits the outcome that suspends a task whose handler stays in the run cache."""
        active = self.slots.active[claim.key]
        active.is_cached = True
        self._stop_timing(active)

        async def report() -> None:
            await self.reporter.flush(claim.key)
            self._finish(active, outcome)

        self._tasks.start(report())

    async def _watch_total_timeout(self, active: ActiveClaim, left_ms: int) -> None:
        """Waits until the task's total timeout has passed, and then asks Redis to enforce it.

        Redis normally enforces total timeouts when a worker claims tasks. That is not enough,
        because a child stops claiming while all of its slots are busy.
        """
        await asyncio.sleep(left_ms / 1000)
        # Repeat until a heartbeat reply tells this worker to stop the run.
        while not active.reason:
            with suppress(CoordqError):  # an outage is reported elsewhere
                await self.engine.run(promote_due(shard_of(active.claim.id)))
            await asyncio.sleep(OVERDUE_POLL_S)

    async def _store_result(self, active: ActiveClaim, outcome: TaskOutcome) -> TaskOutcome:
        """Stores a large result, waiting indefinitely if the blob store is unavailable."""
        active.waiting = True
        self.slots.set_phase(active, ClaimPhase.WAITING)
        try:
            with features.loading:
                from coordq.work.flows.large_results import store_result
            return await store_result(self.engine, active.claim, outcome)
        except InvalidInput as error:
            instead = await self.executor.refuse(active.claim, error)
        except Exception as error:  # noqa: BLE001 - the task must not be held for ever
            _log.error("task %s: storing its result failed: %s", outcome.id, error)
            reason = f"its result could not be stored: {error}"
            instead = outcomes.snoozed(active.claim, INPUTS_RETRY_S, because=reason)
        return replace(instead, units=outcome.units, tokens=outcome.tokens)

    def _finish(self, active: ActiveClaim, outcome: TaskOutcome | None) -> None:
        """Records an outcome in the statistics, and commits it.

        If `outcome` is None, the task is returned to its queue.
        """
        # If the run was stopped because its lease was lost, release the task unless it succeeded. A
        # failure may have been caused by the stop, so it must not use up an attempt. A success is
        # sent as usual, and Redis accepts it unless the task was reclaimed.
        if active.reason == LOST and (outcome is None or outcome.kind != "succeeded"):
            outcome = _released(active, because="its worker could not renew its lease")
        elif outcome is None:
            outcome = _released(active, because=outcomes.SHUTTING_DOWN)
        if outcome.kind == "succeeded":
            self._succeeded += 1
            counters = self.agent_counters[self.handler_key(active.claim)]
            counters.succeeded += 1
            counters.worked_s += active.took_s
        elif outcome.kind in {"failed", "retry"}:
            self._failed += 1
            counters = self.agent_counters[self.handler_key(active.claim)]
            counters.failed += 1
            counters.worked_s += active.took_s
        if metrics.records_runs and active.took_s:
            metrics.pending_runs[active.claim.spec.name, outcome.kind].append(active.took_s)
        if metrics.records_runs and outcome.units:
            metrics.TASK_SPENT.add(outcome.units, active.claim.spec.name)
        if active.watcher is not None:
            active.watcher.cancel()
            # Break the reference cycle between the claim and the cancelled watcher's traceback.
            active.watcher = None
        self._report_outcome(active, outcome)

    def _report_outcome(self, active: ActiveClaim, outcome: TaskOutcome) -> None:
        """Passes an outcome to its consumer, and the run's place to a prefetched claim."""
        active.outcome = outcome
        if not self.withholds_outcomes:
            active.commit(active, outcome)
        if active.is_admitted:
            active.is_admitted = False
            self.slots.admitted -= 1
            if self.prefetch.waiting and not self._will_start_prefetched:
                self._will_start_prefetched = True
                asyncio.get_running_loop().call_soon(self.start_prefetched)

    def _deadline_ns(self, claim: Claim) -> int:
        """Returns the time at which the parent enforces this task's timeout.

        If the child's event loop is blocked after that time, the parent kills the child. The time
        is in monotonic nanoseconds, and 0 means never.
        """
        timeout_ms = claim.spec.timeout_ms or self.timeouts_ms.get(self.handler_key(claim), 0)
        if not timeout_ms:
            return 0
        late_s = self.delays_s.get(self.handler_key(claim), 0.0) + KILL_GRACE_S
        return int((clock.monotonic() + timeout_ms / 1000 + late_s) * 1e9)


def _released(active: ActiveClaim, *, because: str) -> TaskOutcome:
    if active.took_s:
        return outcomes.interrupted(active.claim, because=because)
    return outcomes.released(active.claim, because=because)


def _outcome_of_failure(active: ActiveClaim, error: BaseException) -> TaskOutcome | None:
    """Returns the outcome of a run for which the executor has raised an exception."""
    claim = active.claim
    # This is a bug in coordq. Fail the task, so that it does not stay claimed forever.
    if isinstance(error, Exception):
        _log.error("task %s (%s): the executor failed", claim.id, claim.name, exc_info=error)
        return outcomes.failed(claim, error, "executor")
    if active.reason or active.is_cached:
        return None
    # The worker did not stop the run, so the handler must have cancelled or closed its own asyncio
    # task. Fail the task without a retry.
    _log.error("task %s (%s) ended with %r, no retry", claim.id, claim.name, error)
    return outcomes.failed(claim, error, "exception")


class StartPacer:
    """Limits how many handlers start in one iteration of the event loop.

    A child may receive a hundred tasks at once. If a hundred CPU-bound handlers started together,
    no outcome could be committed until the last one had run, and a crash would lose all of their
    results.

    Handlers therefore start in groups, called *slices*, and the loop talks to Redis in between. The
    slice size halves after a slow slice and doubles after a fast one. As a result, CPU-bound
    handlers start one at a time, and I/O-bound handlers start all at once.
    """

    def __init__(self) -> None:
        self._queue: deque[Callable[[], None]] = deque()
        self._slice = SLICE_FIRST
        self._began = 0.0
        self._scheduled = False

    def start(self, begin: Callable[[], None]) -> None:
        """Calls `begin` in this iteration of the event loop, or in a later one."""
        self._queue.append(begin)
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._start_slice)

    def _start_slice(self) -> None:
        if self._began:
            took_s = clock.monotonic() - self._began
            if took_s > SLICE_S:
                self._slice = max(1, self._slice // 2)
            elif took_s < SLICE_S / 4:
                self._slice = min(SLICE_MAX, self._slice * 2)
        if not self._queue:
            self._scheduled = False
            self._began = 0.0
            return
        for _ in range(min(self._slice, len(self._queue))):
            begin = self._queue.popleft()
            begin()
        self._began = clock.monotonic()
        # Start the next group of handlers in the next loop iteration, after this group has had a
        # turn to run.
        asyncio.get_running_loop().call_soon(self._start_slice)
