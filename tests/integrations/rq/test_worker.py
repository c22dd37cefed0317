"""What `coordq rq worker` adds to RQ's worker, or does in another way."""

from __future__ import annotations

import signal
from datetime import timedelta
from pathlib import Path

import pytest
import redis
import rq
from rq import Callback, Queue, Retry
from rq.command import send_kill_horse_command, send_shutdown_command, send_stop_job_command
from rq.job import Job
from rq.suspension import resume, suspend

import coordq
from tests.integrations.rq.support import (
    FAST_LEASE,
    NewWorker,
    PlainRQProcess,
    callbacks,
    failure_of,
    result_of,
    runs,
    task_id,
    wait_for_run,
    wait_for_status,
)
from tests.replicas import SentinelGroup
from tests.servers import Server
from tests.waiting import wait_until


def test_a_job_that_calls_delay_uses_the_redis_of_its_worker(
    new_worker: NewWorker, queue: Queue, client: coordq.Client
) -> None:
    """The worker has it from `--url`, and the job would otherwise enqueue to an embedded server."""
    job = queue.enqueue("ported_jobs.enqueue_greeting", "Ada")

    new_worker()

    assert client.tasks.get(str(result_of(job))).args == {"name": "Ada"}


@pytest.mark.long
@pytest.mark.parametrize(("arguments", "order"), [((), "hhhlll"), (("--fair",), "hlhlhl")])
def test_queues_are_emptied_in_order_or_in_turn(
    new_worker: NewWorker, connection: redis.Redis, arguments: tuple[str, ...], order: str
) -> None:
    """RQ allows names that coordq does not, such as those with spaces."""
    for name in ("low é", "high") * 3:
        Queue(name, connection).enqueue("jobs.note", name[0])

    assert new_worker("--burst", *arguments, queues="high,low é").wait() == 0

    assert connection.lrange("notes", 0, -1) == [letter.encode() for letter in order]


@pytest.mark.long
def test_forks_reuse_a_connection_only_if_it_is_clean(new_worker: NewWorker, queue: Queue) -> None:
    """Or a job would read the reply to a command of the one before it."""
    jobs = [queue.enqueue("jobs.add", number, number) for number in (0, 1, 2, 3, 4, 5)]

    assert new_worker("--burst", "--worker-class", "jobs.NotesItsConnection").wait() == 0

    assert [result_of(job) for job in jobs] == [0, 2, 4, 6, 8, 10]
    blocked, closed, *later = queue.connection.lrange("connections", 0, -1)
    assert len({blocked, closed, later[0]}) == 3
    assert len(set(later)) < len(later) == 4  # one that was idle for seconds is replaced


def test_a_job_cannot_change_the_connection_of_the_next(
    new_worker: NewWorker, queue: Queue
) -> None:
    """The next job would write to another database, and run twice."""
    queue.enqueue("jobs.leaves_another_database_selected")
    job = queue.enqueue("jobs.flaky", 0)

    assert new_worker("--burst").wait() == 0

    assert [result.return_value for result in job.results()] == [1]


@pytest.mark.long
@pytest.mark.parametrize("worker_class", ["rq.Worker", "rq.SimpleWorker"])
def test_a_fork_of_a_job_records_no_outcome(
    new_worker: NewWorker, queue: Queue, worker_class: str
) -> None:
    """It has the job's claim, and would commit its own end before the job does."""
    forking, following = queue.enqueue("jobs.forks"), queue.enqueue("jobs.add", 1, 2)

    assert new_worker("--burst", "--worker-class", worker_class).wait() == 0

    assert [result.return_value for result in forking.results()] == [[3, 1, 0]]
    assert result_of(following) == 3


def test_a_busy_worker_leaves_jobs_in_rq(new_worker: NewWorker, queue: Queue) -> None:
    """So `rq info` counts them, `cancel` finds them, and any other worker can take them."""
    worker = new_worker()
    running = queue.enqueue("jobs.gated")
    wait_for_run(running)
    waiting, cancelled = (queue.enqueue("jobs.flaky", 0) for _ in range(2))
    cancelled.cancel()

    (seen,) = rq.Worker.all(queue=queue)
    assert (seen.get_state(), seen.get_current_job_id()) == ("busy", running.id)
    assert seen.pid == worker.children()[0]
    assert queue.job_ids == [waiting.id]
    assert queue.started_job_registry.get_job_ids() == [running.id]

    worker.signal(signal.SIGTERM)
    worker.wait_for("draining")
    queue.connection.set("gate", 1)
    assert worker.wait() == 0
    assert result_of(running) == 1
    assert runs(cancelled) == []
    assert rq.Worker.all(queue=queue) == []


@pytest.mark.long
def test_workers_of_both_kinds_share_a_queue(
    new_worker: NewWorker, queue: Queue, rq_server: Server, tmp_path: Path
) -> None:
    """A fleet changes over machine by machine. Each job runs once."""
    new_worker()
    with PlainRQProcess(tmp_path, rq_server.url):
        first = [queue.enqueue("jobs.gated") for _ in range(2)]
        jobs = [queue.enqueue("jobs.flaky", 0) for _ in range(50)]
        for job in first:
            wait_for_run(job)
        queue.connection.set("gate", 1)

        assert [result_of(job) for job in first + jobs] == [1] * 52
    assert {queue.connection.hexists(job.key, "coordq_task") for job in first} == {True, False}


@pytest.mark.parametrize("rq_leads", [True, pytest.param(False, marks=pytest.mark.integration)])
def test_scheduled_jobs_run_once_beside_a_scheduler_of_rq(
    new_worker: NewWorker, queue: Queue, rq_server: Server, tmp_path: Path, *, rq_leads: bool
) -> None:
    """Both take RQ's lock, whoever is first."""
    if not rq_leads:
        new_worker("--processes", "2")
    with PlainRQProcess(tmp_path, rq_server.url, "--with-scheduler"):
        if rq_leads:
            wait_until(lambda: queue.scheduler_pid, what="RQ's scheduler")
            new_worker()
        jobs = [queue.enqueue_in(timedelta(seconds=0.5), "jobs.flaky", 0) for _ in range(60)]

        for job in jobs:
            result_of(job)
        assert (queue.count, queue.scheduled_job_registry.count) == (0, 0)
        assert {len(runs(job)) for job in jobs} == {1}


@pytest.mark.long
def test_scheduling_goes_on_during_a_job_and_after_a_death(
    new_worker: NewWorker, queue: Queue
) -> None:
    """The leader is busy; then it is killed, and its lock lasts only for a lease."""
    leader = new_worker(*FAST_LEASE)
    wait_for_run(queue.enqueue("jobs.gated"))
    wait_for_status(queue.enqueue_in(timedelta(), "jobs.add", 1, 2), "queued")
    assert queue.scheduler_pid == leader.children()[0]

    leader.signal_all(signal.SIGKILL)
    queue.connection.set("gate", 1)
    new_worker()

    assert result_of(queue.enqueue("jobs.flaky", 1, retry=Retry(max=1, interval=1))) == 2


@pytest.mark.long
def test_a_timeout_ends_a_call_that_takes_no_signal(new_worker: NewWorker, queue: Queue) -> None:
    """RQ's signal ends a sleep. In C code it is never handled, and the horse is killed."""
    new_worker()
    asleep = queue.enqueue("jobs.sleepy", job_timeout=1)
    blocked = queue.enqueue("jobs.blocked", job_timeout=1)

    assert "JobTimeoutException: Task exceeded" in failure_of(asleep)
    assert "JobTimeoutException: The job was blocked" in failure_of(blocked)
    assert len(runs(blocked)) == 1


@pytest.mark.long
def test_commands_end_a_job_for_good(
    new_worker: NewWorker, queue: Queue, client: coordq.Client
) -> None:
    """`stop-job`, `coordq cancel` and `kill-horse` are no crashes; `shutdown` ends the worker."""
    worker = new_worker()
    name = wait_until(lambda: rq.Worker.all(queue=queue), what="RQ's worker")[0].name
    assert name.replace("-", "").replace("_", "").isalnum()  # it must fit into the routes of URLs
    stopped, cancelled, killed = (
        queue.enqueue("jobs.gated", on_stopped=Callback("jobs.on_stopped")) for _ in range(3)
    )

    wait_for_run(stopped)
    queue.connection.publish(f"rq:pubsub:{name}", "no JSON")
    send_stop_job_command(queue.connection, stopped.id)
    wait_for_run(cancelled)
    client.tasks.cancel(task_id(cancelled))
    wait_for_run(killed)
    send_kill_horse_command(queue.connection, name)
    failure_of(killed)
    send_shutdown_command(queue.connection, name)

    assert worker.wait() == 0
    jobs = (stopped, cancelled, killed)
    assert [job.get_status() for job in jobs] == ["stopped", "stopped", "failed"]
    assert [callbacks(job) for job in jobs] == [["stopped"], ["stopped"], []]
    assert [len(runs(job)) for job in jobs] == [1, 1, 1]
    states = [client.tasks.get(task_id(job)).state for job in jobs]
    assert states == ["cancelled", "cancelled", "failed"]


@pytest.mark.long
def test_nothing_starts_while_suspended_or_paused(
    new_worker: NewWorker, queue: Queue, client: coordq.Client
) -> None:
    """A burst ends then, and leaves the job where it is."""
    job = queue.enqueue("jobs.add", 1, 2)
    client.queues.pause("rq:default")
    assert new_worker("--burst").wait() == 0
    client.queues.resume("rq:default")
    suspend(queue.connection)

    new_worker().wait_for("RQ is suspended")

    assert queue.job_ids == [job.id]
    assert [one.get_state() for one in rq.Worker.all(queue=queue)] == ["suspended"]
    resume(queue.connection)
    assert result_of(job) == 3


def test_either_side_can_retry_a_failed_job(
    new_worker: NewWorker, queue: Queue, client: coordq.Client
) -> None:
    """A failed job is a dead letter too, and afterwards neither of them is left."""
    new_worker()
    jobs = by_rq, by_coordq = [queue.enqueue("jobs.flaky", 1) for _ in range(2)]
    wait_until(lambda: len(client.tasks.list(state="failed")) == 2, what="two dead letters")
    assert (client.tasks.get(task_id(by_rq)).error or {})["message"] == "run 1"

    Job.fetch(by_rq.id, queue.connection).requeue()
    client.tasks.retry(task_id(by_coordq))

    for job in jobs:
        wait_for_status(job, "finished")
    assert queue.failed_job_registry.get_job_ids() == []
    assert client.tasks.list(state="failed") == []


@pytest.mark.long
def test_the_classes_and_handlers_of_the_application_are_used(
    new_worker: NewWorker, queue: Queue
) -> None:
    """With RQ's SimpleWorker a job runs in the child itself, which is replaced after two."""
    worker = new_worker(
        *("--worker-class", "rq.SimpleWorker", "--job-class", "jobs.LoudJob"),
        *("--exception-handler", "jobs.note_error", "--preload", "jobs"),
        *("--max-tasks-per-child", "2", "--result-ttl", "-1"),
    )
    first, _, third = (queue.enqueue(f"jobs.{name}") for name in ("pid", "fail", "pid"))

    assert [result_of(first), result_of(third)] == [f"{pid}!" for pid in worker.children()]
    assert queue.connection.lrange("errors", 0, -1) == [b"ValueError"]
    assert queue.connection.ttl(first.key) == -1


def test_it_works_behind_sentinel_and_with_shards(
    new_worker: NewWorker, sentinel_group: SentinelGroup, namespace: str
) -> None:
    """RQ's own connection follows the master too."""
    with redis.Redis.from_url(sentinel_group.master.url) as connection:
        queue = Queue(namespace, connection)
        new_worker(queues=namespace, url=f"{sentinel_group.url}?ns={namespace}&shards=3")

        assert result_of(queue.enqueue("jobs.deadly", 1)) == 2
