"""The tests of this folder use the installed rq, which is 3. This runs them with rq 2."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.forms import FULL
from tests.rq_worker.rq_sources import ROOT, installed, python_path, run_pytest

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.timeout(1800)]

HERE = Path(__file__).parent
CHOOSE_THEIR_MAJOR = {
    Path(__file__).name,
    "test_examples_of_rq.py",
    "test_suite_of_rq_2.py",
    "test_suite_of_rq_3.py",
}
SHORT_FORM = {
    "test_application.py": "",
    "test_bad_input.py": "nothing_is_unpickled",
    "test_crashes.py": "killed_job_runs_again or lost_its_lease or goes_back_to_rq",
    "test_worker.py": "commands_end_a_job or takes_no_signal",
}
"""Files, and which of their tests: those for the hooks that differ between the majors."""
FILES = sorted({file.name for file in HERE.glob("test_*.py")} - CHOOSE_THEIR_MAJOR)


@pytest.mark.parametrize("file", FILES if FULL else SHORT_FORM)
def test_our_tests_pass_with_rq_2(file: str, tmp_path: Path) -> None:
    """The extra allows both majors, and RQ's worker has changed inside from one to the other."""
    env = {"PYTHONPATH": python_path(installed("2"))}
    version = [sys.executable, "-c", "import rq; print(rq.VERSION)"]
    assert subprocess.check_output(version, env=env).startswith(b"2.")
    chosen = "" if FULL else SHORT_FORM[file]

    run = run_pytest(str(HERE / file), "-k", chosen, cwd=ROOT, folder=tmp_path, env=env)

    assert run.passed, run.output
    assert not run.failed, run.output
