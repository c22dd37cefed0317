"""Chapter 27. Tenants and fair share.

A tenant is the customer or team that a task belongs to. Tenants take turns in a queue, so one
tenant's large backlog does not block the others.
"""

from __future__ import annotations

import json
from collections import Counter
from uuid import uuid4

import pytest

from coordq import Client
from tests.raising import raises_code
from tests.tutorial.conftest import Shell

AGENTS = """
from itertools import count

from coordq import Agent

agent = Agent("printer")
turns = count()


@agent.task
async def print_label(text: str) -> int:
    return next(turns)
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def order_of(client: Client, work: dict[str, int]) -> list[str]:
    """Enqueues all tasks into a paused queue, resumes it, and returns the tenants in run order."""
    client.queues.pause("default")
    handles = [
        (tenant, handle)
        for tenant, amount in work.items()
        for handle in client.tasks.enqueue_many(
            [("print_label", {"text": uuid4().hex})] * amount, tenant=tenant
        )
    ]
    client.queues.resume("default")
    ran = [(handle.result(timeout=60), tenant) for tenant, handle in handles]
    return [tenant for _, tenant in sorted(ran)]


def test_tenants_take_turns(client: Client) -> None:
    """Enqueue with `tenant=`, and each tenant gets its share regardless of the others' backlog."""
    order = order_of(client, {"megacorp": 200, "bakery": 10, "school": 10})

    assert Counter(order[:40])["bakery"] == 10, "it did not wait for the two hundred before it"
    assert Counter(order[:40])["school"] == 10
    assert order[-100:] == ["megacorp"] * 100, "and all of megacorp's tasks have run"


def test_a_higher_weight_gives_a_larger_share(client: Client) -> None:
    """Weight 3 gives three turns to the others' one. It also applies to tasks that already wait."""
    client.tenants.set_weight("megacorp", 3)

    order = order_of(client, {"bakery": 100, "megacorp": 100})

    assert 70 <= Counter(order[:100])["megacorp"] <= 80


def test_a_weight_can_be_set_for_one_queue(client: Client, shell: Shell) -> None:
    """It overrides the tenant's general weight in that queue only."""
    shell("queue", "tenant", "weight", "school", "4", "--queue", "mail")

    assert client.tenants.get("school").queues == {"mail": 4}
    assert "mail 4" in shell("queue", "tenant", "list")
    client.tenants.delete("school", queue="mail")
    assert client.tenants.get("school").queues == {}


def test_fair_share_can_be_turned_off_for_a_queue(client: Client, shell: Shell) -> None:
    """With `fair=False` or `--in-order`, the oldest task starts first. `--fair` switches back."""
    shell("queue", "set", "default", "--in-order")
    assert "in order of age" in shell("queue", "show", "default")

    order = order_of(client, {"bakery": 60, "megacorp": 10})

    assert set(order[:50]) == {"bakery"}, "megacorp came later, and all of it starts later"
    assert client.queues.set("default", fair=True).fair


def test_tenants_can_be_listed(client: Client, shell: Shell) -> None:
    """`coordq queue tenant list` shows each tenant's weight, started tasks and backlog."""
    shell("queue", "tenant", "weight", "school", "0.5")
    listed = {one["name"]: one for one in json.loads(shell("queue", "tenant", "list", "--json"))}

    assert listed["school"]["weight"] == 0.5
    assert listed["megacorp"]["started"] == client.tenants.get("megacorp").started > 200
    assert listed["bakery"]["backlog"] == 0


def test_a_weight_of_zero_is_refused(client: Client) -> None:
    """With weight 0 a tenant's tasks would wait forever, unnoticed."""
    with raises_code("invalid-limit"):
        client.tenants.set_weight("school", 0)
