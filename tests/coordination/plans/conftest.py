"""Fixtures for the tests of shared plans."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.coordination.plans.plan_fleet import PlanFleet


@pytest.fixture
def fleet(redis_url: str, namespace: str) -> Iterator[PlanFleet]:
    """Replicas of the plan "p" in a namespace of the test's own."""
    with PlanFleet(redis_url, namespace) as made:
        yield made
