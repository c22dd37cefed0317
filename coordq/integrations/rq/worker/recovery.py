"""Loads the job of a claimed task, and corrects RQ's records after an interrupted run."""

from __future__ import annotations

import logging
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NoReturn

from rq import Queue
from rq.defaults import DEFAULT_FAILURE_TTL
from rq.exceptions import AbandonedJobError
from rq.executions import ExecutionRegistry
from rq.job import Job, JobStatus
from rq.results import Result
from rq.utils import current_timestamp, str_to_date

from coordq.base.wording import pluralize
from coordq.engine.codes import TASKS
from coordq.integrations.rq.calls import TASK_FIELD, RQJobArgs, attempts_of, started_entry
from coordq.integrations.rq.connection import Pipeline, RedisError, is_outage
from coordq.work.tasks.calls.claim import FIRST_CLAIM_VERSION, Claim

WAITING: Final = frozenset({"queued", "scheduled", "deferred", "rate_limited"})
"""The RQ statuses of a job that waits to run.

If a claimed job has one of these, it was enqueued again under the same ID.
"""

_log = logging.getLogger("coordq.worker")


class JobNotWanted(Exception):
    """The job must not run, because it was cancelled, deleted, ended or enqueued again in RQ."""


class RunLost(Exception):
    """An interrupted run cannot be repeated, because its job ID was reused for a new run."""

    def __init__(self) -> None:
        super().__init__(
            "A run was interrupted. It is not repeated, because the job had been enqueued or "
            "scheduled again under the same id."
        )


class UnreadableJob(Exception):
    """RQ cannot read the record of the job."""


def load_job(queue: Queue, claim: Claim, args: RQJobArgs) -> Job:
    """Loads the RQ job that a claimed task stands for.

    If the job is unreadable or has no attempts left, its `perform` raises an error that says so.

    Raises JobNotWanted, RunLost or RedisError. Raises UnreadableJob if the job is so damaged that
    RQ cannot even record its failure.
    """
    try:
        return _load_job(queue, claim, args)
    except JobNotWanted, RunLost:
        _release_rate_limit_permit(queue, args.job)
        raise


def _load_job(queue: Queue, claim: Claim, args: RQJobArgs) -> Job:
    try:
        job = queue.job_class.fetch(args.job, queue.connection, queue.serializer)
        if job.id != args.job:
            raise ValueError("its id has a colon")  # noqa: TRY301 - one of many ways to be unreadable
    except Exception as error:
        if is_outage(error):
            raise
        return _replace_unreadable(queue, claim, args, error)
    job.origin = queue.name
    was_claimed_before = claim.version > FIRST_CLAIM_VERSION
    if was_claimed_before:
        try:
            _check_still_wanted(job, queue, args)
        except JobNotWanted:
            if not _remove_earlier_executions(job, queue):
                raise
            # Record the lost run as a failure in RQ only if the job is still waiting for its next
            # run. Once the next run has started, the old failure could hide the new result.
            if job.get_status(refresh=False).value in WAITING:
                with queue.connection.pipeline() as transaction:
                    record_lost_run(job, transaction)
                    transaction.execute()
            raise RunLost from None
        _record_earlier_run(job, queue, claim)
    return job


def _replace_unreadable(queue: Queue, claim: Claim, args: RQJobArgs, error: Exception) -> Job:
    """Replaces a job that RQ cannot read with a placeholder job that RQ's tools can list.

    The damaged Redis hash is kept under another key.
    """
    key = queue.job_class.redis_job_namespace_prefix + args.job
    if not queue.connection.exists(key):
        # The job was deleted. Delete its execution records too, because RQ does not free the job's
        # rate limit permit while they exist.
        queue.connection.delete(ExecutionRegistry(args.job, queue.connection).key)
        raise JobNotWanted("it was deleted")
    has_data = isinstance(error, RedisError) or queue.connection.hexists(key, "data")
    problem = _describe(error) if has_data else "it has no data"
    try:
        job = queue.create_job("coordq.unreadable_job", job_id=args.job, timeout=60)
    except TypeError, ValueError:
        raise UnreadableJob(f"RQ cannot read job {args.job!r} ({problem}).") from None
    job.description = args.description or "unreadable job"
    kept = f"{key}:unreadable"
    with queue.connection.pipeline() as transaction:
        transaction.rename(key, kept)
        transaction.expire(kept, DEFAULT_FAILURE_TTL)
        job.save(pipeline=transaction)
        transaction.hset(key, TASK_FIELD, claim.id)
        transaction.execute()
    message = f"RQ cannot read job {job.id} ({problem}). Its record is now at the key {kept}."
    job.perform = _raising(UnreadableJob(message))  # type: ignore[method-assign]
    return job


def _describe(error: Exception) -> str:
    """Describes an error from loading a job, and quotes the failing line of RQ's `restore`.

    That source line shows which field of the job is damaged.
    """
    frames = traceback.extract_tb(error.__traceback__)
    lines = "".join(f", in `{frame.line}`" for frame in frames if frame.name == "restore")
    return f"{type(error).__name__}: {error!s:.200}{lines}"


def _check_still_wanted(job: Job, queue: Queue, args: RQJobArgs) -> None:
    """Raises JobNotWanted if the job was cancelled, re-enqueued, or finished by another run."""
    status = job.get_status(refresh=False)
    when_taken = str_to_date(args.enqueued_at.encode()) if args.enqueued_at else None
    # Check whether another run has finished the job. The status "finished" is not enough, because a
    # callback of the interrupted run may have set it. For another run, the job must also have been
    # enqueued again, which changes `enqueued_at`.
    another_run_finished = status == JobStatus.FINISHED and job.enqueued_at != when_taken
    if status == JobStatus.CANCELED or another_run_finished:
        raise JobNotWanted(f"its status in RQ is {status.value}")
    is_newer = when_taken and job.enqueued_at and job.enqueued_at > when_taken
    if is_newer or status.value == "rate_limited" or job.id in queue.scheduled_job_registry:
        raise JobNotWanted("RQ has enqueued it again")


def record_lost_run(job: Job, transaction: Pipeline) -> None:
    """Records an interrupted run as failed in RQ, without changing the job's status.

    The job has been enqueued again, and that next run must not be affected.
    """
    ttl = job.failure_ttl or DEFAULT_FAILURE_TTL
    Result.create(job, Result.Type.FAILED, ttl, None, str(RunLost()), "", transaction)
    expires_at = current_timestamp() + ttl if ttl > 0 else "+inf"
    transaction.zadd(job.failed_job_registry.key, {job.id: expires_at})


def _remove_earlier_executions(job: Job, queue: Queue) -> bool:
    """Removes RQ's execution records of the job's earlier runs.

    If left in place, a record would expire, and RQ would then fail the job as abandoned.

    Returns True if an earlier run was lost. That means the run's end was never recorded, although
    the job was not cancelled.
    """
    status = job.get_status(refresh=False)
    is_lost = False
    # If the status is "started", another worker is already running the job again. Keep that run's
    # execution records, by deleting only the records created before the job was last enqueued.
    since = job.enqueued_at if status == JobStatus.STARTED else None
    started = {entry.decode() for entry in _started_entries(job, queue)}
    # Ignore the ValueError that RQ raises if an execution ends while its record is being read.
    with suppress(ValueError), job.connection.pipeline() as transaction:
        for execution in job.get_executions():
            if since is None or execution.created_at < since:
                is_lost |= execution.composite_key in started
                execution.delete(job, transaction)
        transaction.execute()
    return is_lost and status != JobStatus.CANCELED


def _started_entries(job: Job, queue: Queue) -> list[bytes]:
    key = queue.started_job_registry.key
    return [entry for entry, _ in queue.connection.zscan_iter(key, f"{job.id}:*", 1000)]


def _record_earlier_run(job: Job, queue: Queue, claim: Claim) -> None:
    """Cleans up after an interrupted run, and records the interruption in the job's results."""
    worker = job.worker_name or "unknown"
    is_exhausted = claim.crashes >= attempts_of(claim)
    is_failed = job.get_status(refresh=False) == JobStatus.FAILED
    if is_exhausted and is_failed and job.id in queue.failed_job_registry:
        raise JobNotWanted("RQ has failed it as abandoned")
    started = queue.started_job_registry.key
    entries = _started_entries(job, queue)
    own_entry = started_entry(job.id, claim).encode()
    was_started = claim.crashes > 0 or any(entry != own_entry for entry in entries)
    with queue.connection.pipeline() as transaction:
        job.execution_registry.delete(job=job, pipeline=transaction)
        for entry in entries:
            transaction.zrem(started, entry)
        transaction.zadd(started, {own_entry: current_timestamp() + TASKS.RQ_STARTED_S})
        queue.failed_job_registry.remove(job, pipeline=transaction)
        job.set_status(JobStatus.STARTED, pipeline=transaction)
        if was_started and not is_exhausted:
            note = f"The run on worker {worker} was interrupted, and coordq starts the job again."
            ttl = job.failure_ttl or DEFAULT_FAILURE_TTL
            Result.create(job, Result.Type.RETRIED, ttl, None, note, worker, transaction)
        transaction.execute()
    if is_exhausted:
        times = pluralize(claim.crashes, "time")
        message = f"Its worker died {times} while running it, which is the limit (--attempts)."
        job.perform = _raising(AbandonedJobError(message))  # type: ignore[method-assign]
    elif was_started:
        _log.warning("job %s runs again: its run on worker %s was interrupted", job.id, worker)


def redo_work_after_commit(queue: Queue, job_id: str) -> None:
    """Enqueues an ended job's dependents, and releases the job's rate limit permit.

    RQ normally does both just after it has stored the job's outcome. This function covers the case
    that the process stored the outcome and then died.
    """
    try:
        job = queue.fetch_job(job_id)
        if job and job.get_status(refresh=False) in {JobStatus.FAILED, JobStatus.STOPPED}:
            queue.enqueue_dependents(job)
        if hasattr(queue, "ready_job_registry"):  # This registry was added in RQ 3.
            queue.ready_job_registry.cleanup()
    except Exception as error:  # noqa: BLE001 - one damaged job must not end the worker
        _log.warning("job %s: its dependents could not be enqueued: %r", job_id, error)
    _release_rate_limit_permit(queue, job_id)


def _release_rate_limit_permit(queue: Queue, job_id: str) -> None:
    """Frees an RQ rate limit permit left behind by a killed run, unless the job still needs it."""
    try:
        from rq.rate_limit import RateLimitRegistry
    except ImportError:  # rq 2 has no rate limits
        return
    try:
        job = queue.fetch_job(job_id)
        if job is None:  # The job is gone, so its rate limit is unknown. Clean up all rate limits.
            for limit in RateLimitRegistry.all(queue.connection):
                limit.cleanup()
        elif job.has_rate_limit:
            RateLimitRegistry.from_job(job).cleanup()
    except Exception as error:  # noqa: BLE001 - RQ's maintenance tries again
        _log.warning("job %s: its permit in a rate limit could not be freed: %r", job_id, error)


def _raising(error: Exception) -> Callable[[], Any]:
    """Returns a `Job.perform` that raises `error`, so that RQ handles the failure as usual."""

    def perform() -> NoReturn:
        raise error

    return perform
