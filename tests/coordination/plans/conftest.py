"""Fixtures for the tests of shared plans."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordq import Plan
from tests.coordination.plans.plan_fleet import PlanFleet, take


@pytest.fixture
def fleet(redis_url: str, namespace: str) -> Iterator[PlanFleet]:
    """Replicas of the plan "p" in a namespace of the test's own."""
    with PlanFleet(redis_url, namespace) as made:
        yield made


@pytest.fixture
def ada(fleet: PlanFleet) -> Plan:
    """A chain of four items, of which ada has done the first two."""
    plan = fleet.open("ada")
    plan.add("build")
    plan.add("test", after=["build"])
    plan.add("review", after=["test"])
    plan.add("merge", after=["review"])
    build = take(plan)
    build.progress(1, 2, "on branch ada")
    build.finish("commit 1")
    take(plan).finish("passed")
    return plan
