"""However a job ends, RQ's records, callbacks and exception handlers are as with `rq worker`."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest
import redis
from rq import Callback, Queue, Repeat, Retry
from rq.command import send_kill_horse_command, send_stop_job_command
from rq.job import Dependency, Job
from rq.version import VERSION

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
)
from tests.servers import Server
from tests.waiting import wait_until

HANDLER = ("--exception-handler", "jobs.note_handled")
CALLBACKS = {f"on_{one}": Callback(f"jobs.on_{one}") for one in ("success", "failure", "stopped")}
BLOCKS = Callback("jobs.slow_query", timeout=1)
Endings = dict[str, tuple[tuple[Any, ...], dict[str, Any]]]
COMMON: Endings = {
    "stop-job": (("jobs.gated",), {"retry": Retry(1)}),
    "kill-horse": (("jobs.gated",), {}),
    "success": (("jobs.flaky", 0), {}),
    "exception": (("jobs.fail",), {}),
    "retry": (("jobs.flaky", 1), {"retry": Retry(2)}),
    "returned-retry": (("jobs.asks_for_retry",), {}),
    "repeat": (("jobs.flaky", 0), {"repeat": Repeat(times=1)}),
    "killed": (("jobs.dies",), {}),
    "rescheduled": (("jobs.daily", "pid"), {"on_success": None}),
    "rescheduled-and-failed": (("jobs.daily", "fail"), {}),
    "broken-callback": (("jobs.flaky", 0), {"on_success": Callback("jobs.broken_handler")}),
    "timeout-in-c": (("jobs.saves_progress_and_queries",), {"job_timeout": 1}),
}
SLOW: Endings = {
    "timeout": (("jobs.sleepy",), {"job_timeout": 1}),
    "timeout-in-c-with-retry": (
        ("jobs.saves_progress_and_queries",),
        {"job_timeout": 1, "retry": Retry(1, interval=600)},
    ),
    "blocked-success-callback": (("jobs.flaky", 0), {"on_success": BLOCKS}),
    "blocked-failure-callback": (("jobs.fail",), {"on_failure": BLOCKS}),
    "both-blocked": (("jobs.slow_query",), {"job_timeout": 1, "on_failure": BLOCKS}),
}


def enqueue(queue: Queue, endings: Endings) -> list[Job]:
    """A job for each ending, each followed by two dependents."""
    jobs = []
    for name, (call, options) in endings.items():
        given: dict[str, Any] = {**CALLBACKS, **options, "job_id": f"{queue.name}-{name}"}
        job = queue.enqueue(str(call[0]), *call[1:], **given)
        jobs.append(job)
        for allow in (False, True):
            dependency = Dependency([job], allow_failure=allow)
            job_id = f"{job.id}-dependent-{allow}"
            jobs.append(queue.enqueue("jobs.add", 1, 2, depends_on=dependency, job_id=job_id))
    return jobs


def records(queue: Queue, job: Job) -> dict[str, object]:
    job.refresh()
    names = ("started", "finished", "failed", "scheduled", "deferred")
    registries = {name: getattr(queue, f"{name}_job_registry") for name in names}
    return {
        "id": job.id.removeprefix(queue.name),
        "status": job.get_status().value,
        "registries": [name for name, one in registries.items() if job.id in one.get_job_ids()],
        "results": [result.type.name for result in job.results()],
        "executions": len(job.get_executions()),
        "runs": len(runs(job)),
        "calls": callbacks(job),
        "meta": job.meta,
        "retries_left": job.retries_left,
        "expires": queue.connection.ttl(job.key) > 0,
    }


@pytest.mark.long
@pytest.mark.parametrize("endings", [COMMON, pytest.param(SLOW, marks=pytest.mark.long)])
def test_each_ending_is_recorded_as_by_rq(
    new_worker: NewWorker,
    connection: redis.Redis,
    rq_server: Server,
    tmp_path: Path,
    endings: Endings,
) -> None:
    """Both workers get the same jobs. With one attempt, a killed job fails as it does in RQ."""
    theirs, ours = Queue("theirs", connection), Queue("ours", connection)
    jobs = {queue: enqueue(queue, endings) for queue in (theirs, ours)}

    with PlainRQProcess(tmp_path, rq_server.url, "theirs", "--burst", *HANDLER) as plain:
        worker = new_worker("--burst", "--attempts", "1", *HANDLER, queues="ours")
        for queue in (theirs, ours) if "stop-job" in endings else ():
            stopped, killed = jobs[queue][0], jobs[queue][3]
            wait_for_run(stopped)
            send_stop_job_command(connection, stopped.id)
            wait_for_run(killed)
            killed.refresh()
            send_kill_horse_command(connection, killed.worker_name or "")
        plain.wait_for("done, quitting")  # its exit may take another minute
        assert worker.wait() == 0

    for their_job, our_job in zip(jobs[theirs], jobs[ours], strict=True):
        assert records(ours, our_job) == records(theirs, their_job)


@pytest.mark.parametrize("first", ["horse", pytest.param("parent", marks=pytest.mark.long)])
def test_term_for_all_processes_puts_the_job_back(
    new_worker: NewWorker, queue: Queue, first: str
) -> None:
    """That is how systemd and Heroku stop a service, in no fixed order."""
    worker = new_worker()
    job = queue.enqueue("jobs.gated", **CALLBACKS)
    horse = wait_for_run(job)

    if first == "horse":
        os.kill(horse, signal.SIGTERM)
        worker.signal_all(signal.SIGTERM)
    else:
        worker.signal_all(signal.SIGTERM)
        worker.wait_for("draining")
        os.kill(horse, signal.SIGTERM)

    assert worker.wait() == 0
    assert (queue.job_ids, job.get_status(), callbacks(job)) == ([job.id], "queued", [])
    assert queue.started_job_registry.get_job_ids() == []


@pytest.mark.long
def test_ctrl_c_lets_the_job_finish(new_worker: NewWorker, queue: Queue) -> None:
    """INT may reach every process, and none of them dies of it."""
    worker = new_worker()
    job = queue.enqueue("jobs.gated")
    os.kill(wait_for_run(job), signal.SIGINT)
    worker.signal_all(signal.SIGINT)
    worker.wait_for("draining")

    queue.connection.set("gate", 1)

    assert (worker.wait(), result_of(job)) == (0, 1)


@pytest.mark.parametrize(
    "end", ["horse", *(pytest.param(one, marks=pytest.mark.long) for one in ("all", "shutdown"))]
)
def test_a_killed_run_is_a_failure_if_its_id_is_scheduled_again(
    new_worker: NewWorker, queue: Queue, client: coordq.Client, end: str
) -> None:
    """Its arguments are overwritten, so it cannot run again. The next run stays scheduled."""
    worker = new_worker(*FAST_LEASE if end == "all" else ("--drain-timeout", "0.1s"))
    job = queue.enqueue("jobs.daily", "gated")
    horse = wait_for_run(job)

    if end == "horse":
        os.kill(horse, signal.SIGKILL)
    elif end == "all":
        worker.signal_all(signal.SIGKILL)
        new_worker(*FAST_LEASE)
    else:
        assert worker.stop() == 0

    assert "It is not repeated" in failure_of(job)
    wait_until(lambda: client.tasks.get(task_id(job)).state == "failed", what="a dead letter")
    job.refresh()
    assert (job.get_status(), job.args, queue.job_ids) == ("scheduled", ("tomorrow",), [])
    assert queue.scheduled_job_registry.get_job_ids() == [job.id]
    assert queue.started_job_registry.get_job_ids() == []


@pytest.mark.skipif(not VERSION.startswith("2."), reason="rq 3 catches the error itself")
def test_a_broken_stopped_callback_does_not_restart_the_job(
    new_worker: NewWorker, queue: Queue
) -> None:
    """Its error would end the child process, which looks like a crash."""
    new_worker()
    job = queue.enqueue("jobs.gated", on_stopped=Callback("jobs.broken_handler"))
    wait_for_run(job)

    send_stop_job_command(queue.connection, job.id)

    assert "stopped by user" in failure_of(job)
    assert (job.get_status(), len(runs(job))) == ("stopped", 1)
