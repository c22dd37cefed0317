"""The short form of the drill of deploys passes, and finds planted bugs."""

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
    done = drill("--agents", "0")

    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
def test_the_drill_finds_a_refund_that_was_paid_after_its_rejection() -> None:
    """A drill that cannot fail proves nothing."""
    done = drill("--agents", "0", "--plant-bug", "no-replay-check")

    assert done.returncode == 1
    assert re.search(r"paid after a rejection +\d+ FAILED", done.stdout), done.stdout


@pytest.mark.long
def test_agents_of_each_integration_repeat_nothing() -> None:
    """Their calls run in parallel, and each run outlasts the drain timeout."""
    pytest.importorskip("langchain_openai")

    done = drill("--rounds", "0", "--agents", "14")

    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
def test_the_drill_finds_the_calls_that_a_drain_timeout_cuts_off() -> None:
    """Without the hand-over, steps start until the end of the drain."""
    pytest.importorskip("langchain_openai")

    done = drill("--rounds", "0", "--agents", "14", "--plant-bug", "no-hand-over")

    assert re.search(r"repeated +\d+ FAILED", done.stdout), done.stdout + done.stderr
