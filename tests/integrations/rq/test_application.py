"""An application that RQ's authors wrote, on the real command, with RQ's tools beside it.

Its jobs are `tests/fixtures.py` of RQ's source package, and its schedule is `tests/cron_config.py`.
They are named by strings, since `tests` is another package in this process.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import httpx
import pytest
import rq
from rq import Callback, Queue, Repeat, Retry, Webhook
from rq.command import send_stop_job_command
from rq.group import Group
from rq.job import Dependency, Job

import coordq
from tests.integrations.rq.rq_sources import installed, python_path
from tests.integrations.rq.support import (
    NewWorker,
    RQWorkerProcess,
    failure_of,
    result_of,
    task_id,
    wait_for_status,
)
from tests.servers import HOST, Server, free_port
from tests.waiting import wait_until
from tests.work.worker.process_tree import ProcessTree

pytestmark = pytest.mark.long


MAJOR = rq.__version__.partition(".")[0]
HELLO = "tests.fixtures.say_hello"
DIVIDE_BY_ZERO = "tests.fixtures.div_by_zero"
SLEEP = "tests.fixtures.long_running_job"


class Tool(ProcessTree):
    """A Python program that is ready when it has printed a text."""

    def __init__(self, folder: Path, *arguments: str, ready_text: str) -> None:
        super().__init__(folder)
        self._arguments, self.ready_text = arguments, ready_text

    def command(self) -> list[str]:
        return [sys.executable, "-u", *self._arguments]


@pytest.fixture(autouse=True)
def _application(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each process that a test starts can import the application and rq-dashboard."""
    monkeypatch.setenv("PYTHONPATH", python_path(installed(f"{MAJOR}-source"), installed("tools")))
    monkeypatch.setenv("no_proxy", HOST)


@pytest.fixture
def worker(new_worker: NewWorker) -> RQWorkerProcess:
    return new_worker("--preload", "tests.fixtures")


@pytest.fixture
def webhook_server() -> Iterator[tuple[str, dict[str, Any]]]:
    """An address, and the JSON that was posted to each path of it."""
    posted: dict[str, Any] = {}

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            posted[self.path] = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(204)
            self.end_headers()

    with HTTPServer((HOST, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://{HOST}:{server.server_port}", posted
        server.shutdown()


@pytest.fixture
def dashboard(rq_server: Server, tmp_path: Path) -> Iterator[httpx.Client]:
    """A client of the real rq-dashboard."""
    port = str(free_port())
    arguments = ["-m", "rq_dashboard", "-b", HOST, "-p", port, "-u", rq_server.url, "--verbose"]
    with (
        Tool(tmp_path, *arguments, ready_text="Press CTRL+C"),
        httpx.Client(base_url=f"http://{HOST}:{port}", timeout=60, trust_env=False) as client,
    ):
        yield client


def run_rq(server: Server, *arguments: str) -> str:
    """What RQ's command line prints."""
    command = [sys.executable, "-m", "rq.cli", *arguments, "--url", server.url]
    return subprocess.check_output(command, text=True, timeout=60)


def outcomes(job: Job) -> list[str]:
    """The kinds of a job's results, oldest first."""
    return [result.type.name for result in reversed(job.results())]


@pytest.mark.usefixtures("worker")
def test_results_callbacks_meta_and_timeouts(queue: Queue, client: coordq.Client) -> None:
    """Each job is also a task of coordq, which ends as the job does."""
    good = queue.enqueue(HELLO, "Ann", on_success=Callback("tests.fixtures.save_result"))
    bad = queue.enqueue(DIVIDE_BY_ZERO, 1, on_failure=Callback("tests.fixtures.save_exception"))
    late = queue.enqueue(SLEEP, 600, job_timeout=1)
    noted = queue.enqueue("tests.fixtures.modify_self", {"new": 2}, meta={"old": 1})
    last = queue.enqueue("tests.fixtures.say_hello_async", "Bo")

    assert [result_of(good), result_of(last)] == ["Hi there, Ann!", "Hi there, Bo!"]
    assert "ZeroDivisionError" in failure_of(bad)
    assert "JobTimeoutException" in failure_of(late)
    assert noted.get_meta() == {"old": 1, "new": 2}
    assert queue.connection.get(f"success_callback:{good.id}") == b"Hi there, Ann!"
    assert queue.connection.get(f"failure_callback:{bad.id}") == b"division by zero"
    states = [client.tasks.get(task_id(job)).state for job in (good, bad, late)]
    assert states == ["succeeded", "failed", "failed"]


@pytest.mark.usefixtures("worker")
def test_retries_repeats_and_delays_need_no_scheduler_of_rq(queue: Queue) -> None:
    """With `rq worker` all of these wait for ever, unless it has --with-scheduler."""
    retried = queue.enqueue("tests.fixtures.fail_while_retries_remain", retry=Retry(2, [1, 1]))
    spent = queue.enqueue(DIVIDE_BY_ZERO, 1, retry=Retry(1, 1))
    repeated = queue.enqueue(HELLO, repeat=Repeat(times=2, interval=1))
    delayed = queue.enqueue_in(timedelta(seconds=1), HELLO)
    tomorrow = queue.enqueue_in(timedelta(days=1), HELLO)

    assert [result_of(retried), result_of(delayed)] == ["success", "Hi there, Stranger!"]
    assert "ZeroDivisionError" in failure_of(spent)
    wait_until(lambda: outcomes(repeated) == ["SUCCESSFUL"] * 3, what="three runs")
    assert [Job.fetch(job.id, queue.connection).retries_left for job in (retried, spent)] == [0, 0]
    assert queue.scheduled_job_registry.get_job_ids() == [tomorrow.id]


def test_dependencies_and_groups(new_worker: NewWorker, queue: Queue) -> None:
    """A job waits for a whole group; after a failure only the job that allows it runs."""
    group = Group.create(queue.connection)
    members = group.enqueue_many(queue, [Queue.prepare_data(HELLO, (name,)) for name in "ab"])
    after = queue.enqueue("tests.fixtures.check_dependencies_are_met", depends_on=members)
    bad = queue.enqueue(DIVIDE_BY_ZERO, 1)
    blocked = queue.enqueue(HELLO, depends_on=bad)
    allowed = queue.enqueue(HELLO, depends_on=Dependency([bad], allow_failure=True))

    assert new_worker("--burst", "--preload", "tests.fixtures").wait() == 0

    assert {job.return_value() for job in group.get_jobs()} == {"Hi there, a!", "Hi there, b!"}
    assert after.return_value() is True
    assert [blocked.get_status(), allowed.get_status()] == ["deferred", "finished"]


@pytest.mark.skipif(MAJOR == "2", reason="rq 2 has no rate limits")
def test_a_rate_limit_holds_a_job_back(new_worker: NewWorker, queue: Queue) -> None:
    """A second process is idle, and still the job starts only when the first has ended."""
    new_worker("--processes", "2", "--preload", "tests.fixtures")
    limit = rq.RateLimit(key="reports", concurrency=1)
    first = queue.enqueue(SLEEP, 600, "pid", rate_limit=limit, job_timeout=-1)
    second, third = (queue.enqueue(HELLO, rate_limit=limit) for _ in range(2))
    wait_until(lambda: queue.connection.get("pid"), what="the first job")

    result_of(queue.enqueue(HELLO))
    assert second.get_status() == "rate_limited"
    send_stop_job_command(queue.connection, first.id)

    assert [result_of(second), result_of(third)] == ["Hi there, Stranger!"] * 2


@pytest.mark.usefixtures("worker")
def test_webhooks_are_sent(queue: Queue, webhook_server: tuple[str, dict[str, Any]]) -> None:
    """Only that for the job's outcome is."""
    url, posted = webhook_server
    for name, function in (("good", HELLO), ("bad", DIVIDE_BY_ZERO)):
        hooks = [
            Webhook(f"{url}/{name}/finished", "finished", method="POST"),
            Webhook(f"{url}/{name}/failed", "failed", method="POST"),
        ]
        queue.enqueue(function, 1, job_id=name, webhooks=hooks)

    result_of(queue.enqueue(HELLO))

    job_ids = {path: body["job_id"] for path, body in posted.items()}
    assert job_ids == {"/good/finished": "good", "/bad/failed": "bad"}


@pytest.mark.usefixtures("worker")
def test_the_jobs_of_rq_cron_run(queue: Queue, rq_server: Server, tmp_path: Path) -> None:
    """The schedule has four jobs, which are due at the start; one of them fails."""
    arguments = ["-m", "rq.cli", "cron", "tests.cron_config", "--url", rq_server.url]
    finished, failed = queue.finished_job_registry, queue.failed_job_registry

    with Tool(tmp_path, *arguments, ready_text=""):
        wait_until(lambda: finished.count >= 3 and failed.count >= 1, what="four jobs")

    jobs = [Job.fetch(job_id, queue.connection) for job_id in finished.get_job_ids()]
    assert {job.return_value() for job in jobs} == {
        None,
        "Hi there, Stranger!",
        "Hi there, RQ Cron!",
    }


def test_the_commands_of_rq_work(worker: RQWorkerProcess, queue: Queue, rq_server: Server) -> None:
    """`rq suspend`, `requeue`, `info` and `resume`, as an operator uses them after a failure."""
    job = queue.enqueue(DIVIDE_BY_ZERO, 1)
    failure_of(job)
    run_rq(rq_server, "suspend")
    worker.wait_for("RQ is suspended")

    run_rq(rq_server, "requeue", "--queue", "default", "--all")

    info = run_rq(rq_server, "info", "--raw")
    assert "queue default 1, 0 executing, 0 finished, 0 failed" in info
    assert re.search(rf"{worker.children()[0]}\):? suspended default", info)
    run_rq(rq_server, "resume")
    wait_until(lambda: outcomes(job) == ["FAILED"] * 2, what="a second run")


def test_the_dashboard_shows_what_is_true(
    worker: RQWorkerProcess, queue: Queue, dashboard: httpx.Client
) -> None:
    """Queues, workers and a job in each state; and its button requeues a failed job."""

    def data(path: str) -> Any:
        return dashboard.get(f"/0/data/{path}.json").raise_for_status().json()

    jobs = {
        "finished": queue.enqueue(HELLO),
        "failed": queue.enqueue(DIVIDE_BY_ZERO, 1),
        "started": queue.enqueue(SLEEP, 600, "pid", job_timeout=-1),
        "queued": queue.enqueue(HELLO),
    }
    wait_until(lambda: queue.connection.get("pid"), what="the long job")

    (counts,) = data("queues")["queues"]
    assert (counts["name"], counts["count"]) == ("default", 1)
    for state, job in jobs.items():
        assert state == "queued" or counts[f"{state}_job_registry_count"] == 1
        assert [one["id"] for one in data(f"jobs/default/{state}/8/asc/1")["jobs"]] == [job.id]
        assert data(f"job/{job.id}")["status"] == state
    assert data(f"job/{jobs['finished'].id}")["result"] == "Hi there, Stranger!"
    assert "ZeroDivisionError" in data(f"job/{jobs['failed'].id}")["exc_info"]
    (seen,) = data("workers")["workers"]
    assert (seen["pid"], seen["queues"]) == (worker.children()[0], ["default"])
    assert (seen["state"], seen["current_job"]["job_id"]) == ("busy", jobs["started"].id)
    assert (seen["successful_job_count"], seen["failed_job_count"]) == (1, 1)
    for page in ("queues", "workers", "jobs", f"job/{jobs['started'].id}"):
        dashboard.get(f"/0/view/{page}", follow_redirects=True).raise_for_status()

    dashboard.post(f"/job/{jobs['failed'].id}/requeue").raise_for_status()
    send_stop_job_command(queue.connection, jobs["started"].id)

    wait_for_status(jobs["started"], "stopped")
    wait_until(lambda: outcomes(jobs["failed"]) == ["FAILED"] * 2, what="a second run")
    wait_until(lambda: data("workers")["workers"][0]["state"] == "idle", what="an idle worker")
    assert data("workers")["workers"][0]["current_job"] == "idle"
