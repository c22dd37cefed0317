"""enqueue_many: order, batches, shards, and what happens when not all of it fits."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.base.ids import shard_of
from coordq.errors import DuplicateTask, InvalidArguments, PayloadTooLarge, QueueFull
from coordq.work.tasks.task_builder import split_into_batches, split_into_rounds
from tests.work.manual_worker import claim_tasks
from tests.work.shard_client import task_request, task_requests


@pytest.fixture
def sharded(sharded_url: str) -> Iterator[Client]:
    """A client of a namespace with four shards."""
    with coordq.connect(sharded_url) as client:
        yield client


def test_handles_come_back_in_order(client: Client) -> None:
    """The handle at index n belongs to the item at index n."""
    handles = client.tasks.enqueue_many([("job", {"n": n}) for n in range(1_100)])

    for number in (0, 499, 500, 1_099):
        assert handles[number].describe().args == {"n": number}


def test_tasks_are_ready_in_order(client: Client) -> None:
    """A bulk enqueue is first in, first out, like single ones."""
    handles = client.tasks.enqueue_many([("job", {"n": n}) for n in range(600)])

    assert [held.id for held in claim_tasks(client, want=1_000)] == [
        handle.id for handle in handles
    ]


def test_items_may_have_options_of_their_own(client: Client) -> None:
    """The options of an item override the options of the call."""
    first, second = client.tasks.enqueue_many(
        [("job", {}), ("job", {}, {"queue": "mail", "priority": "high"})], queue="bulk"
    )

    assert (first.describe().queue, first.describe().priority) == ("bulk", "normal")
    assert (second.describe().queue, second.describe().priority) == ("mail", "high")


def test_items_may_come_from_a_generator(client: Client) -> None:
    """Rows can be streamed from a file or a database cursor."""
    handles = client.tasks.enqueue_many(("job", {"n": n}) for n in range(10))

    assert len(handles) == 10


def test_nothing_to_enqueue_is_fine(client: Client) -> None:
    """An empty input returns an empty list."""
    assert client.tasks.enqueue_many([]) == []


def test_one_invalid_item_fails_the_whole_call(client: Client) -> None:
    """All items are checked before the first is sent: a bad last one leaves nothing half done."""
    items = [("job", {"n": n}) for n in range(700)]

    with pytest.raises(InvalidArguments):
        client.tasks.enqueue_many([*items, ("job", {"x": object()})])
    assert client.stats().queues == ()


def test_large_arguments_are_split_by_size(client: Client) -> None:
    """A batch holds about 1 MiB: 30 tasks of 100 KiB do not become one huge request."""
    text = "x" * 100_000
    handles = client.tasks.enqueue_many([("job", {"n": n, "text": text}) for n in range(30)])

    assert [handle.describe().args["n"] for handle in handles] == list(range(30))  # type: ignore[index]


def test_one_oversized_item_fails_the_whole_call(client: Client) -> None:
    """More than 1 MiB of arguments is refused before anything is sent."""
    with pytest.raises(PayloadTooLarge, match="1,048,576 are allowed"):
        client.tasks.enqueue_many([("job", {}), ("job", {"text": "x" * 2_000_000})])
    assert client.stats().queues == ()


def test_duplicates_within_a_call_share_a_handle(client: Client) -> None:
    """A unique key works inside one call as it does between calls."""
    first, second = client.tasks.enqueue_many([("job", {}, {"unique": "u"})] * 2)

    assert (first.created, second.created) == (True, False)
    assert first.id == second.id


def test_a_rejected_duplicate_raises(client: Client) -> None:
    """on_duplicate="reject" works as it does for a single enqueue."""
    client.tasks.enqueue("job", unique="u")

    with pytest.raises(DuplicateTask):
        client.tasks.enqueue_many([("job", {}, {"unique": "u"})], on_duplicate="reject")


def test_refusing_is_all_or_nothing(client: Client) -> None:
    """on_full="reject": a batch that does not fit leaves no part of itself behind."""
    client.queues.set("small", max_backlog=5)

    with pytest.raises(QueueFull) as caught:
        client.tasks.enqueue_many([("job", {})] * 6, queue="small", on_full="reject")
    assert client.queues.get("small").ready == 0
    assert caught.value.retry_after is None, "six tasks never fit"


def test_waiting_enqueues_the_tasks_that_fit(client: Client) -> None:
    """When on_full="wait" times out, the first tasks are enqueued and the call raises QueueFull."""
    client.queues.set("small", max_backlog=5)

    with pytest.raises(QueueFull):
        client.tasks.enqueue_many(
            [("job", {"n": n}) for n in range(8)], queue="small", on_full="wait", on_full_timeout=0
        )
    listed = reversed(client.tasks.list(queue="small"))
    assert [task.args for task in listed] == [{"n": n} for n in range(5)]


def test_force_ignores_max_backlog(client: Client) -> None:
    """on_full="force" is for work that must not be lost to backpressure."""
    client.queues.set("small", max_backlog=1)
    client.tasks.enqueue_many([("job", {})] * 5, queue="small", on_full="force")

    assert client.queues.get("small").ready == 5


@pytest.mark.integration
def test_tasks_are_spread_evenly_over_shards(sharded: Client) -> None:
    """The handles still come back in order."""
    handles = sharded.tasks.enqueue_many([("job", {"n": n}) for n in range(2_500)])

    spread = Counter(shard_of(handle.id) for handle in handles)
    assert set(spread.values()) == {625}
    assert handles[1_777].describe().args == {"n": 1_777}
    assert sharded.queues.get("default").ready == 2_500


def test_equal_unique_keys_go_to_one_shard(sharded: Client) -> None:
    """A unique key is unique in the namespace, not in a shard."""
    handles = sharded.tasks.enqueue_many(
        [("job", {}, {"unique": f"u{n % 10}"}) for n in range(100)]
    )

    assert len({handle.id for handle in handles}) == 10


def test_each_shard_is_filled_to_its_share(sharded: Client) -> None:
    """max_backlog is divided among the shards; the call raises for the remaining tasks."""
    sharded.queues.set("small", max_backlog=8)

    with pytest.raises(QueueFull):
        sharded.tasks.enqueue_many([("job", {})] * 40, queue="small", on_full_timeout=0)
    assert sharded.queues.get("small").ready == 8


@pytest.mark.parametrize("fixture", ["client", "sharded"])
def test_a_partial_call_can_be_repeated(fixture: str, request: pytest.FixtureRequest) -> None:
    """Without the ids in the error, a caller could only lose tasks or enqueue them twice."""
    client: Client = request.getfixturevalue(fixture)
    client.queues.set("small", max_backlog=8)
    items = [("job", {"n": n}) for n in range(20)]
    with pytest.raises(QueueFull) as caught:
        client.tasks.enqueue_many(items, queue="small", on_full_timeout=0)
    client.queues.set("small", max_backlog=100)

    again = [
        (*item, {"id": task_id}) for item, task_id in zip(items, caught.value.ids, strict=True)
    ]
    client.tasks.enqueue_many(again, queue="small")

    assert client.queues.get("small").ready == 20


async def test_the_async_client_keeps_the_order_over_shards(sharded_url: str) -> None:
    """The async client spreads and orders in the same way."""
    async with coordq.connect_async(sharded_url) as aclient:
        handles = await aclient.tasks.enqueue_many([("job", {"n": n}) for n in range(1_000)])

        assert [(await handle.describe()).args for handle in handles[::333]] == [
            {"n": n} for n in range(0, 1_000, 333)
        ]
        assert (await aclient.queues.get("default")).ready == 1_000


async def test_the_async_client_enqueues_the_tasks_that_fit(client: Client, url: str) -> None:
    """A partial enqueue behaves the same in both clients."""
    client.queues.set("small", max_backlog=5)
    async with coordq.connect_async(url) as aclient:
        with pytest.raises(QueueFull):
            await aclient.tasks.enqueue_many([("job", {})] * 8, queue="small", on_full_timeout=0)

    assert client.queues.get("small").ready == 5


@pytest.mark.parametrize(
    ("options", "calls"), [({}, 1), ({"expires": 60}, 2), ({"total_timeout": 60}, 2)], ids=str
)
def test_tasks_with_timers_are_sent_in_smaller_calls(options: dict[str, Any], calls: int) -> None:
    """Each takes Redis longer, and a call must not block it."""
    assert len(split_into_batches(task_requests(200, **options), 1)) == calls


@pytest.mark.parametrize(
    ("options", "is_in_order"), [({}, False), ({"limits": ["x"]}, True)], ids=str
)
def test_a_bulk_keeps_its_order_only_where_that_can_matter(
    options: dict[str, Any], *, is_in_order: bool
) -> None:
    """Other tasks share calls, and a large bulk of them is sent all at once."""
    mixed = [task_request(on_full=mode, **options) for mode in ("wait", "force", "wait")]

    assert len(split_into_batches(mixed, 1)) == (3 if is_in_order else 2)
    assert (len(split_into_rounds(task_requests(501, **options), 1)) > 1) is is_in_order
