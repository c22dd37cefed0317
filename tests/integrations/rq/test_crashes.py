"""Whatever is killed, a job is not lost, and only one of its runs is committed."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import redis
from rq import Callback, Queue, Retry
from rq.job import Dependency, Job

import coordq
from tests.integrations.rq.support import (
    FAST_LEASE,
    NewWorker,
    PlainRQProcess,
    RQWorkerProcess,
    callbacks,
    failure_of,
    is_gone,
    result_of,
    runs,
    task_id,
    wait_at_gate,
    wait_for_run,
)
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until

WITH_CALLBACKS = {
    "on_success": Callback("jobs.on_success"),
    "on_failure": Callback("jobs.on_failure"),
}


def kill_with_horse(worker: RQWorkerProcess, horse: int) -> None:
    """Kills a worker, and waits until its job can no longer pass the gate.

    The horse has a process group of its own: Linux kills it only once its parent has exited.
    """
    worker.signal_all(signal.SIGKILL)
    wait_until(lambda: is_gone(horse), what="the end of the horse")


def result_types(job: Job) -> list[str]:
    return [result.type.name for result in reversed(job.results())]


def expire_started_entries(queue: Queue) -> None:
    """As if 90 s had passed without a heartbeat."""
    key = queue.started_job_registry.key
    for entry, _ in list(queue.connection.zscan_iter(key)):
        queue.connection.zadd(key, {entry: time.time() - 5})


@pytest.mark.parametrize(
    "victim",
    [
        pytest.param("horse", marks=pytest.mark.integration),
        pytest.param("child", marks=pytest.mark.integration),
        "all",
    ],
)
def test_a_killed_job_runs_again(
    new_worker: NewWorker, queue: Queue, client: coordq.Client, victim: str
) -> None:
    """RQ would fail it. Its records tell of both runs, and no callback hears of the first."""
    worker = new_worker(*FAST_LEASE if victim == "all" else ())
    job = queue.enqueue("jobs.gated", **WITH_CALLBACKS)
    horse = wait_for_run(job)

    if victim == "all":
        worker.signal_all(signal.SIGKILL)
        new_worker(*FAST_LEASE)
    else:
        os.kill(horse if victim == "horse" else worker.children()[0], signal.SIGKILL)
    wait_for_run(job, 2)
    queue.connection.set("gate", 1)

    assert result_of(job) == 2
    assert is_gone(horse)
    assert callbacks(job) == ["success 2"]
    assert result_types(job) == ["RETRIED", "SUCCESSFUL"]
    assert "was interrupted" in (job.results()[1].exc_string or "")
    assert queue.started_job_registry.get_job_ids() == []
    assert client.tasks.result(task_id(job), timeout=60) == {"rq_status": "finished"}


@pytest.mark.long
@pytest.mark.parametrize("victim", ["horse", "child"])
def test_what_a_job_has_started_ends_with_it(
    new_worker: NewWorker, queue: Queue, victim: str
) -> None:
    """A subprocess would go on with the work beside the job's next run."""
    worker = new_worker()
    job = queue.enqueue("jobs.gated_with_subprocess")
    horse = wait_for_run(job)
    sleeper = int(queue.connection.lrange("subprocesses", 0, 0)[0])

    os.kill(horse if victim == "horse" else worker.children()[0], signal.SIGKILL)

    wait_until(lambda: is_gone(sleeper), what="the end of the subprocess")
    queue.connection.set("gate", 1)
    assert result_of(job) == 2


@pytest.mark.parametrize(("arguments", "attempts"), [((), 3), (("1",), 1), (("5",), 5)])
def test_a_job_that_kills_its_process_fails_after_its_attempts(
    new_worker: NewWorker, queue: Queue, arguments: tuple[str, ...], attempts: int
) -> None:
    """It must not go round for ever, nor hold up the next job."""
    new_worker(*("--attempts", *arguments) if arguments else ())
    job, after = queue.enqueue("jobs.deadly", 99), queue.enqueue("jobs.add", 1, 2)

    assert "terminated unexpectedly" in failure_of(job)
    assert len(runs(job)) == attempts
    assert result_of(after) == 3


@pytest.mark.long
def test_with_one_attempt_a_killed_workers_job_is_abandoned(
    new_worker: NewWorker, queue: Queue
) -> None:
    """RQ's old way: the failure callback is called, and the job's own `Retry` counts."""
    worker = new_worker("--attempts", "1")
    job = queue.enqueue("jobs.gated", retry=Retry(max=1), **WITH_CALLBACKS)
    for number in (1, 2):
        wait_for_run(job, number)
        os.kill(worker.children()[-1], signal.SIGKILL)

    assert "AbandonedJobError: Its worker died 1 time" in failure_of(job)
    assert callbacks(job) == ["failure AbandonedJobError"] * 2
    assert len(runs(job)) == 2


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"result_ttl": 0}, {"retry": Retry(max=1, interval=600)}])
def test_a_kill_after_the_commit_repeats_nothing(
    new_worker: NewWorker, queue: Queue, client: coordq.Client, options: dict[str, object]
) -> None:
    """The task is claimed again, and ends by the outcome that was committed with RQ's records."""
    job = queue.enqueue("jobs.flaky", int("retry" in options), **options)

    worker = new_worker("--worker-class", "jobs.DiesAfterCommit", "--burst")

    assert worker.wait() == 0
    (task,) = client.tasks.list()
    assert (task.state, task.crashes) == ("cancelled" if "retry" in options else "succeeded", 1)
    assert len(runs(job)) == 1
    assert queue.connection.keys("*rq-outcome*") == []


def test_a_kill_after_a_failure_leaves_no_dependent_behind(
    new_worker: NewWorker, queue: Queue
) -> None:
    """RQ enqueues those that allow a failure only after its commit."""
    job = queue.enqueue("jobs.fail")
    dependent = queue.enqueue("jobs.add", 1, 2, depends_on=Dependency([job], allow_failure=True))

    new_worker("--queue-class", "jobs.DiesBeforeDependents")

    assert result_of(dependent) == 3
    assert len(runs(job)) == 1


@pytest.mark.long
def test_a_kill_after_the_claim_loses_nothing(new_worker: NewWorker, queue: Queue) -> None:
    """The job has left RQ's list, and nothing of RQ's code has run yet."""
    job = queue.enqueue("jobs.flaky", 0)

    new_worker("--worker-class", "jobs.DiesBeforeStart")

    assert result_of(job) == 1
    assert queue.connection.get("deaths") == b"2"
    assert queue.started_job_registry.get_job_ids() == []


@pytest.mark.quick
def test_a_worker_that_lost_its_lease_commits_nothing(new_worker: NewWorker, queue: Queue) -> None:
    """The fence: its horse wakes after the job has finished elsewhere, just before its commit."""
    frozen = new_worker(*FAST_LEASE)
    job = queue.enqueue("jobs.flaky", 0, on_success=Callback("jobs.gated_callback"))
    dependent = queue.enqueue("jobs.note", "once", depends_on=job)
    wait_until(lambda: queue.connection.exists(f"in-callback:{job.id}"), what="the callback")
    frozen.signal_all(signal.SIGSTOP)  # the horse has a process group of its own, and goes on
    new_worker(*FAST_LEASE)
    assert result_of(job) == 2

    queue.connection.set("commit", 1)
    wait_until(lambda: is_gone(runs(job)[0]), what="the end of the late horse")
    frozen.signal_all(signal.SIGCONT)

    frozen.wait_for("its claim was lost")
    result_of(dependent)
    assert result_of(job) == 2
    assert result_types(job) == ["RETRIED", "SUCCESSFUL"]
    assert queue.connection.lrange("notes", 0, -1) == [b"once"]


@pytest.mark.integration
def test_a_horse_without_its_lease_schedules_no_retry(new_worker: NewWorker, queue: Queue) -> None:
    """RQ writes the status of a retry outside of the transaction that has the fence."""
    frozen = new_worker(*FAST_LEASE)
    job = queue.enqueue("jobs.retries_late")
    late_horse = wait_for_run(job)
    frozen.signal_all(signal.SIGSTOP)
    new_worker(*FAST_LEASE)
    assert result_of(job) == 2

    queue.connection.set("gate", 1)
    wait_until(lambda: is_gone(late_horse), what="the end of the late horse")
    frozen.signal_all(signal.SIGCONT)

    assert job.get_status() == "finished"
    assert job.id not in queue.scheduled_job_registry


@pytest.mark.long
@pytest.mark.parametrize("lost", [b"rq:suspended", b"rq-outcome:"])
def test_a_lost_reply_repeats_nothing(
    new_worker: NewWorker, queue: Queue, rq_server: Server, client: coordq.Client, lost: bytes
) -> None:
    """The replies to claims, and to the checks and the transaction that commit."""
    with LossyProxy(rq_server.port) as proxy:
        queue.connection.set("rq:suspended", 1)
        new_worker(url=proxy.url)
        jobs = [queue.enqueue("jobs.flaky", 0) for _ in range(3)]
        proxy.drop_reply(lost, times=2)
        queue.connection.delete("rq:suspended")

        assert [result_of(job) for job in jobs] == [1, 1, 1]
        proxy.wait_dropped(2)
        for job in jobs:
            client.tasks.result(task_id(job), timeout=60)


@pytest.mark.long
def test_a_job_outlives_a_restart_of_redis(
    new_worker: NewWorker, new_server: Callable[..., Server]
) -> None:
    """A job that is running goes on, and the worker takes the next one."""
    server = new_server(appendonly="yes", appendfsync="always")
    with redis.Redis.from_url(server.url) as connection:
        queue = Queue(connection=connection)
        new_worker(url=server.url)
        job = queue.enqueue("jobs.gated")
        wait_at_gate(job)

        server.kill9()
        server.restart()
        connection.set("gate", 1)

        assert result_of(job) == 1
        assert result_of(queue.enqueue("jobs.add", 1, 2)) == 3


def test_an_outage_longer_than_a_lease_repeats_no_job(
    new_worker: NewWorker, new_server: Callable[..., Server]
) -> None:
    """Nobody else could take the job, so its horse is left alone."""
    server = new_server(appendonly="yes", appendfsync="always")
    with redis.Redis.from_url(server.url) as connection:
        new_worker(*FAST_LEASE, url=server.url)
        job = Queue(connection=connection).enqueue("jobs.gated")
        wait_at_gate(job)

        server.kill9()
        killed = time.monotonic()
        wait_until(lambda: time.monotonic() > killed + 4, what="the end of the lease")
        server.restart()
        connection.set("gate", 1)

        assert result_of(job) == 1


def test_a_long_outage_of_all_workers_fails_no_job(new_worker: NewWorker, queue: Queue) -> None:
    """The first worker that starts would clean RQ's started registry."""
    worker = new_worker(*FAST_LEASE)
    job = queue.enqueue("jobs.gated", **WITH_CALLBACKS)
    kill_with_horse(worker, wait_for_run(job))
    expire_started_entries(queue)
    queue.connection.set("gate", 1)

    new_worker(*FAST_LEASE)

    assert result_of(job) == 2
    assert callbacks(job) == ["success 2"]


@pytest.mark.long
@pytest.mark.parametrize("retry", [None, Retry(max=1)])
def test_a_job_that_rq_has_given_up_runs_once_more(
    new_worker: NewWorker, queue: Queue, client: coordq.Client, retry: Retry | None
) -> None:
    """A dashboard cleans the registry while no worker lives: RQ fails the job, or enqueues it."""
    worker = new_worker(*FAST_LEASE)
    job = queue.enqueue("jobs.gated", retry=retry)
    horse = wait_for_run(job)
    first_task = task_id(job)
    kill_with_horse(worker, horse)
    expire_started_entries(queue)
    queue.started_job_registry.cleanup()
    assert job.get_status() == ("queued" if retry else "failed")
    queue.connection.set("gate", 1)

    new_worker(*FAST_LEASE)

    wait_until(lambda: client.tasks.get(first_task).state.ended, what="the end of the first task")
    assert result_of(job) == 2
    assert queue.failed_job_registry.get_job_ids() == []


@pytest.mark.long
def test_an_interrupted_job_goes_back_to_rq(
    new_worker: NewWorker, queue: Queue, rq_server: Server, tmp_path: Path
) -> None:
    """The way back: after a second TERM, `rq worker` finds the job at the front of its queue."""
    worker = new_worker()
    job, waiting = queue.enqueue("jobs.gated"), queue.enqueue("jobs.add", 1, 2)
    wait_for_run(job)

    worker.signal(signal.SIGTERM)
    worker.wait_for("draining")
    assert worker.stop() == 0

    assert queue.job_ids == [job.id, waiting.id]
    assert queue.started_job_registry.get_job_ids() == []
    queue.connection.set("gate", 1)
    with PlainRQProcess(tmp_path, rq_server.url, "--burst"):
        assert result_of(job) == 2


@pytest.mark.long
def test_a_child_gives_its_job_back_when_its_parent_dies(
    new_worker: NewWorker, queue: Queue
) -> None:
    """Nobody extends its lease any more."""
    worker = new_worker()
    job = queue.enqueue("jobs.gated")
    horse = wait_for_run(job)

    worker.signal(signal.SIGKILL)

    wait_until(lambda: queue.job_ids == [job.id], what="the job in its queue")
    wait_until(lambda: is_gone(horse) and is_gone(worker.children()[0]), what="their end")


def test_a_status_that_a_callback_has_saved_is_no_commit(
    new_worker: NewWorker, queue: Queue
) -> None:
    """The job would stay without a result, outside the registries, and its dependent would wait."""
    saves = Callback("jobs.saves_and_dies")
    good = queue.enqueue("jobs.flaky", 0, on_success=saves)
    dependent = queue.enqueue("jobs.add", 1, 2, depends_on=good)
    bad = queue.enqueue("jobs.deadly", 1, on_success=Callback("jobs.fail"), on_failure=saves)

    new_worker("--attempts", "2")

    assert "AbandonedJobError" in failure_of(bad)
    assert result_of(dependent) == 3
    assert result_of(good) == 2


@pytest.mark.long
def test_an_id_that_is_enqueued_again_keeps_nothing_of_a_killed_run(
    new_worker: NewWorker, queue: Queue
) -> None:
    """RQ would fail the finished job as abandoned, once the old entry has expired."""
    new_worker()
    horse = wait_for_run(queue.enqueue("jobs.gated", job_id="same"))
    job = queue.enqueue("jobs.add", 1, 2, job_id="same")

    os.kill(horse, signal.SIGKILL)

    assert result_of(job) == 3
    assert queue.started_job_registry.get_job_ids() == []


@pytest.mark.long
def test_a_job_that_is_done_waits_while_redis_is_full(
    new_worker: NewWorker, queue: Queue, rq_server: Server
) -> None:
    """It would count as a crash, and its work would be done again."""
    worker = new_worker()
    job = queue.enqueue("jobs.gated")
    wait_for_run(job)

    try:
        with queue.connection.pipeline() as transaction:
            transaction.set("gate", 1)
            transaction.config_set("maxmemory", 1)
            transaction.execute()
        worker.wait_for(f"(job {job.id})")
    finally:
        rq_server.config(maxmemory="0")

    assert result_of(job) == 1


@pytest.mark.long
def test_waiting_jobs_outlast_a_full_redis(
    new_worker: NewWorker, queue: Queue, rq_server: Server
) -> None:
    """RQ cannot record their start. That must neither use up their attempts nor go unsaid."""
    worker = new_worker("--attempts", "1")
    result_of(queue.enqueue("jobs.add", 0, 0))

    try:
        with queue.connection.pipeline() as transaction:
            jobs = [queue.enqueue("jobs.add", 1, 2, pipeline=transaction) for _ in range(3)]
            transaction.config_set("maxmemory", 1)
            transaction.execute()
        worker.wait_for("Redis is full")
    finally:
        rq_server.config(maxmemory="0")

    assert [result_of(job) for job in jobs] == [3, 3, 3]


@pytest.mark.long
def test_a_burst_runs_the_job_of_the_last_worker_that_died(
    new_worker: NewWorker, queue: Queue
) -> None:
    """The way back after a kill. With no worker alive, an expired lease comes back late."""
    worker = new_worker(*FAST_LEASE)
    job = queue.enqueue("jobs.gated")
    kill_with_horse(worker, wait_for_run(job))
    killed = time.monotonic()
    queue.connection.set("gate", 1)
    wait_until(lambda: time.monotonic() > killed + 3, what="the end of the lease")

    assert new_worker(*FAST_LEASE, "--burst").wait() == 0

    assert job.return_value(refresh=True) == 2
