"""The tests of this folder use the installed rq, which is 3. This runs them with rq 2."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.rq.rq_sources import ROOT, installed, python_path, run_pytest

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

HERE = Path(__file__).parent
CHOOSE_THEIR_MAJOR = {
    Path(__file__).name,
    "test_examples_of_rq.py",
    "test_suite_of_rq_2.py",
    "test_suite_of_rq_3.py",
}
FILES = sorted({file.name for file in HERE.glob("test_*.py")} - CHOOSE_THEIR_MAJOR)


@pytest.mark.parametrize("file", FILES)
def test_our_tests_pass_with_rq_2(file: str, tmp_path: Path) -> None:
    """The extra allows both majors, and RQ's worker has changed inside from one to the other."""
    env = {"PYTHONPATH": python_path(installed("2"))}
    version = [sys.executable, "-c", "import rq; print(rq.VERSION)"]
    assert subprocess.check_output(version, env=env).startswith(b"2.")

    run = run_pytest(str(HERE / file), cwd=ROOT, folder=tmp_path, env=env)

    assert run.passed, run.output
    assert not run.failed, run.output
