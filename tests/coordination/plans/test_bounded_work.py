"""A large plan is not read as a whole for a small change."""

from __future__ import annotations

import pytest

from coordq.coordination.plans.crdt.replica import TITLES_PAGE
from coordq.coordination.plans.replication.stored_plan import new_replica
from coordq.coordination.plans.tasks.outlook import classify_items
from tests.coordination.plans.item_reads import item_reads
from tests.coordination.plans.plan_fleet import PlanFleet, take

pytestmark = pytest.mark.integration

SIZE = 1000


def test_titles_are_compared_in_pages() -> None:
    """No single call holds the lock for the whole plan, and the hint comes with the last page."""
    first = new_replica("ada")
    for number in range(2 * TITLES_PAGE):
        first.plan.add(f"t{number}", title=f"Deploy service {number}")
    replica = new_replica("bob", first.snapshot())
    replica.plan.add("again", title="Deploy service 7")

    assert [len(replica.take_conflicts()) for _ in range(4)] == [0, 0, 1, 0]
    assert not replica.is_indexing


def chain(**values: object) -> dict[str, dict[str, object]]:
    return {f"i{n}": {"after": [f"i{n - 1}"] if n else [], **values} for n in range(SIZE)}


def test_appending_to_a_chain_reads_few_items() -> None:
    replica = new_replica("ada")
    replica.plan.update(chain())
    replica.take_conflicts()
    replica.conflicts()

    with item_reads() as reads:
        replica.plan.update({"a": {"after": [f"i{SIZE - 1}"]}, "b": {"after": ["a"]}})
        assert replica.take_conflicts() == replica.conflicts() == []

    assert 0 < len(reads) < 100


def test_a_round_of_the_driver_reads_few_items() -> None:
    plan = new_replica("ada").plan
    plan.update(chain(task="build"))
    classify_items(plan, {})

    with item_reads() as reads:
        plan["i0"].update(status="done")
        assert classify_items(plan, {}).ready == ["i1"]

    assert len(reads) < 100


def test_a_claim_reads_few_items(fleet: PlanFleet) -> None:
    """Many items are done, many are free, and many are meant for another role."""
    plan = fleet.open("ada")
    plan.update(chain(status="done"))
    plan.update({f"ops{n}": {"role": "ops", "priority": "high"} for n in range(SIZE)})
    plan.update({f"dev{n}": {"role": "dev", "after": [f"i{SIZE - 1}"]} for n in range(SIZE)})
    take(plan, role="dev").finish()

    with item_reads() as reads:
        assert take(plan, role="dev").args["item"] == "dev1"
        assert plan.claim(role="qa") is None

    assert len(reads) < SIZE
