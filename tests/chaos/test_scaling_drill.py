"""The drill of scaling passes, and fails if scaling in has a deadline."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]
RUN = Path(__file__).resolve().parents[2] / "scripts" / "run.py"


def drill(*options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(RUN), "scaling", *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_a_fleet_scales_three_times_and_interrupts_no_task() -> None:
    """It also has limits, messages, a deploy and a killed machine."""
    done = drill()

    assert done.returncode == 0, done.stdout + done.stderr


def test_the_drill_finds_a_deadline_for_surplus_workers() -> None:
    """A drill that cannot fail proves nothing."""
    done = drill("--plant-bug")

    assert done.returncode == 1
    assert re.search(r"runs interrupted by scaling +\d+ FAILED", done.stdout), done.stdout
