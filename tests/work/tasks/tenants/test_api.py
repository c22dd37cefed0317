"""client.tenants, in both clients and over several shards."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

import coordq
from coordq.work.tasks.tenants.calls import TenantView, list_tenants
from tests.raising import raises_code


def test_a_tenant_is_listed_after_its_first_task(client: coordq.Client) -> None:
    """It has the default weight of 1 and shows its backlog."""
    assert client.tenants.list() == []

    client.tasks.enqueue("job", tenant="acme")

    assert client.tenants.list() == [TenantView("acme", 1, started=0, backlog=1)]
    assert client.tasks.get(client.tasks.enqueue("job", tenant="b").id).spec.tenant == "b"


def test_a_weight_may_be_set_before_the_first_task(client: coordq.Client) -> None:
    """An operator configures a tenant before it sends work."""
    assert client.tenants.set_weight("acme", 2.5) == TenantView("acme", 2.5, started=0, backlog=0)
    assert client.tenants.get("acme").to_json() == {
        "scheduled": 0,
        "name": "acme",
        "weight": 2.5,
        "started": 0,
        "backlog": 0,
        "queues": {},
    }

    client.tenants.delete("acme")

    assert client.tenants.list() == []


def test_a_weight_may_apply_to_one_queue(sharded_url: str) -> None:
    """It can be set before the tenant and the queue exist, and deleted separately."""
    with coordq.connect(sharded_url) as client:
        assert client.tenants.set_weight("acme", 9, queue="mail").queues == {"mail": 9}
        client.tenants.set_weight("acme", 2)
        assert client.tenants.get("acme") == TenantView("acme", 2, 0, 0, {"mail": 9})

        client.tenants.delete("acme", queue="mail")

        assert client.tenants.get("acme").queues == {}
        with raises_code("tenant-not-found", match="no weight of its own at queue 'mail'"):
            client.tenants.delete("acme", queue="mail")
        with raises_code("invalid-name"):
            client.tenants.set_weight("acme", 1, queue="no spaces")


def test_an_unknown_tenant_is_not_found(client: coordq.Client) -> None:
    """Both `get` and `delete` name the command that lists tenants."""
    for attempt in (client.tenants.get, client.tenants.delete):
        with raises_code("tenant-not-found", match="coordq queue tenant list") as caught:
            attempt("nobody")
        assert caught.value.facts == {"tenant": "nobody"}


@pytest.mark.parametrize("weight", [0, None])
def test_a_bad_weight_changes_nothing(client: coordq.Client, weight: Any) -> None:
    """It is refused before any shard is written. To the script, None would mean to delete."""
    with raises_code("invalid-limit"):
        client.tenants.set_weight("acme", weight)

    assert client.tenants.list() == []


def test_the_async_client_behaves_the_same(redis_url: str, namespace: str) -> None:
    """Each method is called at least once."""

    async def run() -> None:
        async with coordq.connect_async(redis_url, namespace=namespace) as client:
            await client.tasks.enqueue("job", tenant="acme")
            assert await client.tenants.set_weight("acme", 3) == TenantView("acme", 3, 0, 1)
            assert await client.tenants.list() == [await client.tenants.get("acme")]
            await client.tenants.delete("acme")
            assert (await client.tenants.get("acme")).weight == 1

    asyncio.run(run())


def test_the_views_of_shards_are_merged() -> None:
    """Counts are added up; the weight is the same on each shard."""
    from coordq.work.tasks.tenants.calls import merge_tenants

    parts = [TenantView("b", 1, 1, 1), TenantView("a", 3, 10, 2), TenantView("a", 3, 5, 4)]

    assert merge_tenants(parts) == [TenantView("a", 3, 15, 6), TenantView("b", 1, 1, 1)]


@pytest.mark.integration
def test_many_queues_are_added_up_over_several_calls(client: coordq.Client) -> None:
    """The dashboard asks every few seconds, so one call must not read all queues."""
    queues = [f"queue-{number}" for number in range(300)]
    for queue in queues:
        client.tasks.enqueue("job", queue=queue, tenant="acme")
    client.tasks.enqueue("job", queue="queue-7", tenant="globex")
    for queue in queues[::50]:
        client.tenants.set_weight("acme", 2, queue=queue)

    first_page = client.engine.run(replace(list_tenants(0), paged=False))

    assert sum(view.backlog for view in first_page) < 150
    acme = TenantView("acme", 1, started=0, backlog=300, queues=dict.fromkeys(queues[::50], 2))
    assert client.tenants.list() == [acme, TenantView("globex", 1, started=0, backlog=1)]
    assert client.tenants.get("acme") == acme
    with raises_code("invalid-name"):
        client.tenants.get("")


@pytest.mark.integration
def test_a_tenant_with_only_scheduled_tasks_is_listed(client: coordq.Client) -> None:
    """They take the room of a queue, so an operator has to find out whose they are."""
    options = {"tenant": "acme", "delay": 86_400, "expires": 60}
    client.tasks.enqueue_many([("job", {}, options)] * 300)

    assert client.tenants.list() == [TenantView("acme", 1, 0, 0, scheduled=300)]


def test_some_tenants_are_read_without_the_others(client: coordq.Client) -> None:
    """The dashboard reads one page of them."""
    for number, tenant in enumerate(("a", "b", "c"), 1):
        client.tasks.enqueue_many([("job", {})] * number, tenant=tenant, queue=f"q{number % 2}")
    client.tasks.enqueue("job", tenant="a", queue="q0")

    assert client.tenants._read_names() == ["a", "b", "c"]
    some = client.tenants._read_tenants("a", "c", "unknown", scheduled=False)
    assert [(one.name, one.backlog) for one in some] == [("a", 2), ("c", 3)]
