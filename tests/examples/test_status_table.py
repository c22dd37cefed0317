"""The table of docs/guides/middleware.md is right, whatever happens to the workers."""

from __future__ import annotations

import runpy
from functools import partial
from pathlib import Path

import pytest

from coordq import Client
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.pages import DOCS
from tests.waiting import wait_until

CRASHES = """
import os

@agent.task
def crash() -> None:
    os.kill(os.getpid(), 9)

def set_status(task_id, status, version, write=set_status):
    if status == "succeeded" and not os.path.exists(__file__ + ".killed"):
        open(__file__ + ".killed", "w").close()
        os.kill(os.getpid(), 9)
    write(task_id, status, version)
"""
"""One task kills its process, and so does one call of the hook."""


@pytest.mark.parametrize(
    "amount",
    [
        pytest.param(20, marks=pytest.mark.integration),
        pytest.param(20_000, marks=[pytest.mark.long, pytest.mark.timeout(1200)]),
    ],
)
def test_the_table_is_right_after_kills_and_expiries(
    client: Client,
    new_worker: NewWorker,
    new_supervisor: NewSupervisor,
    tmp_path: Path,
    amount: int,
) -> None:
    """20,000 is more than the dead letters or the events can hold."""
    text = (DOCS / "examples/guides/status_table.py").read_text()
    file = tmp_path / "exports.py"
    file.write_text(text.replace("jobs.db", str(tmp_path / "jobs.db")) + CRASHES)
    program = runpy.run_path(str(file))
    count = partial(program["execute"], "SELECT status, count(*) FROM jobs GROUP BY status")
    for _ in range(amount):
        program["export"].options(expires=0.01).enqueue(client, 1)
    supervisor = new_supervisor()
    wait_until(lambda: supervisor.log().count("(export) failed") == amount, within=300)
    assert count() == [("pending", amount)]

    worker = new_worker(targets=(str(file),), concurrency=4)
    wait_until(lambda: count() == [("failed", amount)], within=900)
    program["export"].enqueue(client, 1)
    wait_until(lambda: ("succeeded", 1) in count(), within=120)
    program["crash"].enqueue(client)

    wait_until(lambda: count() == [("failed", amount + 1), ("succeeded", 1)], within=120)
    wait_until(lambda: "(crash) failed" in worker.log() + supervisor.log())
