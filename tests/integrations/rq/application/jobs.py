"""The jobs of an RQ application. Nothing in here knows of coordq."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import rq
from redis import RedisError
from rq.job import Job


def _job() -> Job:
    job = rq.get_current_job()
    assert job is not None
    return job


def _count_run() -> int:
    """Writes down this run and its process; returns its number."""
    job = _job()
    return int(job.connection.rpush(f"runs:{job.id}", os.getpid()))


def add(a: int, b: int) -> int:
    return a + b


def note(word: str) -> None:
    _job().connection.rpush("notes", word)


def fail() -> None:
    _count_run()
    raise ValueError("no")


def flaky(failures: int) -> int:
    if (run := _count_run()) <= failures:
        raise RuntimeError(f"run {run}")
    return run


def gated(gate: str = "gate") -> int:
    """Waits until the key `gate` exists, also while Redis is away."""
    run = _count_run()
    with suppress(RedisError):  # a test may kill Redis as soon as it sees this key
        _job().connection.set(f"at-gate:{_job().id}", 1)
    while True:
        try:
            if _job().connection.exists(gate):
                return run
        except Exception:  # noqa: BLE001, S110 - the tests restart Redis
            pass
        time.sleep(0.02)


def forks() -> list[int]:
    """Returns the exit codes of three forks: one exits, one raises, one returns."""
    codes = []
    for end in (partial(sys.exit, 3), partial(int, "no number"), os.getpid):
        if (pid := os.fork()) == 0:
            return [end()]
        codes.append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    return codes


def gated_with_subprocess() -> int:
    sleeper = subprocess.Popen(["sleep", "600"])
    _job().connection.rpush("subprocesses", sleeper.pid)
    try:
        return gated()
    finally:
        sleeper.kill()


def deadly(deaths: int) -> int:
    """Kills its process in its first runs."""
    if (run := _count_run()) <= deaths:
        os.kill(os.getpid(), signal.SIGKILL)
    return run


def blocked() -> int:
    """Stays in C code, where no signal handler runs."""
    _count_run()
    return sum(range(10**15))


def slow_query(*_: Any) -> None:
    """Returns from C code long after its timeout of a second; only then can RQ's signal end it."""
    ctypes.CDLL(None).system(b"sleep 4")
    time.sleep(600)


def saves_progress_and_queries() -> None:
    _job().meta["progress"] = 50
    _job().save_meta()
    slow_query()


def daily(then: str) -> object:
    """Schedules its next run under its own id, and then calls another of these functions."""
    queue = rq.Queue(_job().origin, connection=_job().connection)
    queue.enqueue_in(timedelta(days=1), "jobs.daily", "tomorrow", job_id=_job().id)
    return globals()[then]()


def dies() -> None:
    deadly(99)


def asks_for_retry() -> object:
    _count_run()
    return rq.Retry(max=1)


def sleepy() -> None:
    time.sleep(600)


def pid() -> int:
    return os.getpid()


def on_success(job: Job, connection: Any, result: Any) -> None:
    connection.rpush(f"callbacks:{job.id}", f"success {result}")


def on_failure(job: Job, connection: Any, kind: type, *_: Any) -> None:
    connection.rpush(f"callbacks:{job.id}", f"failure {kind.__name__}")


def on_stopped(job: Job, connection: Any) -> None:
    connection.rpush(f"callbacks:{job.id}", "stopped")


def gated_callback(job: Job, connection: Any, _result: Any) -> None:
    """Holds the first run between the job's end and its commit, until the key `commit` exists."""
    if connection.incr(f"in-callback:{job.id}") == 1:
        while not connection.exists("commit"):
            time.sleep(0.02)


def note_error(job: Job, kind: type, *_: Any) -> None:
    job.connection.rpush("errors", kind.__name__)


def note_handled(job: Job, kind: type, *_: Any) -> None:
    job.connection.rpush(f"callbacks:{job.id}", f"handler {kind.__name__}")


def broken_handler(*_: Any) -> None:
    raise RuntimeError("the handler is broken")


class LoudJob(Job):
    def perform(self) -> Any:
        return f"{super().perform()}!"


class PutsOffOnce(rq.Worker):
    """Enqueues its first job again instead of running it."""

    def execute_job(self, job: Job, queue: rq.Queue) -> None:
        if self.connection.incr("offers") == 1:
            queue.enqueue_job(job)
        else:
            super().execute_job(job, queue)


class RecordsNoFailure(rq.Worker):
    """Calls the inherited method only for a job that asks for it, and may fail itself."""

    def handle_job_failure(self, job: Job, *args: Any, **kwargs: Any) -> None:
        if job.description == "raise":
            raise RuntimeError("the worker class is broken")
        if job.description == "record":
            super().handle_job_failure(job, *args, **kwargs)


class NeverForks(rq.Worker):
    execute_job = rq.SimpleWorker.execute_job


class DiesAfterCommit(rq.Worker):
    """Kills the child process between RQ's commit and the end of the task, once."""

    def monitor_work_horse(self, *args: Any) -> None:
        super().monitor_work_horse(*args)
        if self.connection.incr("deaths") == 1:
            os.kill(os.getpid(), signal.SIGKILL)


class DiesBeforeDependents(rq.Queue):
    """Kills the horse between the commit of a failure and the start of its dependents, once."""

    def enqueue_dependents(self, *args: Any, **kwargs: Any) -> Any:
        if self.connection.incr("deaths") == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().enqueue_dependents(*args, **kwargs)


class DiesBeforeStart(rq.Worker):
    """Kills the child process between the claim and RQ's first record of the run, once."""

    def prepare_execution(self, job: Job) -> Any:
        if self.connection.incr("deaths") == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().prepare_execution(job)


def saves_and_dies(job: Job, connection: Any, *_: Any) -> None:
    """A callback that stores the status which RQ has not committed yet, and is killed, once."""
    job.save()
    if connection.incr(f"deaths:{job.id}") == 1:
        os.kill(os.getpid(), signal.SIGKILL)


def retries_late() -> object:
    """Its first run waits for the key `gate`, and then asks for a retry."""
    if _job().connection.exists(f"runs:{_job().id}"):
        return _count_run()
    gated()
    return rq.Retry(max=2, interval=100)


def leaves_another_database_selected() -> None:
    """The connection that it has changed is the first one, and not the one that commits."""
    connection = _job().connection
    with connection.pipeline() as last_back, connection.client() as first:
        first.select(1)
        last_back.watch("key")


class NotesItsConnection(rq.Worker):
    """Notes the connection of each job's records. add(0, 0) blocks it; add(1, 1) closes it."""

    def prepare_job_execution(self, job: Job, *args: Any, **kwargs: Any) -> None:
        super().prepare_job_execution(job, *args, **kwargs)
        self.connection.rpush("connections", self.connection.client_id())
        if job.args == (0, 0):
            self.connection.connection_pool.get_connection().send_command("BLPOP", "nothing", 0)
        elif job.args == (1, 1):
            self.connection.client_kill_filter(_id=f"{self.connection.client_id()}", skipme=False)


class HorseDiesAfterCommit(rq.Worker):
    """Kills the horse right after the commit, once; with the key `kill-child` its child too."""

    def cleanup_execution(self, job: Job, pipeline: Any, *args: Any, **kwargs: Any) -> None:
        super().cleanup_execution(job, pipeline, *args, **kwargs)
        execute = pipeline.execute

        def execute_and_die() -> Any:
            replies = execute()
            if self.connection.incr("deaths") == 1:
                if self.connection.exists("kill-child"):
                    os.kill(os.getppid(), signal.SIGKILL)
                os.kill(os.getpid(), signal.SIGKILL)
            return replies

        pipeline.execute = execute_and_die
