"""A large plan is not read as a whole for a small change."""

from __future__ import annotations

import pytest

from coordq.coordination.plans.crdt.replica import TITLES_PAGE
from coordq.coordination.plans.replication.stored_plan import new_replica

pytestmark = pytest.mark.integration


def test_titles_are_compared_in_pages() -> None:
    """No single call holds the lock for the whole plan, and the hint comes with the last page."""
    first = new_replica("ada")
    for number in range(2 * TITLES_PAGE):
        first.plan.add(f"t{number}", title=f"Deploy service {number}")
    replica = new_replica("bob", first.snapshot())
    replica.plan.add("again", title="Deploy service 7")

    assert [len(replica.take_conflicts()) for _ in range(4)] == [0, 0, 1, 0]
    assert not replica.is_indexing
