"""A run of chaos whose supervisors are elected by voters, which fail too."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.run import run_chaos
from chaos.settings import ChaosSettings
from tests.coordination.consensus.stores import require_etcd

OF_VOTERS = ("kill-voter", "stop-voter", "cut-voter", "stop-majority")
OF_LEADERS = ("kill-supervisor", "stop-supervisor", "cut-supervisor", "stale-leader", "redis-kill")


@pytest.mark.timeout(600)
@pytest.mark.long
def test_nothing_is_lost_while_voters_and_leaders_fail(tmp_path: Path) -> None:
    """Epochs only grow, and all work ends although the fleet is read-only for a while."""
    require_etcd()
    kinds = OF_VOTERS + OF_LEADERS
    settings = ChaosSettings(
        tasks=1000, faults=14, duration_s=35, consensus=True, only=kinds, folder=tmp_path / "run"
    )

    report = run_chaos(settings, say=print)

    assert report.violations == (), "\n".join(report.lines())
    assert set(report.faults) == set(kinds)
