"""Who loses when a shard has too many dead letters."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.script_log import flush_script_log
from tests.work.shard_client import ShardClient, task_request, task_requests

pytestmark = pytest.mark.integration


def fail(shard: ShardClient, amount: int, queue: str, **options: Any) -> list[str]:
    shard.enqueue_requests(task_requests(amount, queue=queue, **options))
    claims = shard.claim_all(amount, queues=queue)
    for claim in claims:
        shard.finish_one(claim, "failed")
    return [claim.id for claim in claims]


def dead(shard: ShardClient) -> set[str]:
    return set(map(bytes.decode, shard.execute("ZRANGE", shard.key("dead"), 0, -1)))


def fill(shard: ShardClient, amount: int) -> None:
    """Takes up room as if with the letters of as many queues, which hold one each."""
    shard.audit_at_end = False
    members = [word for number in range(amount) for word in (0, number)]
    for key in ("dead", "owned:failed-tasks"):
        shard.execute("ZADD", shard.key(key), *members)


@pytest.mark.parametrize("flood", ["one queue", "one tenant"])
def test_a_flood_deletes_only_its_own_letters(
    shard: ShardClient, redis_url: str, caplog: pytest.LogCaptureFixture, flood: str
) -> None:
    """Spreading it over many tenants, or over many queues, does not hide it."""
    fill(shard, 9980)
    payments = fail(shard, 5, "payments", tenant="shop")
    for number in range(50):
        queue, tenant = ("checks", f"t{number}") if flood == "one queue" else (f"q{number}", "hog")
        fail(shard, 1, queue, tenant=tenant)
    flush_script_log(redis_url, shard.engine.namespace)

    assert len(dead(shard)) == 10_000
    assert dead(shard) >= set(payments)
    lost = [line.split("has lost its ")[1] for line in caplog.messages if "has lost" in line]
    assert (len(lost), sum(int(text.split()[0]) for text in lost)) == (21, 35)


def test_shed_tasks_go_before_failures(
    shard: ShardClient, redis_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Even when they are the newest and the fewest."""
    fill(shard, 9995)
    fail(shard, 5, "default")
    before = dead(shard)
    shard.set_queue_options(max_backlog=1)
    for priority in ("low", "normal", "high"):
        shard.enqueue_request(task_request(priority=priority, on_full="shed"))
    flush_script_log(redis_url, shard.engine.namespace)

    assert dead(shard) == before
    assert caplog.text.count("queue default, no tenant has lost its 2 oldest dead letters") == 1


def test_an_outdated_index_deletes_no_task(shard: ShardClient) -> None:
    """Somebody has taken a letter off the list by hand, and left it in the index."""
    (requeued,) = fail(shard, 1, "default")
    shard.execute("ZREM", shard.key("dead"), requeued)
    shard.requeue(requeued)
    shard.claim_only()
    fill(shard, 9999)
    fail(shard, 3, "default")

    assert (shard.state(requeued), len(dead(shard))) == ("running", 10_000)


def test_a_purge_that_races_a_requeue_leaves_no_index(shard: ShardClient) -> None:
    """Wrong counts would make the wrong queue lose."""
    ids = fail(shard, 30, "default", tenant="shop")
    with ThreadPoolExecutor() as threads:
        requeued = threads.map(shard.requeue, ids)
        list(map(shard.delete, reversed(ids)))
        list(requeued)

    assert shard.execute("KEYS", shard.key("owned*")) == []
