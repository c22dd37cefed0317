"""A worker with thousands of queues or task names asks Redis about a few of them at a time."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import redis

import coordq
from coordq import Client
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration

QUEUES = tuple((f"q{number}", None) for number in range(3000))
AGENT = """
from itertools import count
from coordq import Agent

agent, turns = Agent("clerk"), count()


async def turn() -> int:
    return next(turns)


for number in range({names}):
    agent.task(name=f"job-{{number}}")(turn)
"""


def clerk(folder: Path, url: str, namespace: str, *, names: int = 1, **how: Any) -> WorkerProcess:
    """A worker with one slot, whose tasks return in which turn they ran."""
    target = folder / "clerk.py"
    target.write_text(AGENT.format(names=names))
    settings = {"targets": (str(target),), "processes": 1, "concurrency": 1}
    return WorkerProcess(folder, url, namespace, **settings | how)


@pytest.mark.long
def test_queues_are_served_in_order(tmp_path: Path, redis_url: str, client: Client) -> None:
    """Also behind more paused queues than one claim names; and a burst ends only after the last."""
    for number in range(110):
        client.tasks.enqueue("job-0", queue=f"q{number}")
        client.queues.pause(f"q{number}")
    tasks = [client.tasks.enqueue("job-0", queue=f"q{number}") for number in range(2999, 110, -20)]

    with clerk(tmp_path, redis_url, client.namespace, queues=QUEUES, burst=True) as worker:
        assert worker.wait() == 0

    assert [task.describe().result for task in reversed(tasks)] == list(range(len(tasks)))


@pytest.mark.long
def test_priorities_hold_among_many_names(tmp_path: Path, redis_url: str, client: Client) -> None:
    """Also behind more unknown names than one page of the index has."""
    client.tasks.enqueue_many([(f"other-{number}", {}) for number in range(600)], priority="high")
    normal = client.tasks.enqueue_many([(f"job-{number}", {}) for number in range(150)])
    urgent = client.tasks.enqueue("job-599", priority="high")

    with clerk(tmp_path, redis_url, client.namespace, names=600, burst=True) as worker:
        assert worker.wait() == 0

    assert urgent.describe().result == 0
    assert {task.describe().state for task in normal} == {"succeeded"}


def test_an_idle_worker_is_woken(tmp_path: Path, new_server: Callable[..., Server]) -> None:
    """By a new task, a delay, a limit, a resume and the end of read-only, without a sweep."""
    url = new_server().url
    with (
        coordq.connect(url) as client,
        redis.Redis.from_url(url) as plain,
        clerk(tmp_path, url, client.namespace, queues=QUEUES),
    ):
        client.queues.pause("q2000")
        paused = client.tasks.enqueue("job-0", queue="q2000")
        client.tasks.run("job-0", queue="q2999", wait_timeout=20)
        plain.config_resetstat()

        client.tasks.run("job-0", queue="q1500", delay=0.05, wait_timeout=20)
        client.queues.resume("q2000")
        paused.result(20)
        client.limits.set("slow", rate="10/s", burst=1)
        for task in [
            client.tasks.enqueue("job-0", queue=f"q{n}", limits=["slow"]) for n in (7, 2500)
        ]:
            task.result(20)
        client.fleet.set_read_only(True)
        held = client.tasks.enqueue("job-0", queue="q900", force=True)
        wait_until(lambda: plain.info("clients")["blocked_clients"], what="an idle worker")
        client.fleet.set_read_only(False)
        held.result(20)

        calls: Any = plain.info("commandstats")
        assert calls["cmdstat_hget"]["calls"] < len(QUEUES) / 3
        assert "cmdstat_bzpopmin" not in calls


@pytest.mark.long
def test_a_worker_that_starts_on_a_full_redis_notices_a_resume(
    tmp_path: Path, new_server: Callable[..., Server]
) -> None:
    """It cannot create the stream of wake-ups then, and must not wait for its regular sweep."""
    server = new_server()
    with coordq.connect(server.url) as client:
        client.queues.pause("q2000")
        paused, first = (client.tasks.enqueue("job-0", queue=name) for name in ("q2000", "q1"))
        server.ask("CONFIG", "SET", "maxmemory", "1")

        with clerk(tmp_path, server.url, client.namespace, queues=QUEUES):
            first.result(20)
            client.queues.resume("q2000")

            assert paused.result(20) == 1
