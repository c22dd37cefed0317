"""The short form of the drill of deploys passes, and fails if replays may leave their journals."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]
RUN = Path(__file__).resolve().parents[2] / "scripts" / "run.py"


def drill(*options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(RUN), "deploys", "--rounds", "1", "--wave", "15", *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.long
def test_no_task_is_wrong_or_lost_in_a_deploy_and_a_rollback() -> None:
    """Real workers of two releases hold each other's tasks, and one of them is killed."""
    done = drill()

    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
def test_the_drill_finds_a_refund_that_was_paid_after_its_rejection() -> None:
    """A drill that cannot fail proves nothing."""
    done = drill("--plant-bug")

    assert done.returncode == 1
    assert re.search(r"paid after a rejection +\d+ FAILED", done.stdout), done.stdout
