"""What a worker makes of one run of a job: when it ends, is killed, or has lost its claim."""

from __future__ import annotations

import math
import pickle
import zlib
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta
from importlib import import_module
from typing import Any

import pytest
import redis
import rq
from rq import Callback, Queue, Retry
from rq.command import handle_command
from rq.job import Dependency, Job, JobStatus
from rq.serializers import JSONSerializer
from rq.suspension import resume, suspend

import coordq
from coordq.integrations.rq.worker import outcomes
from coordq.integrations.rq.worker.application import warn_of_unknown_queues
from coordq.integrations.rq.worker.claiming_worker import KillReason
from coordq.integrations.rq.worker.job_claims import CommitRefused, JobClaims
from coordq.work.tasks.calls.heartbeat import release
from coordq.work.worker.shared_claim_table import CounterField
from tests.integrations.rq.stepped_worker import SteppedWorker
from tests.integrations.rq.support import callbacks, failure_of, runs, task_id
from tests.waiting import wait_until

needs_rq_3 = pytest.mark.skipif(rq.__version__.startswith("2."), reason="rq 2 has no rate limits")

Stepped = Callable[..., SteppedWorker]
CALLBACKS: dict[str, Any] = {
    f"on_{one}": Callback(f"jobs.on_{one}") for one in ("success", "failure", "stopped")
}
HOUR = timedelta(hours=1)


def results(job: Job) -> list[str]:
    return [result.type.name for result in reversed(job.results())]


def ends(client: coordq.Client) -> list[str]:
    """The state and the reason of each task, sorted."""
    return sorted(f"{task.state} {task.reason or ''}".strip() for task in client.tasks.list())


def interrupt(worker: SteppedWorker) -> str:
    """Starts the next job and dies. Returns the id of its task."""
    task = worker.take()
    worker.start()
    worker.crash()
    return task


def commit(worker: SteppedWorker, outcome: bytes) -> None:
    with worker.connection.pipeline() as transaction:
        worker.claims.add_outcome(transaction, outcome)
        transaction.execute()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("call", "retry", "tasks"),
    [
        (("jobs.flaky", 0), None, ["succeeded"]),
        (("jobs.fail",), None, ["failed rq-failed"]),
        (("jobs.flaky", 1), Retry(1), ["cancelled rq-retried", "succeeded"]),
        (("jobs.fail",), Retry(1), ["cancelled rq-retried", "failed rq-failed"]),
        (("rq.Retry", 2), None, ["cancelled rq-retried"] * 2 + ["failed rq-failed"]),
    ],
)
def test_each_run_has_a_task_that_ends_as_the_run_did(
    stepped: Stepped,
    queue: Queue,
    client: coordq.Client,
    *,
    call: tuple[Any, ...],
    retry: Retry | None,
    tasks: list[str],
) -> None:
    """A retry counts as neither a failure nor a cancellation."""
    queue.enqueue(*call, retry=retry)

    stepped().run_all()

    assert ends(client) == tasks
    totals = [one.total for one in client.history.stats()]
    assert sum(total.retries for total in totals) == len(tasks) - 1
    assert sum(total.cancelled for total in totals) == 0
    assert queue.started_job_registry.get_job_ids() == []


def test_a_dead_letter_has_the_error_and_goes_when_rq_requeues_its_job(
    stepped: Stepped, queue: Queue, client: coordq.Client
) -> None:
    """A job that was repaired with RQ's tools must not stay among the dead letters."""
    job, worker = queue.enqueue("jobs.flaky", 1), stepped()
    worker.run_all()
    assert (client.tasks.get(task_id(job)).error or {})["message"] == "run 1"
    assert "coordq:" not in failure_of(job)

    Job.fetch(job.id, queue.connection).requeue()
    worker.run_all()
    queue.enqueue_job(job)
    worker.run_all()

    assert ends(client) == ["succeeded"] * 2


@pytest.mark.parametrize(
    ("command", "serializer", "words"),
    [
        (("HDEL", "data"), None, "(it has no data)"),
        (("HSET", "timeout", "soon"), None, ", in `self.timeout = "),
        (("SET", "text"), None, "WRONGTYPE"),
        (("HSET", "data", zlib.compress(b'["jobs.pid"]')), None, "with --serializer json"),
        (("HSET", "data", zlib.compress(b"[1")), JSONSerializer, "cannot be read (JSONDecodeError"),
        (("HSET", "data", zlib.compress(b"junk")), None, "cannot be read (UnpicklingError"),
        (
            ("HSET", "data", zlib.compress(b"junk")),
            JSONSerializer,
            "cannot be read (JSONDecodeError",
        ),
        (("HSET", "data", zlib.compress(pickle.dumps(5))), None, "cannot be read (TypeError"),
        (("HGET", "data"), JSONSerializer, "this worker refuses pickle"),
        (("HGET", "data"), None, "'nowhere.run' cannot be imported"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_job_that_cannot_start_fails_with_the_reason(
    stepped: Stepped, queue: Queue, command: tuple[Any, ...], serializer: object, words: str
) -> None:
    """Damaged data, a wrong serializer and a missing module each need a different repair."""
    job = queue.enqueue("nowhere.run")
    queue.connection.execute_command(command[0], job.key, *command[1:])

    stepped(serializer=serializer).run_all()

    assert words in failure_of(job)
    assert failure_of(job).count(", in `") <= 1


def test_ids_without_a_readable_job_do_not_end_a_burst(
    stepped: Stepped, queue: Queue, client: coordq.Client
) -> None:
    """A burst would otherwise exit with good jobs still queued behind the debris."""
    queue.connection.hset("rq:job:a:b", "data", "x")
    queue.connection.rpush(queue.key, *range(101), "a:b")
    job = queue.enqueue("jobs.add", 1, 2)

    stepped().run_all()

    assert job.return_value() == 3
    (dead,) = client.tasks.list(state="failed")
    assert "RQ cannot read job 'a:b'" in (dead.error or {})["message"]


def test_nothing_is_taken_while_paused_suspended_or_cut_off(
    stepped: Stepped, queue: Queue, client: coordq.Client
) -> None:
    """Operators rely on both ways to stop work, and a cut-off worker cannot keep a lease."""
    job, worker = queue.enqueue("jobs.pid"), stepped()

    client.queues.pause("rq:default")
    worker.run_all()
    assert (queue.job_ids, worker.get_state()) == ([job.id], "idle")

    client.queues.resume("rq:default")
    suspend(queue.connection)
    worker.run_all()
    assert (queue.job_ids, worker.get_state()) == ([job.id], "suspended")

    resume(queue.connection)
    table = worker.claims.claim_table
    table.confirm(0, 0)
    cut_off = JobClaims(client.engine, table, name="cut-off/0.0", lease_ms=1000, attempts=1)
    with closing(cut_off):
        worker.claims = cut_off
        worker.run_all()
    assert queue.job_ids == [job.id]


def test_a_worker_whose_record_has_expired_registers_again(stepped: Stepped, queue: Queue) -> None:
    """After Redis has lost its data, `rq info` would otherwise miss a worker that is running."""
    worker, unborn = stepped(), stepped()
    worker.register_birth()  # type: ignore[no-untyped-call]
    queue.connection.flushall()

    worker.heartbeat()
    unborn.heartbeat()

    assert [one.name for one in rq.Worker.all(queue=queue)] == [worker.name]


@pytest.mark.integration
def test_a_job_without_a_claim_runs_as_in_rq(
    stepped: Stepped, queue: Queue, client: coordq.Client
) -> None:
    """A worker class may run jobs that it has found elsewhere."""
    good, bad, killed = (queue.enqueue(f"jobs.{name}") for name in ("pid", "fail", "dies"))
    worker = stepped(rq.Worker)

    for job in (good, bad, killed):
        worker.execute_job(job, queue)

    assert [job.get_status() for job in (good, bad, killed)] == ["finished", "failed", "failed"]
    assert "ValueError: no" in failure_of(bad)
    assert ends(client) == []


# -- the fence ---------------------------------------------------------------------------------


def test_a_run_has_one_outcome(stepped: Stepped, queue: Queue) -> None:
    """A stop that comes too late must not overwrite a success."""
    queue.enqueue("jobs.pid")
    worker = stepped()
    worker.take()
    commit(worker, outcomes.FINISHED)

    with pytest.raises(CommitRefused):
        commit(worker, outcomes.stopped())


@pytest.mark.parametrize("function", ["jobs.pid", "jobs.fail"])
def test_a_run_whose_claim_is_lost_records_nothing(
    stepped: Stepped, queue: Queue, client: coordq.Client, function: str
) -> None:
    """The job will run again, so a result or a callback from this run would be one too many."""
    job, worker = queue.enqueue(function, **CALLBACKS), stepped()
    worker.take()
    client.engine.run(release(0, [worker.claim.key], reason="crash"))

    worker.run()

    assert (results(job), callbacks(job), ends(client)) == ([], [], ["ready"])


def test_a_job_whose_outcome_was_committed_before_a_crash_does_not_run_again(
    stepped: Stepped, queue: Queue, client: coordq.Client
) -> None:
    """RQ enqueues the jobs that allow its failure only after the commit, so that is done now."""
    job, worker = queue.enqueue("jobs.fail"), stepped()
    dependent = queue.enqueue("jobs.add", 1, 2, depends_on=Dependency([job], allow_failure=True))
    worker.take()
    commit(worker, outcomes.failed(ValueError()))
    job.set_status(JobStatus.FAILED)
    worker.crash()

    worker.run_all()

    assert (runs(job), dependent.return_value()) == ([], 3)
    assert ends(client) == ["failed rq-failed", "succeeded"]


# -- a horse that dies -------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize(("deaths", "status"), [(1, "finished"), (2, "failed")])
def test_a_job_whose_horse_dies_runs_again_while_it_has_attempts(
    stepped: Stepped, queue: Queue, deaths: int, status: str
) -> None:
    """One kill should not lose a job, and a job that always kills must not run forever."""
    job = queue.enqueue("jobs.deadly", deaths)

    stepped(rq.Worker, attempts=2).run_all()

    assert (job.get_status(), len(runs(job))) == (status, 2)
    assert status == "finished" or "terminated unexpectedly" in failure_of(job)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("reason", "status", "task", "called"),
    [
        ("", "started", ("ready", None, 1), []),
        ("lost", "started", ("ready", None, 0), []),
        ("shutdown", "queued", ("cancelled", "rq-returned", 0), []),
        ("cancelled", "stopped", ("cancelled", "rq-stopped", 0), ["stopped"]),
        ("rq", "failed", ("failed", "rq-failed", 0), []),
        ("timeout", "failed", ("failed", "rq-failed", 0), ["failure JobTimeoutException"]),
    ],
)
def test_why_a_horse_was_killed_decides_what_becomes_of_its_job(
    stepped: Stepped,
    queue: Queue,
    client: coordq.Client,
    *,
    reason: KillReason,
    status: str,
    task: tuple[object, ...],
    called: list[str],
) -> None:
    """Only a death that nobody has asked for counts as a crash."""
    job, worker = queue.enqueue("jobs.dies", **CALLBACKS), stepped(rq.Worker)
    claimed = worker.take()
    assert worker.job_run is not None
    worker.job_run.kill_reason = reason

    worker.run()

    found = client.tasks.get(claimed)
    assert (found.state, found.reason if found.state.ended else None, found.crashes) == task
    assert (job.get_status(), callbacks(job), len(runs(job))) == (status, called, 1)
    assert queue.job_ids == [job.id] * (status == "queued")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("attempts", "status", "task"),
    [
        (2, "queued", "cancelled rq-returned"),
        (1, "failed", "failed rq-failed"),
    ],
)
def test_a_worker_that_is_ending_gives_a_killed_job_back_to_rq(
    stepped: Stepped,
    queue: Queue,
    client: coordq.Client,
    *,
    attempts: int,
    status: str,
    task: str,
) -> None:
    """It may be the last of coordq's workers, and RQ's do not see tasks."""
    job, worker = queue.enqueue("jobs.dies"), stepped(rq.Worker, attempts=attempts)
    worker.take()
    worker._stop_requested = True

    worker.run()

    assert (job.get_status(), ends(client)) == (status, [task])


@pytest.mark.parametrize(
    ("status", "task", "recorded"),
    [
        (JobStatus.CANCELED, "cancelled rq-returned", []),
        (JobStatus.SCHEDULED, "failed rq-failed", ["FAILED"]),
    ],
)
def test_a_job_that_has_changed_during_its_run_is_not_put_back(
    stepped: Stepped,
    queue: Queue,
    client: coordq.Client,
    *,
    status: JobStatus,
    task: str,
    recorded: list[str],
) -> None:
    """Putting it back would undo a cancellation, or run a scheduled job twice."""
    job, worker = queue.enqueue("jobs.pid"), stepped()
    worker.take()
    job.set_status(status)
    assert worker.job_run is not None

    worker.return_to_rq(worker.job_run)
    worker.claims.finish()

    assert (job.get_status(), queue.job_ids) == (status, [])
    assert (ends(client), results(job)) == ([task], recorded)


# -- worker classes ----------------------------------------------------------------------------


def test_a_job_that_its_worker_class_puts_off_runs_once(
    stepped: Stepped, queue: Queue, client: coordq.Client
) -> None:
    """A custom worker may enqueue a job again instead of running it, and that is no crash."""
    job = queue.enqueue("jobs.flaky", 0)

    stepped(import_module("jobs").PutsOffOnce).run_all()

    assert (job.return_value(), queue.started_job_registry.get_job_ids()) == (1, [])
    assert [task.crashes for task in client.tasks.list()] == [0, 0]
    assert ends(client) == ["cancelled rq-skipped", "succeeded"]


def test_a_failure_that_the_worker_class_does_not_record_is_no_crash(
    stepped: Stepped, queue: Queue, client: coordq.Client
) -> None:
    """As a crash it would run again, though the job has only raised an exception."""
    job = queue.enqueue("jobs.fail")

    stepped(import_module("jobs").RecordsNoFailure).run_all()

    assert (len(runs(job)), ends(client)) == (1, ["failed rq-failed"])


@pytest.mark.integration
@pytest.mark.parametrize("base", [rq.Worker, rq.SimpleWorker])
def test_a_fork_that_leaves_its_job_ends_there(stepped: Stepped, queue: Queue, base: type) -> None:
    """A fork that returned into the worker's code would record a second result."""
    job = queue.enqueue("jobs.forks")
    stepped(base).run_all()
    assert [result.return_value for result in job.results()] == [[3, 1, 0]]


# -- after a crash of the worker ---------------------------------------------------------------


@pytest.mark.parametrize(
    ("has_started", "crashed", "recorded"),
    [
        (False, False, ["SUCCESSFUL"]),
        (True, False, ["RETRIED", "SUCCESSFUL"]),
        (False, True, ["RETRIED", "SUCCESSFUL"]),
    ],
)
def test_only_a_run_that_may_have_begun_is_noted_as_interrupted(
    stepped: Stepped,
    queue: Queue,
    caplog: pytest.LogCaptureFixture,
    recorded: list[str],
    *,
    has_started: bool,
    crashed: bool,
) -> None:
    """A job that was only claimed and handed back should have no retry in its results."""
    job, worker = queue.enqueue("jobs.flaky", 0), stepped()
    worker.take()
    if has_started:
        worker.start()
    worker.claims.release(crashed=crashed)

    stepped().run_all()

    assert results(job) == recorded
    assert ("runs again" in caplog.text) == ("RETRIED" in recorded)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("attempts", "saved", "is_abandoned", "recorded", "task"),
    [
        (1, JobStatus.STARTED, False, ["FAILED"], "failed rq-failed"),
        (1, JobStatus.FAILED, False, ["FAILED"], "failed rq-failed"),
        (1, JobStatus.STARTED, True, ["FAILED"], "failed rq-failed"),
        (1, JobStatus.FAILED, True, [], "cancelled rq-skipped"),
        (2, JobStatus.FAILED, True, ["RETRIED", "SUCCESSFUL"], "succeeded"),
        (2, JobStatus.FINISHED, False, ["RETRIED", "SUCCESSFUL"], "succeeded"),
        (2, JobStatus.CANCELED, False, [], "cancelled rq-skipped"),
    ],
)
def test_an_interrupted_job_runs_again_or_fails_once(
    stepped: Stepped,
    queue: Queue,
    client: coordq.Client,
    *,
    attempts: int,
    saved: JobStatus,
    recorded: list[str],
    task: str,
    is_abandoned: bool,
) -> None:
    """A callback may have saved a status that was never committed, or RQ may have given it up."""
    job, worker = queue.enqueue("jobs.flaky", 0), stepped(attempts=attempts)
    interrupt(worker)
    job.set_status(saved)
    if is_abandoned:
        queue.connection.zadd(queue.failed_job_registry.key, {job.id: "+inf"})

    worker.run_all()

    assert (results(job), ends(client)) == (recorded, [task])
    assert len(runs(job)) == (task == "succeeded")


def test_a_job_that_was_deleted_after_a_crash_is_skipped(
    stepped: Stepped, queue: Queue, client: coordq.Client
) -> None:
    """Recovery must not bring back a job that somebody has removed."""
    job, worker = queue.enqueue("jobs.pid"), stepped()
    interrupt(worker)
    queue.connection.delete(job.key)

    worker.run_all()

    assert ends(client) == ["cancelled rq-skipped"]


@pytest.mark.parametrize(
    ("again", "status", "recorded"),
    [
        ("enqueued", "queued", ["FAILED"]),
        ("scheduled", "scheduled", ["FAILED"]),
        ("enqueued", "started", []),
        ("enqueued", "finished", []),
        pytest.param("as it was", "rate_limited", ["FAILED"], marks=needs_rq_3),
    ],
)
def test_an_interrupted_run_is_lost_if_its_id_is_in_use_again(
    stepped: Stepped,
    queue: Queue,
    client: coordq.Client,
    *,
    again: str,
    status: str,
    recorded: list[str],
) -> None:
    """Its arguments are overwritten. Its failure must not hide the result of the next run."""
    job, worker = queue.enqueue("jobs.flaky", 0), stepped()
    task = interrupt(worker)
    if again == "enqueued":
        queue.enqueue("jobs.flaky", 0, job_id=job.id)
        queue.remove(job.id)
    elif again == "scheduled":
        queue.scheduled_job_registry.schedule(job, datetime.now(UTC) + HOUR)
    queue.connection.hset(job.key, "status", status)

    worker.run_all()

    assert (runs(job), results(job), job.get_executions()) == ([], recorded, [])
    assert all(score < math.inf for _, score in queue.connection.zscan_iter("rq:failed:default"))
    assert "It is not repeated" in (client.tasks.get(task).error or {})["message"]


def test_the_records_of_a_newer_run_outlive_the_recovery_of_an_older_one(
    stepped: Stepped, queue: Queue, client: coordq.Client
) -> None:
    """RQ lets an id be used again, so the cleanup after a crash may meet another run's records."""
    old, new = stepped(), stepped()
    queue.enqueue("jobs.pid", job_id="same")
    old.take()
    job = queue.enqueue("jobs.pid", job_id="same")
    new.take()
    new.start()
    old.crash()

    old.run_all()

    assert len(job.get_executions()) == 1
    assert ends(client) == ["cancelled rq-skipped", "running"]


@pytest.mark.parametrize("end", ["cancel", "delete"])
def test_an_interrupted_job_that_is_not_wanted_frees_its_permit(
    stepped: Stepped, queue: Queue, end: str
) -> None:
    """Otherwise the jobs behind it would wait for the rate limit forever."""
    limit = pytest.importorskip("rq.rate_limit").RateLimit("api", 1)
    first, second = (queue.enqueue("jobs.add", 1, 2, rate_limit=limit) for _ in range(2))
    worker = stepped()
    interrupt(worker)
    if end == "cancel":
        first.set_status(JobStatus.CANCELED)
    else:
        first.delete()

    worker.run_all()

    assert second.return_value() == 3


# -- stops and outages -------------------------------------------------------------------------


class StopsItsJob(rq.Worker):
    """Gets RQ's command `stop-job` once the horse runs, and may fail to record the end."""

    def monitor_work_horse(self, job: Job, *args: Any) -> None:
        wait_until(lambda: self.get_current_job_id() == job.id, what="the start of the job")
        handle_command(self, {"command": "stop-job", "job_id": job.id})
        super().monitor_work_horse(job, *args)

    def handle_job_failure(self, job: Job, *args: Any, **kwargs: Any) -> None:
        if job.description == "raise":
            raise RuntimeError("the worker class is broken")
        super().handle_job_failure(job, *args, **kwargs)


@pytest.mark.parametrize("description", ["record", "raise"])
def test_a_stopped_job_does_not_run_again(
    stepped: Stepped, queue: Queue, client: coordq.Client, description: str
) -> None:
    """A stop is deliberate, so it holds against a `Retry` and against a broken worker class."""
    queue.enqueue("jobs.sleepy", description=description, retry=Retry(1))
    stepped(StopsItsJob).run_all()
    assert ends(client) == ["cancelled rq-stopped"]


@pytest.mark.parametrize(
    ("method", "error", "crashes"),
    [
        ("prepare_execution", redis.ConnectionError(), 0),
        ("prepare_execution", redis.ResponseError("WRONGTYPE"), 1),
        ("handle_job_success", redis.ConnectionError(), 0),
    ],
    ids=["before the run", "a damaged key", "at the commit"],
)
def test_an_outage_of_redis_is_neither_a_failure_nor_a_crash(
    stepped: Stepped,
    queue: Queue,
    client: coordq.Client,
    *,
    method: str,
    error: Exception,
    crashes: int,
) -> None:
    """An outage is not the job's fault, but a damaged key counts, or the job would loop forever."""

    def fail(*_: Any, **__: Any) -> None:
        raise error

    job = queue.enqueue("jobs.pid", on_failure=CALLBACKS["on_failure"])
    worker = stepped(type("Unlucky", (rq.SimpleWorker,), {method: fail}))
    task = worker.take()

    worker.run()

    found = client.tasks.get(task)
    assert (found.state, found.crashes, results(job), callbacks(job)) == ("ready", crashes, [], [])


def test_a_worker_that_is_ending_takes_no_job(stepped: Stepped, queue: Queue) -> None:
    """A job taken now would delay the shutdown, or be interrupted by it."""
    job, worker = queue.enqueue("jobs.pid"), stepped()
    worker._stop_requested = True
    worker.run_all()
    assert queue.job_ids == [job.id]


def test_a_misspelt_queue_is_pointed_out(
    stepped: Stepped, queue: Queue, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise the worker would sit idle without a hint, while jobs pile up."""
    Queue("defaults", queue.connection).enqueue("jobs.pid")
    warn_of_unknown_queues(stepped(), "here")
    assert "the worker waits; did you mean 'defaults'?" in caplog.text


def test_a_worker_counts_its_jobs_for_its_heartbeats(stepped: Stepped, queue: Queue) -> None:
    """The fleet's views would otherwise show a busy worker as one that has done nothing."""
    for name in ("pid", "fail", "fail"):
        queue.enqueue(f"jobs.{name}")
    worker = stepped()

    worker.run_all()
    worker.claims.write_counters()

    table = worker.claims.claim_table
    assert (table.get(CounterField.SUCCEEDED), table.get(CounterField.FAILED)) == (1, 2)


@pytest.mark.integration
def test_a_worker_knows_that_a_job_runs_in_its_own_process(stepped: Stepped, queue: Queue) -> None:
    """It can stop such a job only by ending."""
    queue.enqueue("jobs.pid")
    worker = stepped()
    worker.take()
    run = worker.job_run

    worker.run()

    assert run is not None
    assert run.in_worker
