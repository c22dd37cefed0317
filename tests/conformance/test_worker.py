"""A worker process does its work on every engine, also where a namespace is spread over shards."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from coordq import connect
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration

TASKS = 1000


def test_a_worker_finishes_all_tasks_though_a_child_is_killed(
    real_engine_url: str, namespace: str, tmp_path: Path
) -> None:
    """Claims, outcomes and crash recovery use the real connections of each engine."""
    with (
        connect(real_engine_url, namespace=namespace) as client,
        WorkerProcess(tmp_path, real_engine_url, namespace, processes=2, concurrency=20) as worker,
    ):
        client.tasks.enqueue_many([("echo", {"text": "x"})] * TASKS)
        wait_until(lambda: client.queues.get("default").succeeded > TASKS // 10, what="a start")

        worker.signal(signal.SIGKILL, pid=worker.children()[0])

        wait_until(lambda: client.queues.get("default").succeeded == TASKS, within=200, what="done")
        assert client.tasks.run("echo", {"text": "hi"}, wait_timeout=60) == "hi"
        assert client.queues.get("default").backlog == 0
