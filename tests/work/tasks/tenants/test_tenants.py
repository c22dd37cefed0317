"""Tenants as operators see them: who they are, what they weigh, and invalid calls."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from coordq.work.tasks.model import TaskState
from coordq.work.tasks.options.model import DEFAULTS
from coordq.work.tasks.tenants import calls
from tests.raising import raises_code
from tests.work.shard_client import ShardClient
from tests.work.tasks.listed import listed
from tests.work.tasks.tenants.found import find_tenant
from tests.work.tasks.tenants.test_turns import claimed_tenants, enqueue_for, set_weights

pytestmark = pytest.mark.integration

BAD_WEIGHTS = [0, -1, 0.0009, 1001, float("nan"), float("inf"), True, "3"]
BAD_NAMES = ["", " ", "a b", "a~b", "~", "ü", "-a", "a\nb", "x" * 101, 7]


# -- reading -----------------------------------------------------------------------------------


def test_a_tenant_has_weight_count_and_backlog(shard: ShardClient) -> None:
    """Over all queues."""
    set_weights(shard, a=2)
    enqueue_for(shard, "a", 3)
    enqueue_for(shard, "a", 4, queue="mail")
    enqueue_for(shard, "a", 2, priority="low")
    shard.claim(2)

    tenants = shard.run(calls.list_tenants(0))

    assert tenants == [calls.TenantView("a", 2, started=2, backlog=7)]
    assert find_tenant(shard, "a") == tenants[0]
    assert find_tenant(shard, "nobody") is None


def test_a_thousand_tenants_are_listed_page_by_page(shard: ShardClient) -> None:
    """None is missing."""
    for number in range(1000):
        shard.execute("HSET", shard.key("tenants"), f"t{number}", "1")

    call = calls.list_tenants(0)

    assert len(shard.run(call)) == 1000
    assert len(shard.run(replace(call, paged=False))) < 1000


def test_a_deleted_tenant_has_the_default_weight(shard: ShardClient) -> None:
    """Its tasks stay, so it is still listed."""
    set_weights(shard, a=9)
    enqueue_for(shard, "a", 3)
    shard.claim_only()

    assert shard.run(calls.set_tenant_weight(0, "a", None))
    assert find_tenant(shard, "a") == calls.TenantView("a", 1, started=0, backlog=2)

    shard.claim(2)
    assert shard.run(calls.set_tenant_weight(0, "a", None))
    assert find_tenant(shard, "a") is None
    assert not shard.run(calls.set_tenant_weight(0, "a", None))


def test_ready_tasks_of_all_tenants_are_listed(shard: ShardClient) -> None:
    """In one list."""
    ids = [*enqueue_for(shard, "a", 2), *enqueue_for(shard, "b", 1), shard.enqueue()]

    found = listed(shard, TaskState.READY)

    assert {task.id for task in found} == set(ids)
    assert shard.queue().oldest_ready_ms is not None


def test_task_details_include_the_tenant_s_turn(shard: ShardClient) -> None:
    """Its share, how many tenants are before it, and the position among its own tasks."""
    set_weights(shard, a=3)
    enqueue_for(shard, "b", 5)
    *_, last = enqueue_for(shard, "a", 4)

    glance = shard.details(last)

    assert glance.tenant_position is not None
    assert (
        glance.tenant_position.weight,
        glance.tenant_position.total_weight,
        glance.tenant_position.tenants,
    ) == (3, 4, 2)
    assert (glance.tenant_position.ahead, glance.tenant_position.share) == (1, 0.75)
    assert glance.task.position == 3
    assert shard.details(shard.enqueue()).tenant_position is None


# -- weights at one queue ----------------------------------------------------------------------


def test_a_weight_for_a_queue_applies_only_there(shard: ShardClient) -> None:
    """It replaces the general one, in whatever order they are set."""
    shard.run(calls.set_tenant_weight(0, "a", 3, queue="mail"))
    for queue in ("mail", "default"):
        for name in ("a", "b"):
            enqueue_for(shard, name, 100, queue=queue)
    set_weights(shard, a=1.0)

    shares = {
        queue: Counter(one.spec.tenant for one in shard.claim(40, queues=queue).claims)["a"]
        for queue in ("mail", "default")
    }

    assert 19 <= shares["default"] <= 21
    assert 29 <= shares["mail"] <= 31
    glance = shard.details(enqueue_for(shard, "a", queue="mail")[0])
    assert glance.tenant_position is not None
    assert (glance.tenant_position.weight, glance.tenant_position.total_weight) == (3, 4)


def test_a_weight_for_a_queue_takes_effect_at_once(shard: ShardClient) -> None:
    """Only in this queue the tenant moves."""
    for queue in ("mail", "default"):
        for name in ("a", "b"):
            enqueue_for(shard, name, 50, queue=queue)

    def passes(queue: str) -> list[float]:
        key = shard.key(f"fair:{queue}:2job~")
        return [float(shard.execute("ZSCORE", key, name)) for name in ("a", "b")]

    first, second = passes("mail")
    before = passes("default")

    assert not shard.run(calls.set_tenant_weight(0, "b", 4, queue="mail"))
    assert passes("mail") == [first, first + (second - first) / 4]
    set_weights(shard, b=100)
    assert passes("mail") == [first, first + (second - first) / 4]
    assert passes("default") == [before[0], before[0] + (before[1] - before[0]) / 100]
    assert shard.run(calls.set_tenant_weight(0, "b", None, queue="mail"))
    assert passes("mail") == [first, first + (second - first) / 100]


def test_deleting_a_tenant_deletes_all_its_weights(shard: ShardClient) -> None:
    """Those for single queues, too."""
    shard.run(calls.set_tenant_weight(0, "a", 5, queue="mail"))
    assert find_tenant(shard, "a") == calls.TenantView("a", 1, 0, 0, {"mail": 5})

    assert shard.run(calls.set_tenant_weight(0, "a", None))

    assert find_tenant(shard, "a") is None
    assert shard.execute("EXISTS", shard.key("weights:mail")) == 0


# -- invalid calls -----------------------------------------------------------------------------


@pytest.mark.parametrize("weight", BAD_WEIGHTS, ids=str)
def test_an_invalid_weight_is_refused(weight: Any) -> None:
    """The message has the allowed range, and nothing is sent."""
    with raises_code("invalid-limit", match=r"0\.001 to 1000") as caught:
        calls.set_tenant_weight(0, "a", weight)

    assert caught.value.code == "invalid-limit"


@pytest.mark.parametrize("name", BAD_NAMES, ids=repr)
def test_an_invalid_tenant_is_refused(name: Any) -> None:
    """Names become parts of keys and command lines."""
    for attempt in (
        lambda: DEFAULTS.merge(tenant=name),
        lambda: calls.set_tenant_weight(0, name, 1),
        lambda: calls.set_tenant_weight(0, name, None),
    ):
        with raises_code("invalid-name") as caught:
            attempt()
        assert caught.value.code == "invalid-name"


@pytest.mark.parametrize("scribble", ["0", "-3", "nan", "1e9", "much", ""])
def test_an_unrecognized_weight_counts_as_one(shard: ShardClient, scribble: str) -> None:
    """No tenant gets everything, or nothing, because of it."""
    shard.execute("HSET", shard.key("tenants"), "odd", scribble)
    enqueue_for(shard, "odd", 20)
    enqueue_for(shard, "even", 20)

    assert Counter(claimed_tenants(shard, 20)) == {"odd": 10, "even": 10}


@pytest.mark.parametrize("key", ["fair:default:2job~", "tenants"])
def test_a_key_of_another_type_loses_no_task(shard: ShardClient, key: str) -> None:
    """The claim fails before a task has left its ready list, and works when the key is gone."""
    enqueue_for(shard, "a", 3)
    enqueue_for(shard, "b", 3)
    before = shard.execute("DUMP", shard.key(key))
    shard.execute("SET", shard.key(key), "what is this")

    with pytest.raises(Exception, match="WRONGTYPE"):
        shard.claim(4)

    shard.execute("RESTORE", shard.key(key), 0, before, "REPLACE")
    assert len(shard.claim(10).claims) == 6
