"""RQ's jobs on a server that lacks the commands which managed services disable."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest
import redis
from rq import Queue

from tests.integrations.rq.support import NewWorker, result_of
from tests.redis_users import add_user, denials
from tests.servers import ManagedServer, Server


def test_scheduled_jobs_run_without_the_command_script(
    new_worker: NewWorker, server_binary: Path
) -> None:
    """RQ takes the lock of its scheduler with a script of its own."""
    with (
        ManagedServer(server_binary) as server,
        redis.Redis.from_url(server.url, protocol=2) as connection,
    ):
        job = Queue(connection=connection).enqueue_in(timedelta(), "jobs.add", 1, 2)
        new_worker(url=server.url)

        assert result_of(job) == 3


@pytest.mark.long
def test_jobs_run_under_the_user_of_coordq_acl(
    new_worker: NewWorker, rq_server: Server, connection: redis.Redis
) -> None:
    """Only what redis-py and RQ tell and ask about their connections is denied."""
    url = add_user(rq_server, "writer", "main", "--rq")
    with redis.Redis.from_url(url) as restricted:
        queue = Queue(connection=restricted)
        first = queue.enqueue_in(timedelta(), "jobs.add", 1, 2)
        second = queue.enqueue("jobs.add", 3, 4, depends_on=first)
        new_worker(url=url)

        assert result_of(second) == 7
    assert connection.hget(first.key, "status") == b"finished"
    assert set(denials(rq_server, "main")) <= {"client|setinfo", "client|info", "client|list"}
