"""Tests ids that the caller chooses: they are enqueued once, and always mean the same task."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from coordq import Client, new_id
from coordq.engine import keys
from coordq.errors import InvalidInput, TaskNotFound
from tests.raising import raises_code
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

DAY_MS = 86_400_000


@pytest.mark.quick
@pytest.mark.parametrize("after", [False, True], ids=["plain", "depends_on"])
@pytest.mark.parametrize("end", ["expired", "deleted"])
def test_an_id_stays_known_for_a_day_after_its_record(
    client: Client, end: str, *, after: bool
) -> None:
    """A relay may repeat its call long after the task has run."""
    shard, task_id = ShardClient(client.engine), new_id()
    options: dict[str, Any] = {"id": task_id, "result_ttl": 1000}
    if after:
        options["depends_on"] = client.tasks.enqueue("first", id=new_id())
        shard.finish_one(shard.claim_by_id(options["depends_on"].id))
    client.tasks.enqueue("job", {"a": 1, "b": 2}, **options)
    shard.finish_one(shard.claim_by_id(task_id), "succeeded" if end == "expired" else "failed")
    if end == "expired":
        shard.execute("PEXPIRE", keys.task(shard.key(""), task_id), 0)
    else:
        shard.delete(task_id)

    handle = client.tasks.enqueue("job", {"b": 2, "a": 1}, **options)

    with pytest.raises(TaskNotFound):
        handle.describe()
    with pytest.raises(TaskNotFound):
        client.tasks.run("job", {"a": 1, "b": 2}, wait_timeout=60, **options)
    with raises_code("id-conflict"):
        client.tasks.enqueue("job", {"a": 2}, **options)
    record_ms = 1_000_000 * (end == "expired")
    assert (
        -600_000 < shard.execute("PTTL", shard.key(f"known-id:{task_id}")) - DAY_MS - record_ms <= 0
    )


@pytest.mark.parametrize("chosen", [True, False], ids=["chosen", "generated"])
@pytest.mark.parametrize(("name", "text"), [("other", "a"), ("job", "b")])
@pytest.mark.parametrize("size", [1, 5000])
def test_an_id_is_refused_for_another_task(
    client: Client, name: str, text: str, size: int, *, chosen: bool
) -> None:
    """Otherwise the second task would be dropped silently."""
    first = client.tasks.enqueue("job", {"text": "a" * size}, id=new_id() if chosen else None)

    with raises_code("id-conflict"):
        client.tasks.enqueue(name, {"text": text * size}, id=first.id)

    assert client.tasks.enqueue("job", {"text": "a" * size}, id=first.id).id == first.id
    assert (first.describe().name, first.describe().args) == ("job", {"text": "a" * size})


def test_a_batch_refuses_only_the_item_in_conflict(client: Client) -> None:
    """Also when the first use of the id is in the same batch."""
    one, two = {"id": new_id()}, {"id": new_id()}
    items = [("job", {"n": n}, own) for n, own in [(1, one), (1, one), (2, one), (3, two)]]

    with raises_code("id-conflict"):
        client.tasks.enqueue_many(items)

    assert [client.tasks.get(own["id"]).args for own in (one, two)] == [{"n": 1}, {"n": 3}]


def test_one_of_several_requests_gets_an_id(client: Client) -> None:
    """Callers may share a call to Redis, and each gets its own answer."""
    task_id = new_id()

    def is_accepted(number: int) -> bool:
        try:
            client.tasks.enqueue("job", {"n": number}, id=task_id)
        except InvalidInput:
            return False
        return True

    with ThreadPoolExecutor(8) as threads:
        accepted = [n for n, won in enumerate(threads.map(is_accepted, range(16))) if won]

    assert [{"n": n} for n in accepted] == [client.tasks.get(task_id).args]


def test_other_tasks_leave_no_key_behind(client: Client) -> None:
    """Only those who choose an id pay for it."""
    shard = ShardClient(client.engine)
    shard.enqueue()

    shard.finish_one(shard.claim_only())

    assert not [key for key in shard.keys_of_shard() if "known-id" in key]
