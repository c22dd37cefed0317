"""The examples in RQ's documentation run unchanged, with `coordq rq worker` as their worker.

rq_suite/run_examples.py reads them from RQ's source package, and says which are left out.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.integrations.rq.rq_sources import ROOT, installed, python_path
from tests.integrations.rq.support import PlainRQProcess, RQWorkerProcess, in_application
from tests.servers import Server, dying_with_parent

pytestmark = pytest.mark.long


EXAMPLES_MIN = {"2": 37, "3": 39}
QUEUES = ("high", "default", "low")
MODULES = ("hello.py", "my_module.py", "my_package/my_module.py")
"""Other names that the examples have for integrations/rq/application/somewhere.py."""
COORDQ = (RQWorkerProcess, ",".join(QUEUES))
RQ = (PlainRQProcess, "--with-scheduler", *QUEUES)


def write_modules(folder: Path) -> None:
    for name in MODULES:
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text("from somewhere import *\n")


def run_examples(major: str, worker: tuple[Any, ...], binary: Path, folder: Path) -> dict[str, Any]:
    """How the jobs of each example have ended, on a new server with this worker."""
    process, *arguments = worker
    report = folder / f"{process.__name__}.json"
    program = [sys.executable, "-m", "tests.integrations.rq.rq_suite.run_examples"]
    command = in_application(*program, str(installed(f"{major}-source")), str(report))
    with Server(binary) as server, process(folder, server.url, *arguments):
        env = os.environ | {"RQ_SUITE_PORT": str(server.port)}
        subprocess.run(dying_with_parent(*command), cwd=ROOT, env=env, check=True)
    return dict(json.loads(report.read_text()))


@pytest.mark.parametrize("major", EXAMPLES_MIN)
def test_the_jobs_of_each_example_end_as_they_should(
    major: str, server_binary: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their results and callbacks are also compared with `rq worker`'s."""
    write_modules(tmp_path)
    monkeypatch.setenv("PYTHONPATH", python_path(installed(major), tmp_path))

    outcomes = run_examples(major, COORDQ, server_binary, tmp_path)

    assert len(outcomes) >= EXAMPLES_MIN[major]
    for place, jobs in outcomes.items():
        expected = ["failed" if "div_by_zero" in job["call"] else "finished" for job in jobs]
        assert jobs, place
        assert [job["status"] for job in jobs] == expected, place
    assert outcomes == run_examples(major, RQ, server_binary, tmp_path)
