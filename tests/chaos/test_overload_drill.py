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
def test_the_drill_finds_a_worker_that_takes_late_replies_for_lost_claims() -> None:
    """A drill that cannot fail proves nothing. A fast machine's Redis must be throttled harder."""

    def finds_the_bug(share: str) -> bool:
        options = ("--share", share, "--timeout", "90", "--plant-bug", "difference-stops-all")
        output = drill("--kinds", "tasks", *options).stdout
        return bool(re.search(r"repeated calls +\d+ FAILED", output))

    share = next(filter(finds_the_bug, ("0.05", "0.035", "0.025", "0.015")), None)
    assert share is not None, "the bug has repeated no calls"

    correct = drill("--kinds", "tasks", "--share", share)
    assert correct.returncode == 0, correct.stdout + correct.stderr
