"""The program that counts what a failover loses."""

from __future__ import annotations

import pytest

from chaos.drills.failover_loss import WRITES_AROUND, WriteCounts, measure

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("setting", "loses"), [("off", True), ("default", False), ("durability=replicas", False)]
)
def test_a_cut_loses_writes_only_with_durability_off(setting: str, *, loses: bool) -> None:
    """A count of zero means something only if the same program can find a loss."""
    counts = WriteCounts()

    measure("cut", setting, counts)

    assert counts.acknowledged >= 2 * WRITES_AROUND
    assert (counts.lost > 0) == loses
