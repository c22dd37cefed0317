"""The worker and the commands agree about RQ_KEY_PREFIX."""

from __future__ import annotations

import subprocess
import sys

import pytest
import redis
from rq.version import VERSION

from tests.integrations.rq.rq_sources import installed, python_path
from tests.integrations.rq.support import in_application
from tests.servers import Server

pytestmark = pytest.mark.integration


PRODUCER = """
import datetime, sys, redis, rq
queue = rq.Queue(connection=redis.Redis.from_url(sys.argv[1]))
killed = queue.enqueue("jobs.deadly", 1, job_id="killed")
queue.enqueue("jobs.pid", depends_on=killed, job_id="dependent")
queue.enqueue_in(datetime.timedelta(), "jobs.pid", job_id="scheduled")
"""


def run_python(*words: str, prefix: str = "shop") -> subprocess.CompletedProcess[str]:
    command = in_application(f"RQ_KEY_PREFIX={prefix}", sys.executable, *words)
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.long
@pytest.mark.skipif(VERSION.startswith("2."), reason="the prefix came with rq 3")
def test_a_whole_run_keeps_to_the_prefix(connection: redis.Redis, rq_server: Server) -> None:
    """With a crash, a dependent and the scheduler, each of which has keys of its own."""
    coordq = ("-m", "coordq", "--url", rq_server.url)
    run_python("-c", PRODUCER, rq_server.url).check_returncode()

    run_python(*coordq, "rq", "worker", "default", "--burst").check_returncode()

    for job in ("killed", "dependent", "scheduled"):
        assert connection.hget(f"shop:job:{job}", "status") == b"finished"
    assert connection.keys("rq:*") == []
    assert "killed" in run_python(*coordq, "list", "--json", "--queue", "shop:default").stdout


@pytest.mark.long
def test_a_prefix_that_rq_2_ignores_is_refused(
    rq_server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker would run the jobs under `rq:`, and the commands look for them elsewhere."""
    monkeypatch.setenv("PYTHONPATH", python_path(installed("2")))

    done = run_python("-m", "coordq", "rq", "worker", "default", "-b", "--url", rq_server.url)

    assert done.returncode != 0
    assert "Unset the variable, or use rq 3" in " ".join(done.stderr.split())
