"""Runs with failovers: they hide no planted bug, and by default they lose nothing."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from chaos.planted_bugs import BUGS
from chaos.run import run_chaos
from chaos.settings import ChaosSettings

pytestmark = [pytest.mark.alone, pytest.mark.long, pytest.mark.timeout(600)]

SETTINGS = ChaosSettings(
    engine="sentinel",
    seed=16,
    tasks=1500,
    faults=0,
    failovers=4,
    pauses_s=(),
    lease_s=4,
    durability="off",
    duration_s=20,
    workers=2,
    children=1,
    supervisors=1,
    messages=0.5,
    teams=False,
)
"""One failover of each kind, so close together that nearly every run lives through one."""
PLANTED = (
    "first-steps-not-replayed",
    "failed-step-runs-again",
    "no-drop",
    "lost-message-ack",
    "missing-enqueue",
    "early-join",
    "early-permit-release",
    "memory-no-tombstone",
)


@pytest.mark.parametrize("bug", PLANTED)
def test_a_planted_bug_is_found_among_lost_writes(bug: str, tmp_path: Path) -> None:
    """Its findings look like those that a lost write explains."""
    report = run_chaos(replace(SETTINGS, bug=bug, stall_s=15, folder=tmp_path))

    assert report.figures["writes lost by failovers"] > 0
    assert BUGS[bug].rules & {violation.rule for violation in report.violations}


def test_without_a_bug_lost_writes_explain_every_finding(tmp_path: Path) -> None:
    """The test above finds the bug, and not the effects of the failovers."""
    report = run_chaos(replace(SETTINGS, folder=tmp_path))

    assert report.violations == (), "\n".join(report.lines())
    assert report.figures["of them acknowledged tasks missing"] > 0


@pytest.mark.parametrize(
    ("engine", "durability"),
    [("sentinel", "default"), ("cluster", "default"), ("sentinel", "replicas")],
)
def test_with_durability_nothing_is_lost(engine: str, durability: str, tmp_path: Path) -> None:
    """The same failovers, and nothing is excused."""
    report = run_chaos(replace(SETTINGS, engine=engine, durability=durability, folder=tmp_path))

    assert (report.violations, report.excused) == ((), ()), "\n".join(report.lines())
    assert report.figures["failovers"] >= SETTINGS.failovers
