"""`coordq why`, `show`, `list`, `top`, `cancel` and `retry` know RQ's jobs."""

from __future__ import annotations

import json
import os
import pickle
import subprocess
import sys
import zlib
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import redis
from rich.console import Console
from rq import Queue, Retry, SimpleWorker
from rq.job import JobStatus
from rq.serializers import JSONSerializer
from rq.suspension import suspend

import coordq
from coordq.base.ids import new_id
from coordq.engine import keys as coordq_keys
from coordq.integrations.rq.calls import RQQueueKeys, claim_job, task_spec
from coordq.interfaces.cli.views.live import TerminalDashboard
from coordq.work.tasks.calls.heartbeat import release
from tests.fixtures.commands import Shell
from tests.integrations.rq.stepped_worker import SteppedWorker
from tests.integrations.rq.support import (
    NewWorker,
    PlainRQProcess,
    failure_of,
    result_of,
    task_id,
    wait_for_run,
    wait_for_status,
)
from tests.interfaces.test_cli_fleet_state import add_worker
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient

HOUR = timedelta(hours=1)


@pytest.fixture
def shell(rq_server: Server, client: coordq.Client) -> Shell:
    return Shell(rq_server.url, client.namespace)


def wait_for_end(client: coordq.Client, task: str) -> None:
    wait_until(lambda: client.tasks.get(task).state.ended, what="the end of the task")


def test_a_queued_job_says_what_holds_it(shell: Shell, client: coordq.Client, queue: Queue) -> None:
    """It has no task yet, and each obstacle has its own remedy."""
    _, job, _ = (queue.enqueue("jobs.add", n, 1) for n in range(3))

    unserved = shell.line("why", job.id)
    client.queues.pause("rq:default")
    paused = client.tasks.why(job.id)
    suspend(queue.connection)

    assert "number 2 of 3. No worker serves that queue: start `coordq rq worker def" in unserved
    assert "`coordq queue resume rq:default`" in paused
    assert "`rq resume`" in shell.line("why", job.id)


def test_a_long_queue_is_not_searched_to_its_end(shell: Shell, queue: Queue) -> None:
    """No command may hold Redis for long."""
    queue.connection.rpush(queue.key, *range(10_000))

    assert "beyond the first 10000 of 10001" in shell.line("why", queue.enqueue("jobs.pid").id)


def test_jobs_that_wait_elsewhere_say_for_what(shell: Shell, queue: Queue) -> None:
    """Scheduled, deferred and canceled jobs are in no list."""
    later = queue.enqueue_in(HOUR, "jobs.pid")
    child = queue.enqueue("jobs.pid", depends_on=later)

    assert "due in" in shell.line("why", later.id)
    assert "No scheduler runs" in shell.line("why", later.id)
    assert f"{later.id} (scheduled)" in shell.line("why", child.id)
    later.cancel()
    assert "was canceled in RQ" in shell.line("why", later.id)
    assert "has to run again first" in shell.line("why", child.id)


def test_a_rate_limited_job_names_its_limit(shell: Shell, queue: Queue) -> None:
    """It is in no queue until another job has ended."""
    limit = pytest.importorskip("rq.rate_limit").RateLimit("api", 1)

    _, job = (queue.enqueue("jobs.pid", rate_limit=limit) for _ in range(2))

    assert "rate limit 'api'" in shell.line("why", job.id)


def test_a_job_runs_is_stopped_and_runs_again(
    shell: Shell, client: coordq.Client, queue: Queue, new_worker: NewWorker
) -> None:
    """`cancel` and `retry` act on the task of a job that a coordq worker has taken."""
    job, behind = queue.enqueue("jobs.gated"), queue.enqueue("jobs.add", 1, 2)
    later = queue.enqueue_in(HOUR, "jobs.pid")
    new_worker("--processes", "1")
    wait_for_run(job)

    assert "It is running on" in shell.line("why", job.id)
    wait_until(lambda: "has 1 coordq worker" in shell.line("why", behind.id), what="a heartbeat")
    wait_until(lambda: "A scheduler runs" in shell.line("why", later.id), what="a scheduler")
    assert "cancellation requested" in shell.line("cancel", job.id)
    wait_for_end(client, task_id(job))
    assert (
        shell.line("why", job.id) == f"It was stopped. Run it again with `coordq retry {job.id}`."
    )
    queue.connection.set("gate", 1)
    shell.line("retry", job.id)
    assert result_of(job) == 2
    assert "It has finished" in shell.line("why", job.id)


def test_ended_tasks_are_shown_as_their_jobs(
    shell: Shell, client: coordq.Client, queue: Queue, new_worker: NewWorker
) -> None:
    """A retry is no cancellation, and a failure has its function and its error."""
    retried = queue.enqueue("jobs.fail", retry=Retry(1, interval=3600))
    failed = queue.enqueue("jobs.fail", description="the report")
    gone = queue.enqueue("jobs.add", 1, 2, result_ttl=0)
    new_worker("--processes", "1")
    (ended,) = wait_until(lambda: client.tasks.list(state="succeeded"), what="the last job")
    with (console := Console(width=200)).capture() as top:
        console.print(TerminalDashboard(client).draw())

    rows = [(one["id"], one["state"], one["name"]) for one in shell.json("list")]
    assert rows == [
        (retried.id, "scheduled", "jobs.fail"),
        (failed.id, "failed", "jobs.fail"),
        (ended.id, "succeeded", "jobs.add"),
    ]
    totals = [one.total for one in client.history.stats()]
    assert sum(total.retries for total in totals) == 1
    assert sum(total.cancelled for total in totals) == 0
    assert shell.json("list", "-n", "jobs.add", "-q", "default")[0]["args"]["task"] == ended.id
    assert "is scheduled to run again" in shell.json("show", task_id(retried))["why"]
    assert "It failed: ValueError: no. Run it again" in shell.line("why", task_id(failed))
    assert 'raise ValueError("no")' in shell("show", failed.id).stdout
    assert f"{gone.id} has expired" in shell.line("why", ended.id)
    assert "coordq list --name" in shell("show", gone.id).stderr
    assert all(text in top.get() for text in (failed.id, "jobs.fail", "the report"))


def test_an_interrupted_job_waits_for_a_coordq_worker(
    shell: Shell, client: coordq.Client, queue: Queue
) -> None:
    """RQ has it as started, though nothing runs it; and RQ's own workers will not."""
    job = queue.enqueue("jobs.pid")
    keys = RQQueueKeys(task_spec("rq:default", attempts=3), "default", queue.key, "rq:wip:default")
    options: Any = {"lease_ms": 60_000, "job_prefix": "rq:job:", "suspended_key": "rq:suspended"}
    claim = client.engine.run(claim_job(new_id(), [keys], claimant="w", **options)).claim
    assert claim is not None
    client.engine.run(release(0, [claim.key], reason="crash"))

    assert "waits to run again. Only a coordq worker can" in shell.line("why", job.id)
    assert ".cancel()` keeps it from running again" in shell("cancel", job.id).stderr
    client.tasks.cancel(claim.id)
    assert "as abandoned" in shell.line("why", job.id)


@pytest.mark.integration
def test_jobs_on_a_worker_of_rq_point_to_rq(
    shell: Shell, queue: Queue, rq_server: Server, tmp_path: Path
) -> None:
    """They have no task, so coordq explains them but cannot change them."""
    failed, running, queued = (queue.enqueue(f"jobs.{one}") for one in ("fail", "gated", "pid"))
    with PlainRQProcess(tmp_path, rq_server.url, "--name", "old"):
        failure_of(failed)
        wait_for_run(running)

        assert "on RQ's worker old." in shell.line("why", running.id)
        assert "RQ lists 1 worker" in shell.line("why", queued.id)
        assert f"`rq requeue --queue default {failed.id}`" in shell.line("why", failed.id)
        assert "rq requeue" in shell("retry", failed.id).stderr
        assert "send_stop_job_command" in shell("cancel", running.id).stderr
        assert ".cancel()" in shell("cancel", queued.id).stderr
        queue.connection.set("gate", 1)
        wait_for_status(queued, "finished")


def test_list_and_top_have_the_backlog_of_rq(
    shell: Shell, client: coordq.Client, queue: Queue
) -> None:
    """Most jobs have no task. The function is found also behind a description of the user's."""
    own = client.tasks.enqueue("crawl").id
    pickled = queue.enqueue("jobs.add", 1, 2, description="a sum").id
    later = queue.enqueue_in(HOUR, "jobs.pid").id
    other = Queue("my mail", connection=queue.connection, serializer=JSONSerializer)
    as_json = other.enqueue("jobs.add", 1, 2, description="another").id

    def ids(*words: str) -> list[str]:
        return [one["id"] for one in shell.json("list", *words)]

    assert ids() == [own, pickled, as_json, later]
    assert ids("--limit", "2") == [own, pickled]
    cursor = shell("list", "--limit", "2").stderr.split()[-1]
    assert ids("--cursor", cursor) == [as_json, later]
    assert ids("--name", "jobs.add") == [pickled, as_json]
    assert ids("--queue", "default") == [own, pickled, later]
    assert ids("--queue", "rq:default", "--state", "scheduled") == [later]
    assert ids("--queue", "my mail") == [as_json]
    assert "a sum" in shell("list").stdout
    (shown,) = (one for one in shell.json("top")["queues"] if one["name"] == "rq:default")
    assert (shown["ready"], shown["scheduled"]) == (1, 1)
    assert shown["oldest_ready_ms"] is not None


def test_a_job_that_is_found_twice_is_listed_once(shell: Shell, queue: Queue) -> None:
    """That happens when it moves from one of RQ's keys to another while the list is read."""
    job = queue.enqueue_in(HOUR, "jobs.pid")
    queue.push_job_id(job.id)

    assert [one["id"] for one in shell.json("list")] == [job.id]


class MakesFolder:
    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.path),)


def test_hostile_jobs_harm_only_themselves(shell: Shell, queue: Queue, tmp_path: Path) -> None:
    """Nothing is unpickled or unpacked in full, and no control character reaches the terminal."""
    connection, trap = queue.connection, tmp_path / "unpickled"
    datas = [pickle.dumps(MakesFolder(trap)), b"\x80" * 50_000_000, b'["\\ud800"', b"\x80\x04X\xff"]
    statuses = ["failed", "scheduled", "deferred", "started", "queued", "\x1b[2J"]
    fields = ("origin", "description", "enqueued_at", "dependency_ids", "coordq_task")
    for at, status in enumerate(statuses):
        bad: Any = dict.fromkeys(fields, b"\x1b[2J\xff") | {"status": status}
        connection.hset(f"rq:job:{at}", mapping=bad | {"data": zlib.compress(datas[at % 4], 1)})
    connection.xadd("rq:results:0", {"exc_string": "???a"})
    connection.zadd(b"rq:scheduled:\x1b[2J\xef\xbf\xbd", {"1": float("inf")})
    connection.mset({"rq:job:text": 1, "rq:queue:text": 1})
    connection.sadd("rq:queues", "rq:queue:text", b"\xff")
    connection.rpush(queue.key, *range(6), "text", "missing", b"\xff")
    good = queue.enqueue("jobs.pid")

    commands = [(word, str(at)) for word in ("why", "show") for at in range(6)]
    results = [shell(*words) for words in (*commands, ("top",), ("list", "--json"), ("list",))]

    assert [one.exit_code for one in results] == [0] * len(results)
    assert not any("\x1b" in one.stdout for one in results)
    assert good.id in results[-1].stdout
    assert not trap.exists()


def test_rq_is_mentioned_only_where_it_is(
    shell: Shell, queue: Queue, connection: redis.Redis, rq_server: Server
) -> None:
    """Without RQ, or without the right to read its keys, the commands are as they were."""
    without = shell("why", "nope")
    job = queue.enqueue("jobs.pid")
    connection.execute_command("ACL", "SETUSER", "own", "on", ">pw", "+@all", "~cq:*")
    limited = {"COORDQ_URL": rq_server.url.replace("://", "://own:pw@")}

    assert "is not a task id" in without.stderr
    assert "no RQ job" in shell("show", "nope").stderr
    assert "is not a task id" in shell("why", job.id, **limited).stderr
    assert shell("list", "--json", **limited).stdout == "[]\n"
    assert shell("top", **limited).exit_code == 0


@pytest.mark.integration
def test_the_commands_honour_the_prefix_and_need_no_rq(queue: Queue, rq_server: Server) -> None:
    """An operator's machine has neither rq nor the application."""
    job = queue.enqueue("jobs.pid")
    queue.connection.rename(job.key, f"shop:job:{job.id}")
    queue.connection.rename(queue.key, "shop:queue:default")
    queue.connection.sadd("shop:queues", "shop:queue:default")
    code = (
        "import sys, runpy; sys.modules['rq'] = None; runpy.run_module('coordq', None, '__main__')"
    )

    for words, expected in ((["list"], "shop:default"), (["show", job.id], "number 1 of 1")):
        command = [sys.executable, "-c", code, "--url", rq_server.url, *words]
        output = subprocess.check_output(command, env=os.environ | {"RQ_KEY_PREFIX": "shop"})
        assert expected in output.decode()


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


@pytest.mark.parametrize(
    ("status", "why", "cancel", "retry"),
    [
        ("queued", "No worker serves", "cancel it with `Job.fetch(", "only failed or stopped"),
        ("scheduled", "but with no time", "cancel it with `Job.fetch(", "only RQ can enqueue it"),
        ("started", "which is gone", "send_stop_job_command", "only failed or stopped"),
        ("finished", "It has finished", "nothing to cancel", "only failed or stopped"),
        (
            "stopped",
            "was stopped. Run it again with `rq requeue",
            "nothing to cancel",
            "use `rq requeue",
        ),
    ],
)
def test_a_job_without_a_task_is_left_to_rq(
    shell: Shell, queue: Queue, *, status: str, why: str, cancel: str, retry: str
) -> None:
    """Since coordq cannot change such a job, it says what RQ offers instead."""
    job = queue.enqueue("jobs.pid")
    job.set_status(JobStatus(status))

    assert why in shell.line("why", job.id)
    assert cancel in shell("cancel", job.id).stderr
    assert retry in shell("retry", job.id).stderr


def test_a_running_job_is_explained_and_cancelled_by_its_task(
    shell: Shell, client: coordq.Client, queue: Queue, stepped: Stepped
) -> None:
    """A user may have the id of the job or that of the task, and both must work."""
    job = queue.enqueue("jobs.pid")
    task = stepped().take()

    assert shell.line("why", task).startswith(f"RQ's job {job.id}: It is running on")
    shell.line("cancel", job.id)
    assert client.tasks.get(task).cancel_requested


def test_a_failed_job_is_shown_and_retried_by_its_task(
    shell: Shell, client: coordq.Client, queue: Queue, stepped: Stepped
) -> None:
    """The id of the job is enough to find the error, retry, and see what holds the retry up."""
    job = queue.enqueue("jobs.fail")
    stepped().run_all()
    assert shell.line("why", job.id).endswith(f"no. Run it again with `coordq retry {job.id}`.")
    assert 'raise ValueError("no")' in shell("show", job.id).stdout
    assert "\nended\t" in shell("show", job.id).stdout
    assert shell.json("show", job.id)["function"] == "jobs.fail"
    assert "nothing to cancel" in shell("cancel", job.id).stderr

    shell.line("retry", job.id)

    assert shell.line("why", job.id).startswith("It was retried, and it waits to run again. Only")
    assert "keeps it from running again" in shell("cancel", job.id).stderr
    client.queues.pause("rq:default")
    assert "coordq queue resume" in shell.line("why", job.id)
    suspend(queue.connection)
    assert "rq resume" in shell.line("why", job.id)


def test_the_task_of_an_earlier_run_is_not_that_of_the_job(
    shell: Shell, queue: Queue, stepped: Stepped
) -> None:
    """A retry would otherwise revive a run that RQ has since replaced."""
    job = queue.enqueue("jobs.fail")
    stepped().run_all()
    queue.connection.hset(job.key, "enqueued_at", "2099-01-01T00:00:00.000000Z")

    assert "coordq has no task for that run" in shell("retry", job.id).stderr


@pytest.mark.parametrize(
    ("function", "retry", "words"),
    [
        ("jobs.pid", None, "Its task: It succeeded"),
        ("jobs.fail", None, "It had failed: no"),
        ("jobs.fail", Retry(1, interval=3600), "an earlier run of it (rq-retried)"),
    ],
)
def test_a_task_still_tells_of_a_job_that_is_gone(
    shell: Shell, queue: Queue, stepped: Stepped, *, function: str, retry: Retry | None, words: str
) -> None:
    """RQ expires and deletes jobs, and people ask about them afterwards."""
    job = queue.enqueue(function, retry=retry)
    stepped().run_all()
    task = task_id(job)
    queue.connection.delete(job.key)

    assert words in shell.line("why", task)


def test_runs_are_listed_as_their_jobs_and_only_the_last_of_each(
    shell: Shell, client: coordq.Client, queue: Queue, stepped: Stepped
) -> None:
    """Users know RQ's ids and function names, and a retried job is still one job to them."""
    retried = queue.enqueue("jobs.fail", retry=Retry(1, interval=3600))
    failed = queue.enqueue("jobs.fail", description="the report")
    queue.enqueue("jobs.add", 1, 2, result_ttl=0)
    stepped().run_all()
    (ended,) = client.tasks.list(state="succeeded")

    assert [(one["id"], one["name"]) for one in shell.json("list")] == [
        (retried.id, "jobs.fail"),
        (failed.id, "jobs.fail"),
        (ended.id, "jobs.add"),
    ]
    assert "is scheduled to run again, due in" in shell.json("show", task_id(retried))["why"]
    assert shell.json("list", "--tenant", "acme") == []


def test_the_backlog_is_listed_in_pages_and_by_time(shell: Shell, queue: Queue) -> None:
    """Ids of expired jobs at the head of a queue must not use up the limit."""
    queue.connection.rpush(queue.key, "expired", "deleted")
    job = queue.enqueue("jobs.pid")

    assert [one["id"] for one in shell.json("list", "--limit", "1")] == [job.id]
    assert shell.json("list", "--until", "1h") == []


def test_an_overdue_job_says_whether_a_scheduler_runs(shell: Shell, queue: Queue) -> None:
    """Whether to start a scheduler is the first question about a late job."""
    job = queue.enqueue_at(datetime(2020, 1, 1, tzinfo=UTC), "jobs.pid")
    queue.connection.set("rq:scheduler-lock:default", "one")
    assert " ago. A scheduler runs" in shell.line("why", job.id)


def test_workers_of_rq_are_named_while_they_live(shell: Shell, queue: Queue) -> None:
    """RQ's own workers may serve the queue too, and its set of them keeps expired ones."""
    worker = SimpleWorker([queue], name="old", connection=queue.connection)
    worker.register_birth()
    queue.connection.sadd("rq:workers:default", "rq:worker:expired")
    started, queued = (queue.enqueue("jobs.pid") for _ in range(2))
    worker.prepare_job_execution(started)

    assert "on RQ's worker old. It has no lease" in shell.line("why", started.id)
    assert "RQ lists 1 worker for it" in shell.line("why", queued.id)


@pytest.mark.parametrize(
    ("finished", "waiting", "words"),
    [
        (1, 0, "waits for no unfinished job"),
        (100, 0, "waits for no unfinished job"),
        (101, 0, "until 101 other jobs have finished"),
        (1, 5, "5 (expired or deleted). Ask"),
        (0, 6, "4 (expired or deleted) and more."),
        (99, 2, "99 (expired or deleted) and more."),
    ],
)
def test_a_deferred_job_names_a_few_of_the_jobs_that_it_waits_for(
    shell: Shell, queue: Queue, finished: int, waiting: int, words: str
) -> None:
    """A job may have any number of dependencies, and the answer must stay short and cheap."""
    job = queue.enqueue("jobs.pid")
    ids = json.dumps([str(number) for number in range(finished + waiting)])
    with queue.connection.pipeline() as transaction:
        for number in range(finished):
            transaction.hset(f"rq:job:{number}", "status", "finished")
        transaction.hset(job.key, mapping={"status": "deferred", "dependency_ids": ids})
        transaction.execute()

    assert words in shell.line("why", job.id)


@pytest.mark.parametrize(
    ("description", "name"), [("jobs.add(1, 2)", "jobs.add"), ("a sum (daily)", "rq.job")]
)
def test_a_job_with_much_data_is_named_by_its_description(
    shell: Shell, queue: Queue, description: str, name: str
) -> None:
    """A list should not load large arguments only to learn the name of a function."""
    queue.enqueue("jobs.note", os.urandom(270_000), description=description)
    assert [one["name"] for one in shell.json("list")] == [name]


def test_only_workers_that_take_jobs_from_its_queue_count(
    shell: Shell, client: coordq.Client, queue: Queue, stepped: Stepped
) -> None:
    """A draining worker, or one for coordq's queue of the same name, will never take the job."""
    interrupted, queued = (queue.enqueue("jobs.pid") for _ in range(2))
    worker = stepped()
    worker.take()
    worker.crash()
    add_worker(client, "w1", queues=["rq:default"])
    add_worker(client, "w2", queues=["rq:default"], state="draining")
    add_worker(client, "w3", queues=["default"])

    assert shell.line("why", queued.id).endswith("the queue has 1 coordq worker.")
    assert shell.line("why", interrupted.id).endswith("It is ahead of the queued jobs.")
    assert "\nstarted\t" not in shell("show", queued.id).stdout
    client.fleet.set_read_only(on=True)
    assert "while the fleet is read-only" in shell.line("why", queued.id)


@pytest.mark.parametrize("args", [{}, {"job": 7}])
def test_a_task_that_only_has_the_name_of_a_job_is_an_ordinary_one(
    shell: Shell, client: coordq.Client, queue: Queue, args: dict[str, int]
) -> None:
    """Anyone can enqueue a task named `rq.job`, with any arguments."""
    queue.enqueue("jobs.pid")
    task = ShardClient(client.engine).enqueue("rq.job", args)
    assert shell.line("why", task).startswith("No worker is alive")
