"""The program that counts what a failover loses."""

from __future__ import annotations

import pytest

from chaos.drills.failover_loss import SETTINGS, WRITES_AROUND, WriteCounts, measure

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("setting", "loses"), [("default", True), ("durability=replicas", False)])
def test_only_the_default_loses_writes_after_a_cut(setting: str, *, loses: bool) -> None:
    """A count of zero means something only if the same program can find a loss."""
    counts = WriteCounts()

    measure("cut", SETTINGS[setting], counts)

    assert counts.acknowledged >= 2 * WRITES_AROUND
    assert (counts.lost > 0) == loses
