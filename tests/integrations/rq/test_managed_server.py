"""RQ's jobs on a server that lacks the commands which managed services disable."""

from __future__ import annotations

import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
import redis
from rq import Queue

from tests.integrations.rq.support import NewWorker, in_application, result_of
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


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "code", "words"),
    [(["--rq"], 0, "nothing left to do"), ([], 1, "`coordq acl writer --namespace main --rq`")],
)
def test_a_worker_starts_only_if_its_user_has_the_keys_of_rq(
    rq_server: Server, options: list[str], code: int, words: str
) -> None:
    """Also with RQ_REDIS_URL, which is compared with its own URL by writing a key."""
    url = add_user(rq_server, "writer", "main", *options)
    command = [f"RQ_REDIS_URL={url}", sys.executable, "-m", "coordq", "rq", "worker", "--url", url]
    command = in_application(*command, "default", "--burst")

    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)

    assert (done.returncode, words in done.stderr) == (code, True), done.stderr
