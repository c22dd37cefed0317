"""The comparison with other task queues."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.comparisons.compare_peers import DRAINED, ENQUEUED, LONE, ratio_rows

pytestmark = pytest.mark.long


def test_each_figure_is_printed_and_a_chart_is_drawn(tmp_path: Path) -> None:
    """Only for coordq, since the others would have to be installed. Speeds are not judged."""
    run = Path(__file__).parents[2] / "scripts" / "run.py"
    options = ["--only=coordq", "--scale=0.05", "--rounds=1", f"--chart={tmp_path}/peers.svg"]
    words = [sys.executable, str(run), "compare-peers", *options]

    done = subprocess.run(words, capture_output=True, text=True, timeout=300, check=False)

    assert len(re.findall(r"\| +[\d,.]+ \|$", done.stdout, re.MULTILINE)) == 16, done.stderr
    defaults, tuned = done.stdout.split("## Tuned")
    assert "`coordq worker app.py`" in defaults
    assert re.search(r"\| +coordq def \| +coordq async \|", defaults)
    assert re.search(r"drained from a backlog /s +\| +[\d,.]+ to [\d,.]+ \|", defaults)
    assert "--concurrency 100" in tuned
    drained = re.search(r"drained from a backlog /s +\| +([\d,.]+)", defaults)
    chart = (tmp_path / "peers.svg").read_text()
    assert drained
    assert f"<!-- {drained[1]} -->" in chart  # matplotlib notes each text beside its outline
    assert "prefers-color-scheme: dark" in chart


@pytest.mark.quick
def test_a_ratio_is_to_the_best_peer_of_its_own_figure() -> None:
    """The other kind of coordq's tasks is no peer, and a setup that did not run has no row."""

    def rounds(drained: list[float], lone: float) -> list[dict[str, float]]:
        return [{DRAINED: rate, LONE: lone, ENQUEUED: 1} for rate in drained]

    defaults = {
        "coordq def": rounds([100, 300, 200], lone=3),
        "coordq async": rounds([900, 900, 900], lone=1),
        "ardiq": rounds([100, 100, 100], lone=4),
        "BullMQ": rounds([50, 50, 150], lone=2),
    }

    assert [row[:4] for row in ratio_rows({"defaults": defaults})] == [
        ["Drain, default settings", "2.00", "1.00 to 3.00", "ardiq"],
        ["Time of a lone `async def` task", "0.50", "0.50 to 0.50", "BullMQ"],
        ["Time of a lone `def` task", "1.50", "1.50 to 1.50", "BullMQ"],
        ["Enqueue, one by one", "1.00", "1.00 to 1.00", "ardiq"],
    ]


def test_each_figure_of_durable_runs_is_printed() -> None:
    """Again only for coordq. The output says how its steps were stored."""
    run = Path(__file__).parents[2] / "scripts" / "run.py"
    options = ["--only=coordq", "--scale=0.05", "--rounds=1"]
    words = [sys.executable, str(run), "compare-durable", *options]

    done = subprocess.run(words, capture_output=True, text=True, timeout=300, check=False)

    assert len(re.findall(r"\| +[\d,.]+ \|$", done.stdout, re.MULTILINE)) == 4, done.stderr
    assert "appendfsync always" in done.stdout
