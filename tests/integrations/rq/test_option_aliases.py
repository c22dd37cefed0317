"""Each option of `rq worker` works behind `coordq rq worker`, or gets a hint."""

from __future__ import annotations

import subprocess
import sys

import click
import pytest
from rq import Queue
from rq.cli.workers import worker, worker_pool

from coordq.interfaces.cli.rq.worker import rq_worker
from tests.integrations.rq.support import in_application
from tests.servers import Server

pytestmark = pytest.mark.integration

RQ_OPTIONS = {
    name: one
    for one in (*worker_pool.params, *worker.params)
    if isinstance(one, click.Option)
    for name in one.opts
}


def usage_error(*words: str) -> str:
    try:
        rq_worker.make_context("worker", list(words))
    except click.UsageError as error:
        return error.format_message()
    return ""


def test_no_option_of_rq_is_unknown() -> None:
    """The list is that of the installed rq, so a new option of theirs is noticed."""
    for name, option in RQ_OPTIONS.items():
        value = [] if option.is_flag else ["json" if name == "--log-format" else "1"]
        error = usage_error("default", name, *value)
        assert not error or error.startswith(f"{name} is not supported: ")


def test_a_pasted_command_runs_jobs(queue: Queue, rq_server: Server) -> None:
    """Only the word coordq has to be put in front."""
    as_json = Queue(connection=queue.connection, serializer="json")
    job = as_json.enqueue("jobs.add", 1, 2)
    pasted = f"-u {rq_server.url} --with-scheduler -S json --job-class=jobs.LoudJob --quiet -b"
    command = [sys.executable, "-m", "coordq", "rq", "worker", "default", *pasted.split()]

    subprocess.run(in_application(*command), check=True, timeout=60)

    assert job.return_value(refresh=True) == "3!"
