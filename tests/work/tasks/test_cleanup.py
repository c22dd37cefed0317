"""tasks/cleanup deletes what is too old, page by page, and nothing else."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.errors import CoordqError, StaleEpoch
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.work.tasks.calls.maintenance import TaskCleanupPage, cleanup, remove_unused_queues
from coordq.work.tasks.tenants.calls import remove_unused_tenants
from tests.work.shard_client import ShardClient, task_requests

DAY_MS = 86_400_000


def make_dead_letters(shard: ShardClient, amount: int) -> list[str]:
    """Make dead letters. Returns their ids."""
    shard.enqueue_requests(task_requests(amount))
    held = shard.claim(amount).claims
    for claim in held:
        shard.finish_one(claim, "failed")
    return [claim.id for claim in held]


def age(shard: ShardClient, *ids: str, by_ms: int) -> None:
    """Let dead letters be older."""
    for task_id in ids:
        shard.execute("ZADD", shard.key("dead"), shard.now_ms() - by_ms, task_id)


def clean_up(
    shard: ShardClient, *, dead_ms: int = 0, events_ms: int = 0, limit: int = 100
) -> list[TaskCleanupPage]:
    """Run a complete cleanup."""
    pages, cursor = [], b""
    while True:
        call = cleanup(shard.shard, cursor, dead_ms=dead_ms, events_ms=events_ms, limit=limit)
        pages.append(shard.engine.run(call))
        cursor = pages[-1].cursor
        if not cursor and pages[-1].dead_letters < limit:
            return pages


def test_old_dead_letters_are_deleted(shard: ShardClient) -> None:
    """With everything that belongs to them; young ones stay."""
    old, young = make_dead_letters(shard, 2)
    shard.execute("RPUSH", shard.key(f"log:{old}"), "it began")
    shard.execute("SET", shard.key(f"progress:{old}"), "{}")
    age(shard, old, by_ms=2 * DAY_MS)

    clean_up(shard, dead_ms=DAY_MS)

    assert shard.keys_of_task(old) == []
    assert shard.state(young) == "failed"


def test_without_a_retention_dead_letters_stay(shard: ShardClient) -> None:
    """Until somebody decides about them."""
    (task_id,) = make_dead_letters(shard, 1)
    age(shard, task_id, by_ms=1000 * DAY_MS)

    clean_up(shard)

    assert shard.state(task_id) == "failed"


def test_many_dead_letters_are_deleted_page_by_page(shard: ShardClient) -> None:
    """No call takes long."""
    ids = make_dead_letters(shard, 25)
    age(shard, *ids, by_ms=2 * DAY_MS)

    pages = clean_up(shard, dead_ms=DAY_MS, limit=10)

    assert [page.dead_letters for page in pages] == [10, 10, 5]


def test_old_events_are_deleted(shard: ShardClient) -> None:
    """Recent ones stay."""
    shard.execute("XADD", shard.key("events"), "1000-0", "e", "ready - - \nold")
    shard.enqueue()

    (page,) = clean_up(shard, events_ms=DAY_MS)

    assert page.events == 1
    assert [event.kind for event in shard.events()] == ["ready"]


def test_without_a_retention_events_stay(shard: ShardClient) -> None:
    """The stream has a maximum length."""
    shard.execute("XADD", shard.key("events"), "1000-0", "e", "ready - - \nold")

    clean_up(shard)

    assert len(shard.events()) == 1


def test_a_missing_ready_list_leaves_the_index(shard: ShardClient) -> None:
    """It was deleted by hand. Lists with tasks stay in the index."""
    shard.enqueue()
    shard.execute("ZADD", shard.key("ready-index:default"), 1, "2nobody")

    (page,) = clean_up(shard)

    assert page.ready_lists == 1
    assert shard.execute("ZRANGE", shard.key("ready-index:default"), 0, -1) == [b"2job"]


def test_a_former_leader_deletes_nothing(shard: ShardClient) -> None:
    """Its retention may differ from the new leader's."""
    (task_id,) = make_dead_letters(shard, 1)
    age(shard, task_id, by_ms=2 * DAY_MS)
    shard.run(publish_epoch(0, 8))
    before = shard.dump()

    with pytest.raises(StaleEpoch):
        shard.run(cleanup(0, dead_ms=1, events_ms=1, epoch=7))

    assert shard.dump() == before


@pytest.mark.parametrize("epoch", ["soon", "1.5"])
def test_an_epoch_that_is_no_whole_number_is_refused(shard: ShardClient, epoch: Any) -> None:
    """If it were stored, no later leader could be compared with it."""
    with pytest.raises(CoordqError, match=f"BADEPOCH {epoch}|{epoch}.* epoch|epoch.*{epoch}"):
        shard.run(cleanup(0, epoch=epoch))

    assert shard.execute("GET", shard.key("epoch")) is None


def test_what_may_be_in_use_is_not_removed(shard: ShardClient) -> None:
    """A tenant that has just started a task, and a key that coordq did not write."""
    shard.audit_at_end = False
    shard.claim_by_id(shard.enqueue(tenant="acme"))
    shard.execute("SET", shard.key("queue:foreign"), "junk")

    assert shard.run(remove_unused_tenants(0, "remove", ["acme"], epoch=1)) == set()
    assert shard.run(remove_unused_queues(0, "remove", ["foreign"], epoch=1)) == set()
