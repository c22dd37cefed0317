"""The benchmarks of plans, in a tiny form."""

from __future__ import annotations

import pytest

from benchmarks.report import meets_goal
from benchmarks.state import plans

pytestmark = pytest.mark.long


def test_the_benchmarks_run(redis_url: str, namespace: str) -> None:
    """Sizes do not depend on the machine, so their goals are checked here."""
    url = f"{redis_url}?ns={namespace}"

    figures = plans.latency(url, 3) | plans.convergence(url, 1, 3, 12) | plans.growth(url, 800)
    figures |= plans.sizes(url, 100) | plans.conflict_latency(url, 3)
    figures |= plans.size_after_concurrent(url, 2)

    assert figures["plans, 3 replicas, 12 edits at once: hashes"] == 1
    sizes = [meets_goal(name, value) for name, value in figures.items() if "one-field" in name]
    assert sizes == [True, True]
