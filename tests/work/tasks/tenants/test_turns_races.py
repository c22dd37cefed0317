"""Several processes use tenants at once: each task runs once, and each tenant has its turns."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from coordq.work.tasks.tenants import calls
from tests.work.consistency.test_races import (
    PROCESSES,
    Report,
    at_once,
    claim_all,
    enqueue_in_batches,
)
from tests.work.shard_client import ShardClient, task_requests

pytestmark = pytest.mark.integration

TENANTS = 20
EACH = 50


def enqueue_and_weigh(shard: ShardClient, number: int, *, switch: bool = False) -> Report:
    """Enqueue for all tenants and change weights, while other processes claim and do the same."""
    ids: list[str] = []
    claimed: list[str] = []
    for turn in range(EACH):
        for name in (f"t{turn % TENANTS}", f"own-{number}"):
            orders = task_requests(2, tenant=name)
            shard.enqueue_requests(orders)
            ids += [each.id for each in orders]
        shard.run(calls.set_tenant_weight(0, f"t{turn % TENANTS}", 1 + number))
        if switch:
            shard.set_queue_options(fair=turn % 2 == number % 2)
        claimed += [each.id for each in shard.claim(3, claimant=f"w{number}/1:a").claims]
    return {"put": ids, "claimed": claimed}


def enqueue_and_switch(shard: ShardClient, number: int) -> Report:
    """The same, and switch turns on and off."""
    return enqueue_and_weigh(shard, number, switch=True)


@pytest.mark.long
def test_tasks_of_tenants_are_each_claimed_once(shard: ShardClient, redis_url: str) -> None:
    """The counts of started tasks add up."""
    for number in range(TENANTS):
        enqueue_in_batches(shard, EACH, tenant=f"t{number}")

    reports = at_once(shard, redis_url, claim_all)

    claims = Counter(claim[0] for report in reports for claim in report["claims"])
    assert len(claims) == TENANTS * EACH
    assert set(claims.values()) == {1}
    page = shard.run(calls.list_tenants(0))
    assert {view.name: view.started for view in page} == {
        f"t{number}": EACH for number in range(TENANTS)
    }
    assert shard.execute("EXISTS", shard.key("fair:default:2job~")) == 0


@pytest.mark.long
@pytest.mark.parametrize("visit", [enqueue_and_weigh, enqueue_and_switch])
def test_tenants_arrive_leave_and_change_at_once(
    shard: ShardClient, redis_url: str, visit: Callable[[ShardClient, int], Report]
) -> None:
    """No task is lost between a ready list that empties and one that fills."""
    reports = at_once(shard, redis_url, visit)

    put = {task_id for report in reports for task_id in report["put"]}
    claimed = [task_id for report in reports for task_id in report["claimed"]]
    while claims := shard.claim(100).claims:
        claimed += [each.id for each in claims]

    assert len(put) == PROCESSES * EACH * 4
    assert sorted(claimed) == sorted(put)
