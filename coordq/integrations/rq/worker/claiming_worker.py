"""A mixin that makes an RQ worker class claim its jobs through coordq.

RQ's work loop and `execute_job` still run the job. The mixin changes how a job is dequeued, how its
outcome is committed, and what happens after a crash. Some hooks have different signatures in rq 2
and rq 3, so their arguments are forwarded unchanged.

Each run of a job has a coordq task, on which this worker holds a *claim*. A *horse* is the process
that RQ forks for the run. RQ *commits* the end of a job in one transaction. `cleanup_execution`
adds the task's *outcome* (see `outcomes.py`) to that transaction, and *fences* the transaction so
that it fails unless the claim is still held. `recovery.py` handles jobs that are claimed again.
"""

from __future__ import annotations

import logging
import math
import os
import random
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

from rq import Queue, worker_registration
from rq.job import Job, JobStatus
from rq.timeouts import JobTimeoutException
from rq.utils import now
from rq.worker import BaseWorker, WorkerStatus

from coordq.base import clock
from coordq.base.masking import mask_keywords
from coordq.base.untrusted_data import READ_ERRORS
from coordq.errors import CoordqError
from coordq.integrations.rq.calls import (
    RETURNED,
    SKIPPED,
    RQClaimResult,
    attempts_of,
    read_job_args,
    started_entry,
)
from coordq.integrations.rq.connection import Pipeline, RedisError, is_outage
from coordq.integrations.rq.worker import horse, outcomes
from coordq.integrations.rq.worker.job_claims import RETRY_S, CommitRefused, JobClaims
from coordq.integrations.rq.worker.recovery import (
    WAITING,
    JobNotWanted,
    RunLost,
    UnreadableJob,
    load_job,
    record_lost_run,
    redo_work_after_commit,
)
from coordq.work.process.main_process import kill_group
from coordq.work.process.redis_outages import OutageLog
from coordq.work.tasks.calls.claim import FIRST_CLAIM_VERSION, Claim
from coordq.work.worker.shared_claim_table import CounterField

if TYPE_CHECKING:
    from rq import Worker as _RQWorker
else:
    _RQWorker = object

POLL_S: Final = 1.0
"""How often an idle worker polls for jobs.

Polling is needed because a wake-up notification can be lost, and `rq resume` sends none.
"""
MISS_PAUSE_S: Final = 0.002
"""The length of the pause after a worker has lost the race for a job, per other worker.

Each new job wakes all idle workers, but only one of them gets it. To reduce this stampede, the
others pause for a random time. The longest pause is this value times the number of other workers,
capped at POLL_S.
"""
TERM_GRACE_S: Final = 1.0
"""How long the worker waits after a SIGTERM has killed a job's process.

If the worker gets a SIGTERM too in that time, the kill was part of a shutdown.
"""
TIMEOUTS_MAX: Final = 2
"""The maximum number of extra forks that are made to record a job's timeout.

A job's process is killed if it ignores its timeout, and a new process is forked to record the
failure. A second fork is needed if the job's failure callback hangs too.
"""
BLOCKED: Final = "The job was blocked at its timeout, and was killed."

KillReason = Literal["", "rq", "cancelled", "timeout", "lost", "shutdown"]
"""Why a job's process was killed. "rq" means an RQ command, or RQ's own timeout."""


_log = logging.getLogger("coordq.worker")


@dataclass(slots=True)
class JobRun:
    """The state of one run of a claimed job. The job's forked process has its own copy."""

    job: Job
    queue: Queue
    claim: Claim
    worker_pid: int = field(default_factory=os.getpid)
    in_worker: bool = False
    """Whether the job runs in the worker's own process, rather than in a fork."""
    timeouts: int = 0
    """How many times the job's process was killed in this run for ignoring a timeout."""
    horse_pid: int = 0
    kill_reason: KillReason = ""
    """Why the job's forked process was killed on purpose."""
    exit_status: int | None = 0
    """The exit status of the job's forked process, in the format of `os.wait`."""
    horse_died: bool = False
    """Whether the job's forked process exited before RQ recorded the job as finished or failed."""
    redis_failed: bool = False
    """Whether a Redis outage kept RQ from writing its records. The job is not to blame."""
    error: BaseException | None = None
    outcome: bytes = b""
    """The task outcome to add to the transaction that RQ is about to commit."""
    has_reached_commit: bool = False
    """Whether `cleanup_execution` was called to record the end of the run."""

    def kill(self, reason: KillReason, number: int = signal.SIGKILL) -> None:
        """Records the reason, and kills the job's process if it has been forked. Thread-safe."""
        self.kill_reason = self.kill_reason or reason
        if pid := self.horse_pid:
            horse.kill_horse(pid, number)


def with_mixin[M: ClaimingWorker](mixin: type[M], base: type[BaseWorker]) -> type[M]:
    """Returns a subclass of an RQ worker class, with `mixin` as its first base."""
    return type(base.__name__, (mixin, base), {"__module__": mixin.__module__})


class ClaimingWorker(_RQWorker):
    """A mixin that makes an RQ worker class run each job under a coordq claim.

    Set `claims` before calling `work`. For a job that was not claimed through coordq, the methods
    keep RQ's behaviour.
    """

    claims: JobClaims
    job_run: JobRun | None = None
    _worker_count = 1
    _forked_by = 0

    def on_idle(self) -> None:
        """Called each time that there is no job to claim."""

    # -- Claiming RQ jobs --------------------------------------------------------------------------

    def dequeue_job_and_maintain_ttl(
        self, timeout: int | None, max_idle_time: int | None = None
    ) -> tuple[Job, Queue] | None:
        """Claims a job.

        Args:
            timeout: None in burst mode, where the worker does not wait for jobs.
        """
        idle_s = math.inf if max_idle_time is None else max_idle_time
        if timeout is None:
            idle_s = 0
        give_up_at = clock.monotonic() + idle_s
        outage = OutageLog(_log)
        beat_at = clock.monotonic() + self.dequeue_timeout / 3
        was_woken = False
        while not self._stop_requested:
            try:
                if clock.monotonic() >= beat_at:
                    beat_at = clock.monotonic() + self.dequeue_timeout / 3
                    self._maintain()
                result = self.claims.claim(self._ordered_queues)
                loaded = self._load() if result and result.claim else None
                if loaded:
                    return loaded
                if result is not None and (result.claim or result.dropped):
                    continue
                self._report_idle(result)
                outage.answered()
            except (CoordqError, RedisError) as error:
                outage.failed(error)
                result = None
            left_s = give_up_at - clock.monotonic()
            if left_s <= 0:
                break
            was_woken = self._wait_for_job(result, left_s, has_missed=was_woken)
        return None

    def _wait_for_job(
        self, result: RQClaimResult | None, left_s: float, *, has_missed: bool
    ) -> bool:
        """Blocks after a claim request found no job. Returns True if woken by a new job.

        Args:
            result: The result of the last claim request, or None if it failed or was skipped.
            has_missed: Whether the last wait was woken by a new job, but another worker claimed
                that job first.
        """
        if has_missed:
            longest_pause_s = min(POLL_S, MISS_PAUSE_S * (self._worker_count - 1))
            time.sleep(random.uniform(0, longest_pause_s))
        if result is None:
            return self.claims.wait(self.queues, (), min(left_s, RETRY_S))
        return self.claims.wait(self.queues, result.empty, min(left_s, POLL_S))

    def _maintain(self) -> None:
        self.heartbeat()
        self._worker_count = max(1, self.count(self.connection))
        if self.should_run_maintenance_tasks:
            self.run_maintenance_tasks()

    def _report_idle(self, result: RQClaimResult | None) -> None:
        if result is None:
            return
        state = WorkerStatus.SUSPENDED if result.suspended else WorkerStatus.IDLE
        if self.get_state() != state:
            self.set_state(state)
            if result.suspended:
                _log.info("RQ is suspended: no job starts until `rq resume`")
        self.on_idle()

    def _load(self) -> tuple[Job, Queue] | None:
        """Loads the claimed job and its queue. Returns None if the job must not run."""
        claim = self.claims.held
        assert claim is not None
        try:
            args = read_job_args(claim.args)
            queue = {queue.name: queue for queue in self.queues}[args.queue]
        except READ_ERRORS:
            self._end_without_job(UnreadableJob("The task's job is not in this worker's queues."))
            return None
        if claim.version > FIRST_CLAIM_VERSION and self.claims.finish():
            # An earlier worker stored the job's outcome and then crashed. Do not run the job again.
            # Only redo the follow-up work, such as enqueuing its dependents.
            redo_work_after_commit(queue, args.job)
            return None
        if queue.serializer is not self.serializer:  # As in RQ, the worker's serializer wins.
            options: dict[str, Any] = {"job_class": self.job_class, "serializer": self.serializer}
            queue = self.queue_class(queue.name, self.connection, **options)
        try:
            job = load_job(queue, claim, args)
        except (JobNotWanted, RunLost, UnreadableJob) as error:
            self._end_without_job(error, args.job)
            self.connection.zrem(queue.started_job_registry.key, started_entry(args.job, claim))
            return None
        except Exception as error:
            self.claims.release(crashed=not is_outage(error))
            cause = f"{type(error).__name__}: {error}"
            raise RedisError(f"job {args.job} cannot be loaded: {cause}") from error
        self.job_run = JobRun(job, queue, claim)
        horse.set_stage(horse.Stage.CLAIMED)
        self.reorder_queues(reference_queue=queue)
        job.redis_server_version = self.redis_server_version
        self.log_start(job, queue)
        return job, queue

    def log_start(self, job: Job, queue: Queue) -> None:
        """Logs a claimed job, as RQ does."""
        description = mask_keywords(job.description or "")
        shown = f"{description} ({job.id})" if self.log_job_description else job.id
        self.log.info("Worker %s: %s: %s", self.name, queue.name, shown)

    def _end_without_job(self, error: Exception, job_id: str = "?") -> None:
        _log.warning("job %s does not run: %s", job_id, error)
        if isinstance(error, JobNotWanted):
            self.claims.finish(outcomes.cancelled(SKIPPED, f"the job did not run: {error}"))
        else:
            self.claims.finish(outcomes.failed(error))

    def check_for_suspension(self, burst: bool) -> None:  # noqa: FBT001 - RQ's signature
        """Does nothing, since the rq/claim script checks for `rq suspend`."""

    # -- Running RQ jobs ---------------------------------------------------------------------------

    def _run_of(self, job: Job) -> JobRun | None:
        """Returns the current run if it belongs to this job, or None for an unclaimed job."""
        return self.job_run if self.job_run is not None and self.job_run.job is job else None

    def execute_job(self, job: Job, queue: Queue) -> None:
        """Runs a job and ends its coordq task. If the run left no outcome, releases the claim."""
        run = self._run_of(job)
        if run is None:
            super().execute_job(job, queue)
            return
        default = self._execute_run(run, queue)
        if not self.claims.finish(default):
            is_blameless = run.redis_failed or run.kill_reason == "lost"
            self.claims.release(crashed=not is_blameless)
            if run.redis_failed:
                time.sleep(RETRY_S)
        elif run.exit_status:
            redo_work_after_commit(queue, job.id)

    def _execute_run(self, run: JobRun, queue: Queue) -> bytes:
        """Runs a job with the RQ worker class's `execute_job`.

        Returns a fallback outcome for the task, in case the job ends without having stored an
        outcome.
        """
        job = run.job
        default = b""
        try:
            with suppress(CommitRefused):
                super().execute_job(job, queue)
                if horse.stage() is horse.Stage.CLAIMED and run.exit_status == 0:
                    default = self._outcome_of_bypassed_job(run)
        except RedisError as error:
            _log.warning("job %s: RQ's records cannot be written: %s", job.id, error)
            # Rerun the job only if the error was a Redis outage. An error caused by a damaged key
            # would recur on every run.
            run.redis_failed = is_outage(error)
        except Exception:
            if run.kill_reason != "rq":
                raise
            _log.exception("job %s: the worker class has failed after it was stopped", job.id)
        finally:
            self._end_run(run)
        # If the job was stopped through RQ, always return the outcome "stopped". This keeps the job
        # from running again, even if a custom worker class recorded nothing.
        return outcomes.stopped() if run.kill_reason == "rq" else default

    def _outcome_of_bypassed_job(self, run: JobRun) -> bytes:
        """Returns the outcome of a job that a custom worker class never passed to `perform_job`.

        The class may have postponed the job, or run it by itself. If the job's status is still
        "started", it stays in the StartedJobRegistry, so that RQ later fails it as abandoned.
        """
        job = run.job
        _log.warning("job %s: the worker class has not passed it on to RQ's perform_job", job.id)
        if self.connection.hget(job.key, "status") != b"started":
            self.connection.zrem(job.started_job_registry.key, started_entry(job.id, run.claim))
        return outcomes.cancelled(SKIPPED, "the worker class has dealt with the job")

    def _end_run(self, run: JobRun) -> None:
        """Makes sure that the job's process has exited, and resets all per-run state."""
        # Kill the job's process if it is still there. That happens when an error interrupted the
        # wait for it to exit.
        if run.horse_pid:
            run.kill("lost")
            self.wait_for_horse()
        horse.clear_deadline()
        self.job_run = self._stopped_job_id = self.execution = None
        self._horse_pid = 0

    def set_state(self, state: str, pipeline: Pipeline | None = None) -> None:
        """Sets the worker's state.

        Claiming a job adds a temporary entry to RQ's StartedJobRegistry. When the state becomes
        "busy", RQ adds its own entry, so this method removes the temporary entry in the same
        transaction.
        """
        super().set_state(state, pipeline)
        if state == WorkerStatus.BUSY and pipeline is not None and (run := self.job_run):
            pipeline.zrem(run.job.started_job_registry.key, started_entry(run.job.id, run.claim))

    def fork_work_horse(self, job: Job, queue: Queue) -> None:
        """Forks the job's process, and records its process group for the worker's parent process.

        If this worker process dies, the parent process kills that group.
        """
        self._forked_by = os.getpid()
        super().fork_work_horse(job, queue)
        self._set_horse(self.horse_pid)

    def _set_horse(self, pid: int) -> None:
        if self.job_run is not None:
            self.job_run.horse_pid = pid
            self.claims.claim_table.put(CounterField.PROCESS_GROUP, pid)

    def main_work_horse(self, job: Job, queue: Queue) -> None:
        """Runs in the job's forked process, and makes that process die if the worker does."""
        # `_forked_by` is the worker's PID, or 0 if our `fork_work_horse` did not start this
        # process.
        if self._forked_by:
            horse.die_with_parent(self._forked_by)
        super().main_work_horse(job, queue)

    def perform_job(self, *args: Any, **kwargs: Any) -> bool:
        """Runs a job, in a forked process or, as with SimpleWorker, in the worker itself."""
        in_horse = self.is_horse
        run = self.job_run
        # Check for each job whether it was forked, because a custom worker class may fork only for
        # some jobs.
        if run is not None:
            run.in_worker = os.getpid() == run.worker_pid
            in_horse = not run.in_worker
        self.death_penalty_class = horse.timeout_class(self.death_penalty_class, in_horse=in_horse)
        return super().perform_job(*args, **kwargs)

    def monitor_work_horse(self, job: Job, queue: Queue, *args: Any, **kwargs: Any) -> None:
        """Waits for the job's forked process.

        If that process was killed for ignoring its timeout, a new one is forked to record the
        failure.
        """
        run = self._run_of(job)
        execution = self.execution
        while True:
            try:
                super().monitor_work_horse(job, queue, *args, **kwargs)
            except Exception as error:
                if self._stopped_job_id != job.id or isinstance(error, RedisError | CommitRefused):
                    raise
                # The job's `on_stopped` callback raised an error. Log it, and still record the job
                # as stopped. This happens only with rq 2, because rq 3 catches the error itself.
                _log.exception("job %s: its stopped callback has failed", job.id)
                self.handle_job_failure(job, queue, exc_string="Job stopped by user.")
            if run is None or not self._needs_another_horse(run):
                return
            self.claims.confirm(self.connection)
            self._prepare_timeout(run)
            self.execution = execution
            self.fork_work_horse(job, queue)

    def _needs_another_horse(self, run: JobRun) -> bool:
        return run.kill_reason == "timeout" and run.timeouts < TIMEOUTS_MAX

    def _prepare_timeout(self, run: JobRun) -> None:
        """Replaces the job's code with a function that raises JobTimeoutException.

        The job's process was killed for ignoring its timeout. The next fork raises this error
        instead of running the job, so that RQ calls its failure callback and exception handlers.
        """
        job = run.job
        started_at = run.job.started_at

        def perform() -> NoReturn:
            job.started_at = started_at
            raise JobTimeoutException(BLOCKED)

        horse.clear_deadline()
        job.get_meta(refresh=True)
        job.perform = perform  # type: ignore[method-assign]
        if horse.stage() is horse.Stage.FAILING:
            job._failure_callback = None  # type: ignore[assignment] # noqa: SLF001 - it has blocked
        run.kill_reason = ""
        run.horse_died = False
        run.timeouts += 1

    def wait_for_horse(self) -> Any:
        """Waits for the job's forked process to exit.

        If the process was killed because the coordq task was cancelled, RQ records the job as
        stopped.
        """
        ended = super().wait_for_horse()
        pid, exit_status, _ = ended
        if pid and exit_status:
            # Kill any subprocesses that the job left behind, so that they cannot overlap with the
            # job's next run.
            kill_group(pid)
        self._set_horse(0)
        run = self.job_run
        if run is not None:
            run.exit_status = exit_status
            if run.kill_reason == "cancelled":
                self._stopped_job_id = run.job.id
        return ended

    def kill_horse(self, sig: signal.Signals = signal.SIGKILL) -> None:
        """Kills the job's forked process at RQ's request. The job will not run again."""
        pid = self.horse_pid
        run = self.job_run
        if run is not None:
            run.kill("rq", sig)
        elif pid:
            horse.kill_horse(pid, sig)
        if pid:
            self.log.info("Worker %s: killed horse pid %s", self.name, pid)

    # -- Committing job outcomes -------------------------------------------------------------------

    @contextmanager
    def _writing_records(self, outcome: bytes = b"") -> Iterator[None]:
        """Wraps a block in which RQ writes a job's records to Redis.

        `outcome` is saved on the current run, to be stored together with those records.

        If a Redis outage interrupts the block, `redis_failed` is set on the run. The job then runs
        again, whereas plain RQ would mark it as failed.
        """
        run = self.job_run
        if run is not None:
            run.outcome = outcome
        try:
            yield
        except RedisError as error:
            if run is not None:
                run.redis_failed = is_outage(error)
            raise

    def prepare_job_execution(self, *args: Any, **kwargs: Any) -> None:
        horse.set_stage(max(horse.stage(), horse.Stage.STARTED))
        with self._writing_records():
            super().prepare_job_execution(*args, **kwargs)

    def handle_execution_ended(self, job: Job, queue: Queue, heartbeat_ttl: int) -> None:
        """Records the end of a job's execution, and retries for as long as Redis is unavailable.

        Raises CommitRefused if the claim is lost. RQ's final transaction checks the claim too. But
        by then the job's callbacks have run and RQ has made other writes, so this earlier check is
        needed.
        """
        run = self._run_of(job)
        outage = OutageLog(_log, where=f" (job {job.id})")
        if run is not None and run.redis_failed:
            raise CommitRefused
        if job.get_status(refresh=False) == JobStatus.FAILED:
            horse.set_stage(horse.Stage.FAILING)
        while True:
            if run is not None:
                self.claims.confirm(self.connection)
            try:
                super().handle_execution_ended(job, queue, heartbeat_ttl)
            except RedisError as error:
                if run is None or not is_outage(error):
                    raise
                outage.failed(error)
                time.sleep(RETRY_S)
            else:
                return

    def handle_job_success(self, *args: Any, **kwargs: Any) -> None:
        with self._writing_records(outcomes.FINISHED):
            super().handle_job_success(*args, **kwargs)

    def handle_job_retry(self, job: Job, queue: Queue, retry: Any, *args: Any, **kw: Any) -> None:
        is_last = job.number_of_retries and job.number_of_retries >= retry.max
        error = RuntimeError(f"The job returned Retry(max={retry.max}).")
        outcome = outcomes.failed(error) if is_last else outcomes.retried(error)
        with self._writing_records(outcome):
            super().handle_job_retry(job, queue, retry, *args, **kw)

    def handle_exception(self, job: Job, *exc_info: Any) -> None:
        """Logs a job's error and calls RQ's exception handlers.

        If an exception handler itself fails, that failure is only logged.
        """
        if run := self._run_of(job):
            run.error = exc_info[1]
        try:
            super().handle_exception(job, *exc_info)
        except Exception:  # noqa: BLE001 - or it would look like a crash, and the job run again
            _log.exception("job %s: an exception handler has failed", job.id)

    def handle_work_horse_killed(self, job: Job, retpid: Any, ret_val: Any, rusage: Any) -> None:
        if run := self._run_of(job):
            run.horse_died = True
            if self._needs_another_horse(run):
                return
        super().handle_work_horse_killed(job, retpid, ret_val, rusage)

    def handle_job_failure(self, job: Job, queue: Queue, *args: Any, **kwargs: Any) -> None:
        """Records a failure, unless the job was only interrupted and may run again."""
        if run := self._run_of(job):
            # Reset the flag, so that the check below can tell whether RQ has stored this failure.
            # The flag may still be set from a failed attempt to store a success.
            run.has_reached_commit = False
            if run.horse_died and self._arrange_rerun(run):
                return
            kwargs["exc_string"] = self._explain_failure(run, kwargs.get("exc_string", ""))
        super().handle_job_failure(job, queue, *args, **kwargs)
        if run and not run.has_reached_commit:
            # A custom worker class skipped `cleanup_execution`, which normally stores the task's
            # outcome. Store it here, because a run without an outcome counts as a crash.
            with self.connection.pipeline() as transaction:
                self.claims.add_outcome(transaction, run.outcome)
                transaction.execute()

    def _arrange_rerun(self, run: JobRun) -> bool:
        """Returns whether a job whose process has died will run again, on this worker or another.

        If this worker is shutting down, a job that will run again is put back in RQ's queue.
        """
        has_attempts = run.claim.crashes + 1 < attempts_of(run.claim)
        may_rerun = has_attempts and not run.kill_reason and not run.timeouts
        if may_rerun and run.exit_status == signal.SIGTERM and not self._stop_requested:
            time.sleep(TERM_GRACE_S)
        # On shutdown, put the job back in RQ's queue. This may be the last coordq worker, and plain
        # RQ workers cannot pick up a coordq task.
        if run.kill_reason == "shutdown" or (may_rerun and self._stop_requested):
            self.return_to_rq(run)
            return True
        return may_rerun or run.kill_reason == "lost" or self._needs_another_horse(run)

    def _explain_failure(self, run: JobRun, text: str) -> str:
        """Sets the outcome of a run that has failed. Returns the text for RQ's records."""
        job = run.job
        error = run.error or ChildProcessError(text)
        if run.kill_reason == "timeout":
            error = JobTimeoutException(BLOCKED)
            text = f"JobTimeoutException: {error}"
        if advice := outcomes.advice(job, error):
            text = f"{text}coordq: {advice}\n"
            _log.error("job %s: %s", job.id, advice)
        if self._stopped_job_id == job.id:
            run.outcome = outcomes.stopped()
        else:
            run.outcome = outcomes.retried(error) if job.should_retry else outcomes.failed(error)
        return text

    def return_to_rq(self, run: JobRun) -> None:
        """Puts a job at the front of its queue again, where RQ's own workers find it too."""
        job = run.job
        queue = run.queue
        status = run.job.get_status()
        lost = RunLost() if status.value in WAITING else None
        with self.connection.pipeline() as transaction:
            returned = outcomes.cancelled(RETURNED, "its worker shut down")
            self.claims.add_outcome(transaction, outcomes.failed(lost) if lost else returned)
            job.execution_registry.delete(job=job, pipeline=transaction)
            if lost:
                record_lost_run(job, transaction)
            elif status != JobStatus.CANCELED:
                job.set_status(JobStatus.QUEUED, pipeline=transaction)
                queue.push_job_id(job.id, pipeline=transaction, at_front=True)
            transaction.execute()
        _log.warning(
            "job %s: %s", job.id, lost or f"it was interrupted, and is back in queue {queue.name}"
        )

    def cleanup_execution(self, job: Job, pipeline: Pipeline, *args: Any, **kwargs: Any) -> None:
        """Adds the task's outcome to RQ's final transaction for the job.

        That transaction then fails if this worker has lost its claim.
        """
        if run := self._run_of(job):
            run.has_reached_commit = True
            self.claims.add_outcome(pipeline, run.outcome)
        super().cleanup_execution(job, pipeline, *args, **kwargs)

    # -- RQ's records of the worker ----------------------------------------------------------------

    def heartbeat(self, timeout: int | None = None, pipeline: Pipeline | None = None) -> None:
        """Sends RQ's heartbeat in one round trip, and re-registers if the worker key is gone."""
        if pipeline is not None:
            super().heartbeat(timeout, pipeline)
            return
        with suppress(RedisError), self.connection.pipeline() as transaction:
            super().heartbeat(timeout, transaction)
            # Register again if the worker's hash had disappeared from Redis. The first reply shows
            # this: it counts the fields that HSET created, which is 0 if the hash still existed.
            was_forgotten, *_ = transaction.execute()
            if was_forgotten and self.birth_date is not None:
                transaction.hset(self.key, mapping={**self.serialize(), "state": self._state})
                worker_registration.register(self, transaction)
                transaction.execute()

    def maintain_heartbeats(self, *args: Any, **kwargs: Any) -> None:
        """Sends a running job's heartbeats. Redis errors are ignored, so the job continues."""
        with suppress(RedisError):
            super().maintain_heartbeats(*args, **kwargs)

    def run_maintenance_tasks(self) -> None:
        """Cleans RQ's registries, keeping the jobs that will run again. Errors are only logged."""
        try:
            for queue in self.queues:
                self.claims.renew_started(queue)
            super().run_maintenance_tasks()
        except Exception:  # noqa: BLE001 - one damaged job must not end the worker
            self.last_cleaned_at = now()  # type: ignore[assignment] # RQ's type is None
            _log.exception("RQ's registries could not be cleaned")
