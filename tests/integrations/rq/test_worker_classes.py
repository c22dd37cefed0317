"""A worker class is run safely, or refused with the name of the method that is in the way."""

from __future__ import annotations

import functools
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import rq
from rq import Queue
from rq.command import send_stop_job_command
from rq.worker import HerokuWorker, RandomWorker, RoundRobinWorker, SpawnWorker

import coordq
from coordq.errors import InvalidOption
from coordq.integrations.rq.worker import class_checks
from coordq.integrations.rq.worker.child_main import ChildWorker
from tests.integrations.rq.support import (
    FAST_LEASE,
    NewWorker,
    is_gone,
    result_of,
    runs,
    task_id,
    wait_for_run,
)
from tests.servers import Server
from tests.waiting import wait_until


def replacing(name: str, base: type = rq.Worker) -> Any:
    """A class whose base class has a method that does nothing."""
    return type("Ours", (type("Base", (base,), {name: lambda *_: None}),), {})


class Extends(rq.Worker):
    """Calls the inherited methods, in the ways that applications do."""

    perform_job = functools.wraps(rq.Worker.perform_job)(lambda *_, **__: True)

    def execute_job(self, job: Any, queue: Any) -> None:
        def run() -> None:
            rq.Worker.execute_job(self, job, queue)

        run()

    def work(self, *args: Any, **kwargs: Any) -> bool:
        return super().work(*args, **kwargs)

    def handle_exception(self, *_: Any) -> None:
        """Nothing depends on the inherited one."""


@pytest.mark.parametrize("accepted", [Extends, rq.SimpleWorker, RoundRobinWorker, RandomWorker])
def test_a_class_that_extends_rq_is_accepted(accepted: Any) -> None:
    """Most classes only do something before or after a job."""
    class_checks.check_worker_class(accepted, ChildWorker)


@pytest.mark.parametrize(
    ("refused", "words"),
    [
        (SpawnWorker, r"SpawnWorker.fork_work_horse does not call super\(\)"),
        (HerokuWorker, "HerokuWorker.handle_warm_shutdown_request would never be called"),
        (
            replacing("dequeue_job_and_maintain_ttl"),
            "Base.dequeue_job_and_maintain_ttl would never",
        ),
        (replacing("handle_job_success"), "Base.handle_job_success does not call"),
        (replacing("execute_job", rq.SimpleWorker), "Base.execute_job does not call"),
        (replacing("on_idle"), "Base.on_idle would be hidden"),
    ],
)
def test_other_classes_are_refused(refused: Any, words: str) -> None:
    """Their jobs would run twice, or their code would be ignored."""
    with pytest.raises(InvalidOption, match=words):
        class_checks.check_worker_class(refused, ChildWorker)


def test_a_method_that_is_patched_into_rq_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would be ignored just as that of a subclass."""
    monkeypatch.setattr(rq.Worker, "dequeue_job_and_maintain_ttl", lambda *_: None)

    with pytest.raises(InvalidOption, match=r"Worker\.dequeue_job_and_maintain_ttl would never"):
        class_checks.check_worker_class(rq.Worker, ChildWorker)


def test_a_queue_class_that_takes_jobs_itself_is_refused() -> None:
    """Its order or its filter would be ignored."""
    with pytest.raises(InvalidOption, match=r"Base\.dequeue_any would never be called"):
        class_checks.check_queue_class(replacing("dequeue_any", Queue))


def test_the_rules_name_methods_that_rq_has() -> None:
    """A method that RQ has renamed would no longer be checked."""
    names = {*class_checks.NEVER_CALLED, *class_checks.EXTEND_ONLY}

    assert names <= set(dir(rq.Worker))


@pytest.mark.long
def test_a_class_may_put_a_job_off(new_worker: NewWorker, queue: Queue) -> None:
    """That is no crash: with one attempt, the job would fail as abandoned."""
    job = queue.enqueue("jobs.flaky", 0)

    worker = new_worker("--burst", "--attempts", "1", "--worker-class", "jobs.PutsOffOnce")

    assert (worker.wait(), result_of(job)) == (0, 1)
    assert queue.started_job_registry.get_job_ids() == []
    assert "releasing" not in worker.log()


def test_a_job_does_not_run_again_if_its_class_records_no_failure(
    new_worker: NewWorker, queue: Queue, client: coordq.Client
) -> None:
    """Neither a stop nor an exception is a crash, also if the class fails while it handles one."""
    new_worker("--worker-class", "jobs.RecordsNoFailure")
    stopped = [queue.enqueue("jobs.gated", description=text) for text in ("ignore", "raise")]
    failed = queue.enqueue("jobs.flaky", 1)
    last = queue.enqueue("jobs.add", 1, 2)

    for job in stopped:
        wait_for_run(job)
        send_stop_job_command(queue.connection, job.id)

    assert result_of(last) == 3
    jobs = [*stopped, failed]
    states = [client.tasks.get(task_id(job)).state for job in jobs]
    assert states == ["cancelled", "cancelled", "failed"]
    assert [len(runs(job)) for job in jobs] == [1, 1, 1]


@pytest.mark.long
@pytest.mark.parametrize("end", ["shutdown", pytest.param("lease", marks=pytest.mark.long)])
def test_a_job_without_a_horse_is_ended_too(new_worker: NewWorker, queue: Queue, end: str) -> None:
    """What counts is where the job runs, and not from which class the worker derives."""
    options = FAST_LEASE if end == "lease" else ("--drain-timeout", "0.1s")
    worker = new_worker("--worker-class", "jobs.NeverForks", *options)
    job = queue.enqueue("jobs.gated")
    child = wait_for_run(job)

    worker.signal(signal.SIGSTOP if end == "lease" else signal.SIGTERM)

    if end == "lease":
        new_worker(*FAST_LEASE)
        wait_until(lambda: len(runs(job)) == 2, what="the takeover")
        worker.signal(signal.SIGCONT)
        wait_until(lambda: is_gone(child), what="the end of the child")
    else:
        assert (worker.wait(), queue.job_ids) == (0, [job.id])


@pytest.mark.long
@pytest.mark.parametrize(
    "start",
    [
        pytest.param(
            "rq.Worker(['default'], connection=redis).work()", marks=pytest.mark.integration
        ),
        pytest.param("WorkerPool(['default'], connection=redis).start()", marks=pytest.mark.long),
        pytest.param("import os; os.system('exit; rq worker')", marks=pytest.mark.long),
        pytest.param(
            "import os; os.execvp('true', ['manage.py', 'rqworker'])", marks=pytest.mark.long
        ),
    ],
)
def test_a_script_that_starts_a_worker_is_refused(
    rq_server: Server, queue: Queue, tmp_path: Path, start: str
) -> None:
    """RQ's own worker would run inside the child, without any of coordq's guarantees."""
    (tmp_path / "script.py").write_text(
        "import rq\nfrom redis import Redis\nfrom rq.worker_pool import WorkerPool\n"
        f"redis = Redis.from_url({rq_server.url!r})\n{start}\n"
    )
    job = queue.enqueue("os.getpid")
    command = [sys.executable, "-m", "coordq", "rq", "worker", "default", "--url", rq_server.url]
    command += ["--preload", "script"]

    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=60
    )

    assert (done.returncode, queue.job_ids) == (1, [job.id])
    assert "--preload script has exited: it starts RQ's own worker" in done.stderr
