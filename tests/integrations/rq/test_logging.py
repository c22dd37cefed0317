"""An application's logging configuration, in a worker for RQ's jobs."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from rq import Queue

from tests.integrations.rq.support import NewWorker

pytestmark = pytest.mark.integration

CONFIGURATION = """
import logging.config
logging.config.dictConfig({
    "version": 1,
    "formatters": {"own": {"format": "own %(name)s %(message)s"}},
    "handlers": {"own": {"class": "logging.StreamHandler", "formatter": "own"}},
    "root": {"handlers": ["own"], "level": "INFO"},
})
"""


def test_a_failed_job_is_logged_once_by_the_handler_of_the_application(
    new_worker: NewWorker, queue: Queue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`dictConfig` disables the loggers that exist, and RQ's is one of them."""
    (tmp_path / "own_logging.py").write_text(CONFIGURATION)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    queue.enqueue("math.sqrt", "four")

    worker = new_worker("--preload", "own_logging", "--burst")
    worker.wait()

    (line,) = [one for one in worker.log().splitlines() if "exception raised while" in one]
    assert line.startswith("own rq.worker ")


@pytest.mark.long
def test_a_job_that_succeeds_is_logged_once(new_worker: NewWorker, queue: Queue) -> None:
    """RQ gives its logger a level when it is imported, which is no choice of the application."""
    job = queue.enqueue("math.sqrt", 4)
    queue.enqueue("math.sqrt", "four")

    worker = new_worker("--burst")
    worker.wait()

    assert worker.log().count("Job OK") == 1
    assert f"{queue.name}: math.sqrt(4) ({job.id})" in worker.log()
    assert f"{queue.name}: Job OK ({job.id})" in worker.log()
