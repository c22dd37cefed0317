"""What happens when a shard has more than 10,000 dead letters."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq.testing import run_burst
from tests.raising import raises_code
from tests.script_log import flush_script_log
from tests.work.shard_client import ShardClient, task_request, task_requests

pytestmark = pytest.mark.integration
agent = coordq.Agent("billing")
charges: list[str] = []
outage: list[str] = []


@agent.task(max_attempts=1)
async def invoice(ctx: coordq.Context, customer: str) -> str:
    await ctx.step("charge", charges.append, customer)
    for number in range(3):
        await ctx.step(f"line-{number}", ctx.emit, number)
    ctx.log("charged")
    if outage:
        raise ConnectionError(outage[0])
    await ctx.emit("sent")
    return customer


def fail(shard: ShardClient, amount: int, queue: str, **options: Any) -> list[str]:
    error = {"type": "Boom", "message": "it broke", "traceback": "a frame", "reason": "error"}
    shard.enqueue_requests(task_requests(amount, queue=queue, **options))
    claims = shard.claim_all(amount, queues=queue)
    for claim in claims:
        shard.finish_one(claim, "failed", json.dumps(error, separators=(",", ":")).encode())
    return [claim.id for claim in claims]


def dead(shard: ShardClient) -> set[str]:
    return set(map(bytes.decode, shard.execute("ZRANGE", shard.key("dead"), 0, -1)))


def with_traceback(shard: ShardClient, ids: list[str]) -> list[str]:
    return [one for one in ids if b"a frame" in shard.execute("GET", shard.key(f"t:{one}"))]


def fill(shard: ShardClient, amount: int, index: str = "failed-tasks") -> None:
    """Takes up room as if with the letters of as many queues, which hold one each."""
    shard.audit_at_end = False
    members = [word for number in range(amount) for word in (0, f"{index}{number}")]
    for key in ("dead", f"owned:{index}"):
        shard.execute("ZADD", shard.key(key), *members)


@pytest.mark.quick
@pytest.mark.parametrize("message", ["down", "down " * 390], ids=["small error", "large error"])
def test_a_failed_task_beyond_the_bound_can_be_retried(client: coordq.Client, message: str) -> None:
    """It loses its traceback, log and output, but not its arguments or steps."""
    charges.clear()
    outage[:] = [message]
    shard = ShardClient(client.engine)
    fill(shard, 10_000)
    handle = invoice.enqueue(client, "ada")
    run_burst(client, agent)

    error = client.tasks.get(handle.id).error
    assert error is not None
    assert (error["message"], error["traceback"]) == (message, None)
    assert shard.execute("EXISTS", shard.key(f"log:{handle.id}"), shard.key(f"o:{handle.id}")) == 0
    with raises_code("output-lost"):
        list(handle.stream())

    outage.clear()
    client.dead_letters.requeue(handle.id)
    run_burst(client, agent)
    assert (handle.result(0), charges) == ("ada", ["ada"])


@pytest.mark.parametrize("flood", ["one queue", "one tenant"])
def test_a_flood_loses_only_its_own_tracebacks(shard: ShardClient, flood: str) -> None:
    """Spreading it over many tenants, or over many queues, does not hide it."""
    fill(shard, 9980)
    payments = fail(shard, 5, "payments", tenant="shop")
    flooded = []
    for number in range(50):
        queue, tenant = ("checks", f"t{number}") if flood == "one queue" else (f"q{number}", "hog")
        flooded += fail(shard, 1, queue, tenant=tenant)

    assert dead(shard) >= {*payments, *flooded}
    assert with_traceback(shard, payments) == payments
    assert len(with_traceback(shard, flooded)) == 15


def test_shed_tasks_are_capped_unless_they_have_run(
    shard: ShardClient, redis_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise shedding would not protect Redis's memory."""
    fill(shard, 10_000, "dropped-tasks")
    (requeued,) = fail(shard, 1, "default", priority="low")
    shard.requeue(requeued)
    shard.set_queue_options(max_backlog=1)
    for priority in ("normal", "high", "critical"):
        shard.enqueue_request(task_request(priority=priority, on_full="shed"))
    flush_script_log(redis_url, shard.engine.namespace)

    assert (len(dead(shard)), shard.state(requeued)) == (10_001, "failed")
    assert caplog.text.count("queue default, no tenant has lost its 2 oldest expired or shed") == 1


def test_an_outdated_index_changes_no_task(shard: ShardClient) -> None:
    """Somebody has taken a letter off the list by hand, and left it in the index."""
    (requeued,) = fail(shard, 1, "default")
    shard.execute("ZREM", shard.key("dead"), requeued)
    shard.requeue(requeued)
    shard.claim_only()
    fill(shard, 9999)
    fail(shard, 3, "default")

    assert (shard.state(requeued), with_traceback(shard, [requeued])) == ("running", [requeued])


def test_a_purge_that_races_a_requeue_leaves_no_index(shard: ShardClient) -> None:
    """Wrong counts would make the wrong queue lose."""
    ids = fail(shard, 30, "default", tenant="shop")
    with ThreadPoolExecutor() as threads:
        requeued = threads.map(shard.requeue, ids)
        list(map(shard.delete, reversed(ids)))
        list(requeued)

    assert shard.execute("KEYS", shard.key("owned*")) == []
