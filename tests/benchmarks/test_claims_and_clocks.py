"""The benchmarks of claims and clocks run."""

from __future__ import annotations

import pytest

from benchmarks.state import claims, clocks

pytestmark = pytest.mark.long


def test_no_claim_by_role_is_lost(redis_url: str) -> None:
    """Each way hands out each task once, or the benchmark raises."""
    figures = claims.contention(redis_url, 3, 10)

    assert len(figures) == 6
    assert [value for name, value in figures.items() if "(recommended): lost" in name] == [0]


def test_a_clock_takes_at_most_200_bytes_per_publisher() -> None:
    """The size does not depend on the machine."""
    sizes = [value for name, value in clocks.clocks(rounds=2).items() if "bytes" in name]

    assert max(sizes) <= 200
