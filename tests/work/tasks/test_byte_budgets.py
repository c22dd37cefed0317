"""A call that carries several values ends with the one that brings it to 256 KiB."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.engine.call import PAGE_BYTES, Call
from coordq.errors import InvalidOption
from coordq.testing import InProcessWorker
from coordq.work.journal.calls import checkpoint
from coordq.work.tasks.calls import claim, queries
from coordq.work.tasks.calls.task_data import get_checkpoints
from coordq.work.tasks.task_builder import split_into_batches
from coordq.work.tasks.tenants.calls import set_tenant_weight
from tests.work.replay.waits.wait_helpers import send_signal_page, suspended_task, wait
from tests.work.shard_client import ShardClient, claim_request, error_body, task_request

pytestmark = pytest.mark.integration

LARGE = {"text": "x" * 100_000}


def claimed_pages(shard: ShardClient) -> list[list[claim.Claim]]:
    """Claims until nothing is left. Each call is repeated, as after a lost reply."""
    found: list[list[claim.Claim]] = []
    while True:
        call: Call[claim.ClaimResult] = claim.claim(0, claim_request(16))
        result = shard.run(call)
        assert shard.run(call).claims == result.claims
        found.append(list(result.claims))
        shard.audit()
        if not result.more:
            return found


@pytest.mark.quick
@pytest.mark.parametrize("tenant", [{}, {"tenant": "acme"}], ids=["plain", "tenant"])
def test_a_claim_ends_at_its_budget_and_keeps_the_order(
    shard: ShardClient, tenant: dict[str, Any]
) -> None:
    """What does not fit stays at the head of its list."""
    ids = [shard.enqueue("job", LARGE, **tenant) for _ in range(8)]

    found = claimed_pages(shard)

    assert [[one.id for one in page] for page in found] == [ids[:3], ids[3:6], ids[6:]]


def test_options_count_towards_the_budget(shard: ShardClient) -> None:
    """Headers make a record large, too."""
    requests = [task_request(headers={"h": " " * 4000}) for _ in range(30)]
    assert [len(places) for _, places in split_into_batches(requests, 1)] == [22, 8]
    shard.enqueue_requests(requests)

    assert len(shard.claim(30).claims) == 22
    with pytest.raises(InvalidOption, match="percent-encoded"):
        task_request(headers={"h": "\N{GRINNING FACE}" * 4000})


@pytest.mark.parametrize("in_order", [False, True])
def test_tenants_keep_their_turns(shard: ShardClient, *, in_order: bool) -> None:
    """The order is the same as that of claims for one task each."""
    orders = []
    for queue, want in (("one", 1), ("many", 16)):
        shard.set_queue_options(queue, fair=not in_order)
        shard.run(set_tenant_weight(0, "a", 4, queue=queue))
        for tenant in "aaaaaaaabbbc":
            shard.enqueue("job", LARGE, tenant=tenant, queue=queue)
        order = ""
        while claims := shard.claim(want, queues=queue).claims:
            assert len(claims) <= 3
            order += "".join(one.spec.tenant for one in claims)
        orders.append(order)

    assert Counter(orders[1]) == {"a": 8, "b": 3, "c": 1}
    assert in_order or orders[0] == orders[1]


def test_rerouted_tasks_are_claimed_a_few_at_a_time(shard: ShardClient) -> None:
    """The others stay on offer, and the worker is told to come again."""
    for _ in range(4):
        shard.enqueue("job", LARGE)
        shard.finish_one(shard.claim_only(), "reroute", b'{"rerouted_to":"bb"}', 60_000)
    calls = (claim.claim(0, replace(claim_request(9), served=" #bb job ")) for _ in range(2))

    results = [shard.run(call) for call in calls]

    assert [(len(one.claims), one.more) for one in results] == [(3, True), (1, False)]


def test_a_signal_is_copied_to_a_few_tasks_at_a_time(shard: ShardClient) -> None:
    """The next page resumes the rest."""
    for _ in range(7):
        suspended_task(shard, wait("signal", name="go"))

    found = [send_signal_page(shard, "go", "x" * 60_000) for _ in range(2)]

    assert [(one.woken, one.more) for one in found] == [(5, True), (2, False)]


def test_ended_tasks_are_reported_a_few_at_a_time(shard: ShardClient) -> None:
    """The reply has the first of them."""
    ids = [shard.enqueue() for _ in range(5)]
    for held in shard.claim(5).claims:
        shard.finish_one(held, "failed", error_body(message="x" * 100_000))

    assert [task.id for task in shard.run(queries.notify_on_completion(ids))] == ids[:3]


def test_checkpoints_that_do_not_fit_still_say_what_they_wait_for(shard: ShardClient) -> None:
    """`why` and the detector of stuck flows make one call."""
    ids = [suspended_task(shard, wait("approval")).id for _ in range(2)]
    fields = [part for number in range(400) for part in (f"w:{number}", "1" * 3000)]
    shard.execute("HSET", shard.key(f"checkpoint:{ids[0]}"), *fields)

    found = shard.run(get_checkpoints(0, ids))

    assert sum(len(text) for one in found for text in one.values()) < 2 * PAGE_BYTES
    assert all({"wait", "cursor"} <= one.keys() for one in found)


@pytest.mark.quick
def test_a_worker_moves_large_values_a_few_at_a_time(client: Client) -> None:
    """It has all checkpoints, and no call stores more than three results."""
    shard, agent = ShardClient(client.engine), coordq.Agent("reader")

    @agent.task
    async def job(ctx: coordq.Context) -> str:
        return str(ctx.state)

    handles = client.tasks.enqueue_many([("job", {})] * 12)
    for held in shard.claim(12).claims:
        shard.run(checkpoint(held.key, b'"%s"' % (held.id.encode() * 5000)))
        shard.release(held)

    with InProcessWorker(client, agent):
        assert [one.result(60) for one in handles] == [one.id * 5000 for one in handles]
    entries = shard.execute("XRANGE", shard.key("events"), "-", "+")  # one for each call
    assert sum(fields[1].startswith(b"succeeded") for _, fields in entries) >= 4
