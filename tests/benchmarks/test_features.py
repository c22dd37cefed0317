"""The program that times every feature. Its speeds are not judged here."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

SCRIPTS = Path(__file__).parents[2] / "scripts"
ONE_ROW = """
import sys
from benchmarks.features.main import parse_options, run_groups
from benchmarks.features.timing import Case

def group(bed):
    ours = bed.ours(lambda: bed.client.tasks.enqueue("ship"))
    yield Case("enqueue", float(sys.argv[1]), ours, bed.theirs("PING", bed.raw.ping), calls=5)

sys.exit(run_groups([group], parse_options(sys.argv[2:])))
"""


def run(*words: str) -> subprocess.CompletedProcess[str]:
    """In another process, because a measurement uses SIGALRM and changes the environment."""
    command = [sys.executable, *words]
    return subprocess.run(command, cwd=SCRIPTS, capture_output=True, text=True, check=False)


@pytest.mark.long
def test_the_selected_rows_run() -> None:
    """None of these rows needs a peer, which would have to be installed."""
    rows = ["task.limit/lone", "job.cancel/10-members", "plan.claim/10", "plan.claim/1000"]

    done = run("run.py", "bench", "--scale=0.01", "--seed=7", "--only", *rows[:3])

    table, _, summary = done.stdout.partition("\nRows: ")
    assert re.findall(r"^(\S+/\S+) +[\d.,]+ (?:us|ms|s) ", table, re.MULTILINE) == rows, done.stderr
    assert "did not run" not in summary, done.stderr


@pytest.mark.parametrize(
    ("target", "options", "exit_code"),
    [
        ("inf", ["--check"], 0),
        ("0", ["--check"], 1),
        ("0", [], 0),
        ("no number", ["--check"], 1),
        ("inf", ["--check", "--only=misspelt"], 1),
    ],
)
def test_check_fails_unless_a_row_ran_and_met_its_target(
    target: str, options: list[str], exit_code: int
) -> None:
    done = run("-c", ONE_ROW, target, *options)

    assert "\nRows: " in done.stdout, done.stderr
    assert done.returncode == exit_code
    assert ("MISSED" in done.stdout) == (target == "0")
