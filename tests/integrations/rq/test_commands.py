"""The commands treat each run of an RQ job as a task."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from rq import Queue, Retry

import coordq
from coordq.engine import keys as coordq_keys
from tests.fixtures.commands import Shell
from tests.integrations.rq.stepped_worker import SteppedWorker
from tests.integrations.rq.support import (
    NewWorker,
    result_of,
    task_id,
    wait_for_run,
    wait_for_status,
)
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def shell(rq_server: Server, client: coordq.Client) -> Shell:
    return Shell(rq_server.url, client.namespace)


def wait_for_end(client: coordq.Client, task: str) -> None:
    wait_until(lambda: client.tasks.get(task).state.ended, what="the end of the task")


@pytest.mark.long
def test_top_shows_a_worker_as_busy_from_its_next_heartbeat(
    shell: Shell, queue: Queue, new_worker: NewWorker
) -> None:
    """Other counters are sent with every third one only."""
    new_worker()
    wait_for_run(queue.enqueue("jobs.gated"))
    seconds, micros = queue.connection.time()
    later_ms = seconds * 1000 + micros // 1000 + 500  # not a beat that was already on its way

    workers = coordq_keys.workers(coordq_keys.root("main", 0))
    wait_until(lambda: queue.connection.zcount(workers, later_ms, "+inf"), what="a heartbeat")

    header, row = (line.split("\t") for line in shell("top").stdout.splitlines()[-2:])
    assert row[header.index("busy")] == "1"


Stepped = Callable[..., SteppedWorker]


def test_a_job_is_stopped_and_retried_by_its_task(
    shell: Shell, client: coordq.Client, queue: Queue, new_worker: NewWorker
) -> None:
    """`cancel` and `retry` act on the job that a coordq worker has taken."""
    job = queue.enqueue("jobs.gated")
    new_worker("--processes", "1")
    wait_for_run(job)
    task = task_id(job)

    assert "It is running on" in shell.line("why", task)
    assert "cancellation requested" in shell.line("cancel", task)
    wait_for_end(client, task)
    wait_for_status(job, "stopped")
    queue.connection.set("gate", 1)
    shell.line("retry", task)
    assert result_of(job) == 2


def test_runs_are_listed_and_shown_as_tasks(shell: Shell, queue: Queue, stepped: Stepped) -> None:
    """The description and the id of the job tell the runs apart. A waiting job has no task."""
    failed = queue.enqueue("jobs.fail", description="the report")
    stepped().run_all()
    waiting = queue.enqueue("jobs.pid")

    (run,) = shell.json("list", "--queue", "rq:default")

    assert (run["id"], run["name"], run["state"]) == (task_id(failed), "rq.job", "failed")
    assert "the report" in shell("list").stdout
    assert shell.json("show", run["id"])["args"]["job"] == failed.id
    assert shell("show", waiting.id).exit_code == 3


def test_a_retry_by_rq_is_not_counted_as_a_cancellation(
    client: coordq.Client, queue: Queue, stepped: Stepped
) -> None:
    """Each of RQ's retries is a task of its own, and the task before it ends as cancelled."""
    queue.enqueue("jobs.fail", retry=Retry(1, interval=3600))
    stepped().run_all()

    totals = [one.total for one in client.history.stats()]

    assert sum(total.retries for total in totals) == 1
    assert sum(total.cancelled for total in totals) == 0
