"""Lost-reply cases for tenants; see lost_reply_cases.py."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.work.tasks.calls import claim
from coordq.work.tasks.queues import calls
from coordq.work.tasks.tenants import calls as tenant_calls
from tests.work.consistency.lost_reply_cases import Check, case
from tests.work.shard_client import ShardClient, claim_request, task_requests
from tests.work.tasks.tenants.found import find_tenant


def passes(shard: ShardClient) -> dict[str, float]:
    """How far each tenant is."""
    flat = shard.execute("ZRANGE", shard.key("fair:default:2job~"), 0, -1, "WITHSCORES")
    return {flat[at].decode(): float(flat[at + 1]) for at in range(0, len(flat), 2)}


@case
def claim_from_tenants(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The same tasks are returned, and each tenant has paid once."""
    for name in ("a", "b"):
        shard.enqueue_requests(task_requests(10, tenant=name))
    before = passes(shard)

    def check(claimed: Any) -> None:
        assert [each.spec.tenant for each in claimed.claims] == ["a", "a", "b", "a"]
        assert passes(shard) == {"a": before["a"] + 3, "b": before["b"] + 1}
        assert find_tenant(shard, "a").started == 3

    return claim.claim(0, claim_request(4)), check


@case
def set_tenant_weight(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The distance to the next turn is halved once, not twice."""
    shard.enqueue_requests(task_requests(10, tenant="a"))
    shard.enqueue_requests(task_requests(10, tenant="b"))
    before = passes(shard)

    def check(known: Any) -> None:
        assert known is True
        assert passes(shard) == {"a": before["a"], "b": (before["a"] + before["b"]) / 2}

    return tenant_calls.set_tenant_weight(0, "b", 2), check


@case
def set_tenant_weight_for_a_queue(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It changes there only."""
    shard.enqueue_requests(task_requests(10, tenant="a"))
    shard.enqueue_requests(task_requests(10, tenant="b"))
    before = passes(shard)

    def check(_: Any) -> None:
        assert passes(shard) == {"a": before["a"], "b": (before["a"] + before["b"]) / 2}
        assert find_tenant(shard, "b").queues == {"default": 2}

    return tenant_calls.set_tenant_weight(0, "b", 2, queue="default"), check


@case
def delete_tenant(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Nothing is left; the reply is that of the first call."""
    shard.run(tenant_calls.set_tenant_weight(0, "a", 3))

    def check(_: Any) -> None:
        assert find_tenant(shard, "a") is None

    return tenant_calls.set_tenant_weight(0, "a", None), check


@case
def list_tenants(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    shard.enqueue_requests(task_requests(3, tenant="a"))

    def check(page: Any) -> None:
        assert page == [tenant_calls.TenantView("a", 1, started=0, backlog=3)]

    return tenant_calls.list_tenants(0), check


@case
def switch_turns_off(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Each tenant ranks by the age of its first task, however often the call is repeated."""
    for name in ("a", "b"):
        shard.enqueue_requests(task_requests(2, tenant=name))
    ages = {
        name: shard.execute("LINDEX", shard.key(f"ready:default:2job~{name}"), 0) for name in "ab"
    }

    def check(seen: Any) -> None:
        assert not seen.fair
        assert passes(shard) == {name: int(ages[name][:9], 32) for name in "ab"}

    return calls.set_queue_options(0, "default", fair=False), check
