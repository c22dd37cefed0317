"""Each guarantee about a queue holds at each of its entrances, with callers that race.

A new guarantee needs a function and a line in `GUARANTEES`; entrances.py has the entrances.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from uuid import uuid4

import pytest

import coordq
from coordq.testing import InProcessWorker
from tests.waiting import wait_until
from tests.work.admission.entrances import ENTRANCES, REFUSALS, Entrance, Send
from tests.work.admission.shop import QUEUE, Call, Shop


class AllRefused(Exception):
    """The entrance has accepted none of the calls."""


def prepare(shop: Shop, entrance: Entrance, callers: Sequence[Sequence[Call]]) -> list[Send]:
    """Prepares the calls of each caller, and then pauses the queue so that its tasks stay."""
    try:
        senders = [entrance.prepare(shop, calls) for calls in callers]
    except REFUSALS as error:
        raise AllRefused from error
    shop.client.queues.pause(QUEUE)
    return senders


def race(senders: Sequence[Send]) -> list[list[str]]:
    """Lets all callers send at once. Returns the ids that each has got."""
    start = threading.Barrier(len(senders))

    def send_together(send: Send) -> list[str]:
        start.wait()
        return send()

    with ThreadPoolExecutor(len(senders)) as threads:
        accepted = list(threads.map(send_together, senders))
    if not any(accepted):
        raise AllRefused
    return accepted


def keeps_the_order_of_a_key(shop: Shop, entrance: Entrance) -> None:
    """Each caller's tasks run in their order, after the task that the key has already."""
    keys = [f"account:{shop.new_name()}" for _ in range(3)]
    callers = [[Call(f"{key} {n}", {"limits": [key]}) for n in range(1, 6)] for key in keys]
    senders = prepare(shop, entrance, callers)
    heads = [
        shop.client.tasks.enqueue("job", {"label": f"{key} 0"}, limits=[key], delay="1h")
        for key in keys
    ]

    accepted = race(senders)
    shop.client.queues.resume(QUEUE)
    for head in heads:
        shop.client.tasks.retry(head.id)

    for key, ids in zip(keys, accepted, strict=True):
        assert [shop.wait_for_end(task_id) for task_id in ids] == ["succeeded"] * 5
        runs = [label for label in shop.runs if label.startswith(f"{key} ")]
        assert runs == [f"{key} {n}" for n in range(6)]


def has_one_live_task_for_a_key(shop: Shop, entrance: Entrance, **options: Any) -> None:
    """Of four callers with one unique key, one gets a task in."""
    options["unique"] = shop.new_name()
    race(prepare(shop, entrance, [[Call(shop.new_name(), options)] for _ in range(4)]))

    assert len(shop.backlog()) == 1


def keeps_unique_keys_of_tenants_apart(shop: Shop, entrance: Entrance) -> None:
    """Two tenants use one key. Each has one task, and no caller gets that of the other."""
    key = shop.new_name()
    tenants = ["acme", "globex", "acme", "globex"]
    callers = [[Call(shop.new_name(), {"unique": key, "tenant": tenant})] for tenant in tenants]

    accepted = race(prepare(shop, entrance, callers))

    assert sorted(task.spec.tenant for task in shop.backlog()) == ["acme", "globex"]
    for tenant, ids in zip(tenants, accepted, strict=True):
        assert {shop.client.tasks.get(task_id).spec.tenant for task_id in ids} <= {tenant}


def puts_the_tenant_into_keys_of_limits(shop: Shop, entrance: Entrance) -> None:
    """The declared limit is `chat:{tenant}:7`."""
    shop.client.limits.set("chat", unlimited=True)
    tenants = ["acme", "globex"]
    callers = [[Call(shop.new_name(), {"tenant": tenant}, name="chat")] for tenant in tenants]

    accepted = race(prepare(shop, entrance, callers))

    for tenant, (task_id,) in zip(tenants, accepted, strict=True):
        assert shop.client.tasks.get(task_id).spec.limits == (f"chat:{tenant}:7",)


def cancels_no_task_of_another_tenant(shop: Shop, entrance: Entrance, on_conflict: str) -> None:
    """One tenant holds the only permit of a shared limit. The tasks of two others wait for it."""
    limit = shop.new_name()
    shop.client.limits.set(limit, unlimited=True)
    callers = [[Call(shop.new_name(), {"limits": [limit], "tenant": t})] for t in ("b", "c")]
    senders = prepare(shop, entrance, callers)
    shop.client.queues.resume(QUEUE)
    shop.client.limits.set(limit, concurrency=1, on_conflict=on_conflict)
    shop.held[limit] = threading.Event()
    holder = shop.client.tasks.enqueue("job", {"label": limit}, limits=[limit], tenant="a")
    wait_until(lambda: limit in shop.runs)

    ids = [task_id for ids in race(senders) for task_id in ids]

    def is_decided(task_id: str) -> bool:
        is_waiting = "waits for limit" in shop.client.tasks.why(task_id)
        return is_waiting or shop.client.tasks.get(task_id).state.ended

    wait_until(lambda: all(map(is_decided, ids)))
    shop.held[limit].set()
    assert [shop.wait_for_end(task_id) for task_id in [holder.id, *ids]] == ["succeeded"] * 3


def starts_no_task_before_its_parents(shop: Shop, entrance: Entrance) -> None:
    """One parent of each task has not run yet."""
    callers = [[Call(shop.new_name(), has_parent=True)] for _ in range(2)]

    accepted = race(prepare(shop, entrance, callers))

    assert [shop.client.tasks.get(task_id).state for (task_id,) in accepted] == ["waiting"] * 2


def respects_the_bound_of_the_queue(shop: Shop, entrance: Entrance) -> None:
    """Eight callers want three places. Exactly three get one, and the others leave nothing."""
    senders = prepare(shop, entrance, [[Call(shop.new_name())] for _ in range(8)])
    shop.client.queues.set(QUEUE, max_backlog=3)

    accepted = [task_id for ids in race(senders) for task_id in ids]

    assert sorted(task.id for task in shop.backlog()) == sorted(accepted)
    assert len(accepted) == 3
    assert not shop.client.tasks.list(queue=QUEUE, state="waiting")


Guarantee = Callable[[Shop, Entrance], None]
GUARANTEES: dict[str, tuple[str, Guarantee]] = {
    # Each has the feature that an entrance needs for it.
    "order": ("order", keeps_the_order_of_a_key),
    "unique key": ("unique", has_one_live_task_for_a_key),
    "keep-last": ("unique", partial(has_one_live_task_for_a_key, on_duplicate="keep-last")),
    "unique keys of tenants": ("unique", keeps_unique_keys_of_tenants_apart),
    "limits of tenants": ("tenant", puts_the_tenant_into_keys_of_limits),
    "cancel-oldest": (
        "tenant",
        partial(cancels_no_task_of_another_tenant, on_conflict="cancel-oldest"),
    ),
    "skip": ("tenant", partial(cancels_no_task_of_another_tenant, on_conflict="skip")),
    "parents": ("parents", starts_no_task_before_its_parents),
    "room": ("room", respects_the_bound_of_the_queue),
}
VARIANT_ENTRANCES = {
    "async enqueue",
    "empty depends_on",
    "enqueue in a handler",
    "flow in a handler",
    "flow with an empty map",
    "included flow",
    "retry after a cancel",
}
"""They lead to the script of another entrance."""


def is_quick(guarantee: str, entrance: str) -> bool:
    """Each guarantee is quick at the main entrances, and two are quick at all but the variants."""
    if entrance in {"enqueue", "large bulk", "flow"}:
        return True
    return entrance not in VARIANT_ENTRANCES and guarantee in {"unique keys of tenants", "room"}


CASES = [
    pytest.param(
        entrance,
        feature,
        guarantee,
        id=f"{name} at {entrance.name}",
        marks=() if is_quick(name, entrance.name) else pytest.mark.integration,
    )
    for name, (feature, guarantee) in GUARANTEES.items()
    for entrance in ENTRANCES
    if feature not in entrance.lacks.split()
]


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.integration)])
def running_shop(request: pytest.FixtureRequest, redis_url: str) -> Iterator[Shop]:
    """The application on so many shards. Its tests share one worker, which is costly to start."""
    url = f"{redis_url}?ns=shop-{uuid4().hex[:12]}&shards={request.param}"
    with coordq.connect(url) as client:
        client.limits.set("account", ordered=True)
        shop = Shop(client)
        with InProcessWorker(client, shop.agent):
            yield shop


@pytest.fixture
def shop(running_shop: Shop) -> Iterator[Shop]:
    """The application, with an empty queue that is neither paused nor bounded."""
    yield running_shop
    running_shop.reset()


@pytest.mark.parametrize(("entrance", "feature", "guarantee"), CASES)
def test_a_guarantee_holds_at_every_entrance(
    shop: Shop, entrance: Entrance, feature: str, guarantee: Guarantee
) -> None:
    """An entrance either keeps a guarantee, or is known to refuse the calls that would need it."""
    refused = entrance.refuses.split()
    if shop.client.engine.shards > 1:
        refused += entrance.refuses_on_shards.split()

    if feature not in refused:
        guarantee(shop, entrance)
        return
    with pytest.raises(AllRefused):
        guarantee(shop, entrance)
    assert not shop.backlog()
