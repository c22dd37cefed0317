"""`coordq rq move` turns jobs into tasks, loses and repeats none, and leaves the rest as it is."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
import rq
from click.testing import CliRunner, Result
from rq import Callback, Queue, Repeat, Retry, Webhook
from rq.job import Job
from rq.scheduler import RQScheduler
from rq.serializers import DefaultSerializer, JSONSerializer, resolve_serializer

import coordq
from coordq.engine import scripts
from coordq.errors import Conflict
from coordq.integrations.rq.calls import SEARCH_MAX, StoredRQJob, move_job
from coordq.integrations.rq.job_converter import JobConverter
from coordq.integrations.rq.queue_mover import job_keys
from coordq.interfaces.cli.root import cli
from coordq.testing import run_burst
from tests.integrations.rq.application import rewritten
from tests.integrations.rq.support import APPLICATION, PlainRQProcess
from tests.proxy import LossyProxy
from tests.redis_users import add_user
from tests.servers import Server
from tests.waiting import wait_until

ECHO = "rewritten.echo"
Move = Callable[..., dict[str, Any]]


def words(url: str, *arguments: str, queue: str = "default") -> list[str]:
    return ["rq", "move", queue, "--to", "new", "--url", url, *arguments]


def run(arguments: list[str]) -> Result:
    return CliRunner().invoke(cli, arguments)


@pytest.fixture(autouse=True)
def _in_application(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(APPLICATION)
    monkeypatch.setattr(sys, "path", [*sys.path])  # the command adds its folder


@pytest.fixture
def move(rq_server: Server) -> Move:
    """Runs the command, and returns its report."""

    def report(*arguments: str, url: str = rq_server.url) -> dict[str, Any]:
        done = run(words(url, "--json", *arguments))
        assert done.exit_code == 0, done.output
        return dict(json.loads(done.stdout))

    return report


def tasks(client: coordq.Client) -> dict[str, coordq.Task]:
    """The tasks by RQ's id, oldest first. No job may have two."""
    found = sorted(client.tasks.list(queue="new", limit=5000), key=lambda task: task.id)
    by_job = {task.spec.headers["rq-job-id"]: task for task in found}
    assert len(by_job) == len(found)
    return by_job


def reasons(report: dict[str, Any]) -> dict[str, str]:
    return {job["id"]: job["reason"] for job in report["staying"]}


def dump(connection: Any) -> dict[bytes, object]:
    """All data. The DUMP of a hash may change when it is read."""
    return {
        key: connection.hgetall(key) if connection.type(key) == b"hash" else connection.dump(key)
        for key in connection.scan_iter()
    }


def enqueue_many(queue: Queue, count: int) -> list[str]:
    data = [queue.prepare_data(ECHO, (number,)) for number in range(count)]
    return [job.id for job in queue.enqueue_many(data)]


@pytest.mark.long
def test_jobs_keep_their_order(queue: Queue, client: coordq.Client, move: Move) -> None:
    """Also across pages; nothing of a moved job is left in RQ."""
    ids = enqueue_many(queue, 1100)

    report = move()

    assert (report["queued"], report["tasks"], report["staying"]) == (1100, {"echo": 1100}, [])
    moved = tasks(client)
    assert list(moved) == ids
    assert client.tasks.get(moved[ids[0]].id).args == {"value": 0}
    assert client.tasks.get(moved[ids[7]].id).position == 7
    assert queue.connection.keys("rq:*") == [b"rq:queues"]


def test_a_task_has_the_options_of_its_job(queue: Queue, client: coordq.Client, move: Move) -> None:
    """A job that has used a retry gets only those that are left, with their intervals."""
    retry = Retry(max=3, interval=[10, 20, 30])
    job = queue.enqueue(ECHO, 1, other=2, job_timeout=7, result_ttl=99, ttl=1000, retry=retry)
    queue.connection.hset(job.key, "retries_left", "2")
    queue.connection.expire(job.key, 500)
    plain = queue.enqueue(ECHO, 1, job_timeout=-1, result_ttl=-1)
    at = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    later = queue.enqueue_at(at, ECHO, 1, ttl=30)

    assert move()["scheduled"] == 1

    first, second, third = (
        client.tasks.get(tasks(client)[one.id].id) for one in (job, plain, later)
    )
    assert first.args == {"value": 1, "other": 2}
    assert (first.spec.timeout_ms, first.spec.result_ttl, first.max_attempts) == (7000, 99, 3)
    assert first.spec.backoff == coordq.Backoff.steps([20, 30])
    assert 400_000 < first.spec.expires_ms <= 500_000
    assert (second.spec.timeout_ms, second.max_attempts, second.spec.expires_ms) == (0, 1, 0)
    assert (second.spec.result_ttl or 0) > 365 * 86400
    assert (third.state, third.spec.expires_ms) == ("scheduled", 30_000)
    assert third.due_in_ms == pytest.approx(86_400_000, abs=100_000)
    assert queue.scheduled_job_registry.get_job_ids() == []


def test_a_task_function_gives_name_and_types(
    queue: Queue, client: coordq.Client, move: Move
) -> None:
    """The context is no argument, and a date arrives since the hint asks for one."""
    job = queue.enqueue("rewritten.weekday", date(2027, 1, 1), 10)

    move()
    run_burst(client, rewritten.agent)

    task = client.tasks.get(tasks(client)[job.id].id)
    assert (task.name, task.priority, task.max_attempts) == ("calendar.weekday", "high", 4)
    assert task.result == f"{job.id} 14"


def enqueue_unmovable(queue: Queue) -> dict[str, str]:
    """Jobs that must stay, each with a word of its reason, and between them jobs that need not."""
    echo, connection = partial(queue.enqueue, ECHO), queue.connection
    makers: list[tuple[str, Callable[[], Job]]] = [
        ("arguments", lambda: echo({1, 2})),
        ("arguments", lambda: echo([(1, 2)])),
        ("arguments", lambda: echo({1: 2})),
        ("arguments", lambda: echo(1, 2, 3)),
        ("arguments", lambda: echo("x" * 2**21, description="large")),
        ("arguments", lambda: queue.enqueue("rewritten.weekday", "Friday")),
        ("callback", lambda: echo(1, on_failure=Callback(ECHO))),
        ("webhook", lambda: echo(1, webhooks=[Webhook("http://localhost", "failed")])),
        ("depend", lambda: echo(1, job_id="parent")),
        ("repeats", lambda: echo(1, repeat=Repeat(times=2))),
        ("group", lambda: queue.enqueue_many([queue.prepare_data(ECHO, (1,))], group_id="g")[0]),
        ("meta", lambda: echo(1, meta={"a": 1})),
        ("method", lambda: queue.enqueue(Path().exists)),
        ("imported", lambda: queue.enqueue("rewritten.missing")),
        ("be a task", lambda: queue.enqueue("rewritten.many", 1)),
        ("be a task", lambda: queue.enqueue("os.getpid")),
        ("options", lambda: echo(1, retry=Retry(max=20_000))),
        ("damaged", lambda: echo(1, job_id="bytes")),
        ("damaged", lambda: echo(1, job_id="text")),
        ("deleted", lambda: echo(1, job_id="gone")),
        *[("more than once", lambda: echo(1, job_id="twice"))] * 2,
    ]
    if hasattr(rq, "RateLimit"):
        makers.append(("rate limit", lambda: echo(1, rate_limit=rq.RateLimit("api", 1))))
    expected = {}
    for word, make in makers:
        expected[make().id] = word
        echo(0)
    echo(1, depends_on="parent")
    connection.hset("rq:job:bytes", "data", "x")
    connection.set("rq:job:text", "x")
    connection.delete("rq:job:gone")
    return expected


def test_what_cannot_be_moved_stays_in_its_order(
    queue: Queue, client: coordq.Client, move: Move, rq_server: Server
) -> None:
    """Each such job is named with its reason, and a dry run says the same without any change."""
    expected = enqueue_unmovable(queue)
    queue.connection.zadd(queue.started_job_registry.key, {"running:1": 1})
    order, before = queue.get_job_ids(), dump(queue.connection)

    predicted, text = move("--dry-run"), run(words(rq_server.url, "--dry-run")).stdout
    assert dump(queue.connection) == before
    report = move()

    assert predicted == {**report, "dry_run": True}
    assert list(reasons(report)) == list(expected)
    assert [one for one in report["staying"] if expected[one["id"]] not in one["reason"]] == []
    assert queue.get_job_ids() == [one for one in order if one in expected]
    assert list(tasks(client)) == [one for one in order if one not in expected]
    assert (report["deferred"], report["started"]) == (1, 1)
    assert "  has jobs that depend on it: 1\n    parent  rewritten.echo(1)\n" in text


def test_a_full_queue_leaves_the_rest(queue: Queue, client: coordq.Client, move: Move) -> None:
    """The bound of the target holds, and a dry run knows it."""
    client.queues.set("new", max_backlog=2)
    ids = enqueue_many(queue, 4)

    predicted, report = move("--dry-run"), move()

    assert predicted == {**report, "dry_run": True}
    assert list(tasks(client)) == ids[:2]
    assert list(reasons(report)) == queue.get_job_ids() == ids[2:]


def test_a_due_job_is_left_to_a_scheduler(queue: Queue, client: coordq.Client, move: Move) -> None:
    """RQ's scheduler may have read the job, and would write it back after the move."""
    due, later = (queue.enqueue_in(timedelta(hours=hours), ECHO, 1) for hours in (0, 1))
    queue.connection.set(RQScheduler.get_locking_key(queue.name), "somebody")

    predicted, report = move("--dry-run"), move()

    assert predicted == {**report, "dry_run": True}
    assert list(reasons(report)) == [due.id]
    assert list(tasks(client)) == [later.id]


def test_json_never_unpickles(
    connection: redis.Redis, client: coordq.Client, move: Move, tmp_path: Path
) -> None:
    """Neither arguments nor meta: a pickle can run any code."""
    trap = rewritten.TouchedWhenUnpickled(tmp_path / "unpickled")
    pickled = Queue(connection=connection).enqueue(ECHO, trap)
    json_queue = Queue(connection=connection, serializer=JSONSerializer)
    good, with_meta = json_queue.enqueue(ECHO, 1), json_queue.enqueue(ECHO, 1)
    connection.hset(with_meta.key, "meta", DefaultSerializer.dumps(trap))

    report = move("--serializer", "json")

    assert not trap.path.exists()
    assert list(reasons(report)) == [pickled.id, with_meta.id]
    assert list(tasks(client)) == [good.id]


CHANGES: dict[str, Callable[[Any, Job], object]] = {
    "taken": lambda connection, _: connection.lpop("rq:queue:default"),
    "new field": lambda connection, job: connection.hset(job.key, "meta", "x"),
    "other value": lambda connection, job: connection.hset(job.key, "timeout", "1"),
    "dependent": lambda connection, job: connection.sadd(job.dependents_key, "child"),
    "deleted": lambda connection, job: connection.delete(job.key),
    "too far": lambda connection, _: connection.lpush("rq:queue:default", *range(SEARCH_MAX)),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_job_that_changed_after_it_was_read_stays(
    queue: Queue, client: coordq.Client, change: str
) -> None:
    """The script decides, so nothing can happen between its check and the move."""
    job, connection = queue.enqueue(rewritten.echo, 1), queue.connection
    fields: Any = connection.hgetall(job.key)
    keys = job_keys(job.id.encode(), queue)
    stored = StoredRQJob(job.id.encode(), queue.key, None, "lock", fields, keys)
    request = JobConverter("new", resolve_serializer()).convert(stored, ttl_left_ms=-1)
    CHANGES[change](connection, job)
    before = dump(connection)

    with pytest.raises(Conflict):
        client.engine.run(move_job(stored, request))

    assert dump(connection) == before


def test_a_lost_reply_moves_a_job_once(
    queue: Queue, client: coordq.Client, move: Move, rq_server: Server
) -> None:
    """The repeated call finds its task, and reports the job as moved."""
    ids = enqueue_many(queue, 2)
    with LossyProxy(rq_server.port) as proxy:
        script = scripts.load("rq/move")
        queue.connection.script_load(script.source)
        proxy.drop_reply(script.sha.encode())

        report = move(url=proxy.url)

        assert proxy.dropped == 1
    assert (report["queued"], list(tasks(client))) == (2, ids)


def test_a_kill_and_a_racing_worker_lose_and_repeat_nothing(
    queue: Queue, client: coordq.Client, move: Move, rq_server: Server, tmp_path: Path
) -> None:
    """Each job has either run in RQ or become a task."""
    ids = enqueue_many(queue, 1000)
    with PlainRQProcess(tmp_path, rq_server.url, "-w", "rq.SimpleWorker"):
        wait_until(lambda: queue.finished_job_registry.count, what="a finished job")
        with subprocess.Popen([sys.executable, "-m", "coordq", *words(rq_server.url)]) as killed:
            wait_until(lambda: client.tasks.list(queue="new", limit=1), what="a task")
            killed.send_signal(signal.SIGKILL)
        move()
        wait_until(lambda: queue.count == 0, what="an empty queue")
        finished = queue.finished_job_registry
        wait_until(lambda: finished.count + client.queues.get("new").ready >= len(ids))
        wait_until(lambda: queue.started_job_registry.count == 0, what="no running job")

    assert sorted([*queue.finished_job_registry.get_job_ids(), *tasks(client)]) == sorted(ids)


def test_wrong_input_gets_a_sentence(queue: Queue, rq_server: Server) -> None:
    """A misspelled queue must not look like an empty one."""
    queue.enqueue(ECHO, 1)

    assert "did you mean 'default'" in run(words(rq_server.url, queue="defualt")).stderr
    assert "cannot be loaded" in run(words(rq_server.url, "--serializer", "no.such")).stderr
    assert "a Cluster and fake://" in run(words("fake://")).stderr


def test_a_user_without_the_keys_of_rq_is_told_so(rq_server: Server) -> None:
    """That is no outage, and repeating the command would not help."""
    done = run(words(add_user(rq_server, "writer", "main"), "--json"))

    assert "redis-access-denied" in done.output
    assert "--rq" in done.output
