"""A short run of chaos: a fleet works while everything around it fails."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from chaos.history.history import read_history
from chaos.run import run_chaos
from chaos.settings import ChaosSettings
from chaos.workload.listeners import (
    CATALOG,
    FANOUT,
    MAILBOXES,
    ORDERED,
    PRODUCER_MAILBOX,
    SLOW,
    UNORDERED,
)

pytestmark = [pytest.mark.alone, pytest.mark.long]  # a starved worker loses its short lease

TASKS, FAULTS, KINDS = 5_000, 33, 10


@pytest.mark.timeout(600)
def test_nothing_is_lost_while_everything_fails(tmp_path: Path) -> None:
    """Kills, pauses, cut connections, lost replies, a Redis that dies: every guarantee holds.

    This includes flows, limits and messages: some tasks are in flows, some wait for permits, and
    agents exchange messages of all kinds. The producers also share a plan and a memory.
    """
    settings = ChaosSettings(
        tasks=TASKS, faults=FAULTS, seed=20, duration_s=36, folder=tmp_path / "run"
    )

    report = run_chaos(settings, say=print)

    text = "\n".join(report.lines())
    sys.stdout.write(text)
    assert report.violations == (), text
    figures = report.figures
    assert figures["tasks acknowledged"] - figures["of them in flows"] >= TASKS
    assert figures["tasks that outlasted a pause"] > 0
    assert figures["listeners that outlasted a pause"] > 0
    assert figures["flows ended"] > 0
    assert figures["flows retried"] > 0
    assert figures["orders charged"] > 0
    assert figures["descendants of cancelled orders"] > 0
    assert figures["answers received"] > 0
    assert figures["votes in sessions"] > 0
    for name in ("read to their end", "approvals", "drops read", "budgets raised"):
        assert figures[f"agent runs: {name}"] > 0, name
    for name in ("read to their end", "stopped by their budget", "cancelled", "calls billed"):
        assert figures[f"teams: {name}"] > 0, name
    assert figures["waited for limits"] > 0
    assert figures["messages acknowledged"] > 0
    assert figures["turns acknowledged"] > 0
    assert figures["rejected by full channels at first"] > 0
    assert figures["plan: replicas compared"] == 3 * settings.producers
    for name in ("plan: trims", "plan: conflicts", "memory: forgets acknowledged"):
        assert figures[name] > 0, name
    assert figures["memory: cold entries"] > 0
    groups = {run.group.partition(":")[0] for run in read_history(tmp_path / "run").bus.runs}
    boxes = {f"{PRODUCER_MAILBOX}{number}" for number in range(settings.producers)}
    assert groups == {UNORDERED, ORDERED, FANOUT, SLOW, CATALOG, f"@{CATALOG}", *MAILBOXES, *boxes}
    assert sum(report.faults.values()) >= FAULTS
    assert len(report.faults) >= KINDS
