"""The benchmark of many agents runs at a small scale. Speeds are not judged."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long
ROOT = Path(__file__).parents[2]


def swarm(options: str) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, str(ROOT / "scripts" / "run.py"), "swarm", *options.split()]
    return subprocess.run(words, capture_output=True, text=True, timeout=280, check=False)


def table_in(text: str) -> dict[str, list[str]]:
    """Returns the cells of each row of the first Markdown table, by the row's name."""
    lines = text[text.index("| figure") :].partition("\n\n")[0].splitlines()
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]
    return {name: cells for name, *cells in rows if not name.startswith("-")}


@pytest.mark.parametrize("kind", ["steps", "async", "def", "langgraph"])
def test_each_figure_of_the_page_is_printed(kind: str) -> None:
    """After the kill, each agent repeats the call that was in flight, and no other call."""
    page = (ROOT / "docs/concepts/performance.md").read_text()
    documented = table_in(page.partition("## What an agent costs")[2])

    done = swarm(f"--kinds {kind} --agents 3 --turns 2 --seconds 0 0.1 --long-turns 5")

    assert done.returncode == 0, done.stderr
    printed = table_in(done.stdout.replace(" 5 turns", " 200 turns"))
    assert list(printed) == list(documented)
    assert printed["agents that ended"] == ["3"]
    assert printed["after a kill: repeated model calls"] == ["3"]


def test_a_fleet_that_does_not_finish_still_has_figures() -> None:
    """That is how a run reports a collapse. The agents are spread over both workers."""
    fleet = "--kinds steps --parts fleet --agents 4 --workers 2 --supervisor"

    done = swarm(f"{fleet} --seconds 600 600 --timeout 5")

    assert done.returncode == 1
    printed = table_in(done.stdout)
    assert printed["agents that ended"] == ["0"]
    assert printed["most agents at once"] == ["4"]
