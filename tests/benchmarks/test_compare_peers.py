"""The comparison with other task queues."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


def test_each_figure_is_printed_and_a_chart_is_drawn(tmp_path: Path) -> None:
    """Only for coordq, since the others would have to be installed. Speeds are not judged."""
    run = Path(__file__).parents[2] / "scripts" / "run.py"
    options = ["--only=coordq", "--scale=0.05", "--rounds=1", f"--chart={tmp_path}/peers.svg"]
    words = [sys.executable, str(run), "compare-peers", *options]

    done = subprocess.run(words, capture_output=True, text=True, timeout=300, check=False)

    assert len(re.findall(r"\| +[\d,.]+ \|$", done.stdout, re.MULTILINE)) == 14, done.stderr
    defaults, tuned = done.stdout.split("## Tuned")
    assert "`coordq worker app.py`" in defaults
    assert "--concurrency 100" in tuned
    drained = re.search(r"drained from a backlog /s +\| +([\d,.]+)", defaults)
    chart = (tmp_path / "peers.svg").read_text()
    assert drained
    assert f"<!-- {drained[1]} -->" in chart  # matplotlib notes each text beside its outline
    assert "prefers-color-scheme: dark" in chart


def test_each_figure_of_durable_runs_is_printed() -> None:
    """Again only for coordq. The output says how its steps were stored."""
    run = Path(__file__).parents[2] / "scripts" / "run.py"
    options = ["--only=coordq", "--scale=0.05", "--rounds=1"]
    words = [sys.executable, str(run), "compare-durable", *options]

    done = subprocess.run(words, capture_output=True, text=True, timeout=300, check=False)

    assert len(re.findall(r"\| +[\d,.]+ \|$", done.stdout, re.MULTILINE)) == 4, done.stderr
    assert "appendfsync always" in done.stdout
