"""The drill of overload passes, and finds a planted bug."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.drills.overload import BUGS

pytestmark = pytest.mark.timeout(900)
ROOT = Path(__file__).resolve().parents[2]


def drill(*options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(ROOT / "scripts" / "run.py"), "overload", *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_the_planted_bugs_follow_the_code() -> None:
    """Only a long test runs them, and it would tell much later."""
    assert all((ROOT / bug.file).read_text().count(bug.correct) == 1 for bug in BUGS.values())


@pytest.mark.integration
@pytest.mark.long
def test_a_throttled_redis_makes_no_agent_repeat_its_call() -> None:
    """The agents run as tasks, and then as listeners."""
    done = drill()

    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.integration
@pytest.mark.long
@pytest.mark.alone
def test_the_drill_finds_heartbeats_that_are_stuck_behind_outcomes() -> None:
    """A drill that cannot fail proves nothing. On a busy machine, it throttles less precisely."""
    done = drill("--kinds", "tasks", "--plant-bug", "pages-take-turns")

    assert re.search(r"repeated calls +\d+ FAILED", done.stdout), done.stdout + done.stderr
