"""The journal stores each write once, in order, and only for the claim that is held."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq.errors import UnrecognizedData
from coordq.work.journal.calls import append, read_page
from coordq.work.journal.model import Entry, WriteLabel, WritesLost
from coordq.work.tasks.calls.approvals_and_signals import list_approvals
from tests.work.replay.waits.wait_helpers import suspended_task, wait
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def step(key: str, body: bytes = b"1") -> list[Entry]:
    """The entry of a step with a result."""
    return [Entry("step", key, "succeeded", body=body)]


def stored_ids(shard: ShardClient, task_id: str) -> list[str]:
    """The ids on the first page of a journal."""
    entries, _ = shard.run(read_page(task_id))
    return [entry.id for entry in entries]


def test_racing_and_late_copies_of_a_write_store_nothing(shard: ShardClient) -> None:
    """The run has given up its second write, which arrives after the third."""
    held = shard.claim_by_id(shard.enqueue())
    labels = {"a": WriteLabel(1, 0), "c": WriteLabel(3, 1), "b": WriteLabel(2, 1)}

    with ThreadPoolExecutor(6) as pool:
        for key, label in labels.items():
            assert None not in pool.map(shard.run, [append(held.key, label, step(key))] * 12)

    assert stored_ids(shard, held.id) == ["a", "c"]


@pytest.mark.quick
def test_a_lost_claim_stores_nothing(shard: ShardClient) -> None:
    """And its writes do not count for the next claim."""
    first = shard.claim_by_id(shard.enqueue())
    shard.run(append(first.key, WriteLabel(1), step("a")))
    shard.finish_one(first, "release")
    second = shard.claim_by_id(first.id)

    assert shard.run(append(first.key, WriteLabel(2, 1), step("stale"))) is None
    with pytest.raises(WritesLost):
        shard.run(append(second.key, WriteLabel(2, 1), step("after a hole")))
    shard.run(append(second.key, WriteLabel(1), step("b")))
    assert stored_ids(shard, first.id) == ["a", "b"]


@pytest.mark.parametrize(("size", "amount", "first_page"), [(150_000, 1, 2), (1, 400, 1000)])
def test_a_journal_is_read_in_pages(
    shard: ShardClient, size: int, amount: int, first_page: int
) -> None:
    """No call blocks Redis for long."""
    held = shard.claim_by_id(shard.enqueue())
    for previous in range(3):
        label = WriteLabel(previous + 1, previous)
        shard.run(append(held.key, label, step("s", b"1" * size) * amount))

    pages = [shard.run(read_page(held.id, skip)) for skip in (0, first_page)]

    ends = [(entries[-1].number, more) for entries, more in pages]
    assert ends == [(first_page, True), (3 * amount, False)]


def test_a_missing_entry_is_an_error_and_an_unknown_field_is_not(shard: ShardClient) -> None:
    """A newer version may add fields."""
    held = shard.claim_by_id(shard.enqueue())
    shard.run(append(held.key, WriteLabel(1), step("a") + step("b")))
    key = shard.key(f"journal:{held.id}")

    shard.execute("HSET", key, 1, '{"kind":"step","id":"new","colour":"red"}\n1')
    assert stored_ids(shard, held.id) == ["new", "b"]
    shard.execute("HDEL", key, 1)
    with pytest.raises(UnrecognizedData):
        stored_ids(shard, held.id)


def test_pending_approvals_come_in_pages(shard: ShardClient) -> None:
    """A task that no longer waits is not among them."""
    ids = [suspended_task(shard, wait("approval")).id for _ in range(102)]
    shard.cancel(ids.pop(0))

    after, first = shard.run(list_approvals(shard.shard, "-", "+"))
    end, second = shard.run(list_approvals(shard.shard, f"({after}", "+"))

    assert ([one.task_id for one in first + second], end) == (ids, "")
    assert shard.execute("ZCARD", shard.key("approvals")) == len(ids)


@pytest.mark.parametrize("field", ["length", "largest", None])
def test_a_damaged_journal_is_not_taken_for_an_empty_one(
    shard: ShardClient, field: str | None
) -> None:
    """All steps would run again."""
    shard.audit_at_end = False
    held = shard.claim_by_id(shard.enqueue())
    shard.run(append(held.key, WriteLabel(1), step("a")))
    key = shard.key(f"journal:{held.id}")
    shard.execute(*(("HSET", key, field, "junk") if field else ("SET", key, "junk")))

    with pytest.raises(UnrecognizedData, match=held.id):
        stored_ids(shard, held.id)


def test_only_tasks_that_can_be_approved_are_listed(shard: ShardClient) -> None:
    """The index may name tasks that have ended, are gone, or have lost their wait."""
    shard.audit_at_end = False
    pending, damaged, ended = (suspended_task(shard, wait("approval")).id for _ in range(3))
    shard.execute("SET", shard.key(f"checkpoint:{damaged}"), "junk")
    shard.execute("SETRANGE", shard.key(f"t:{ended}"), 0, "c")
    shard.execute("ZADD", shard.key("approvals"), 0, "0" * 22)

    _, requests = shard.run(list_approvals(0, "-", "+"))

    assert [one.task_id for one in requests] == [pending]


def test_a_page_of_approvals_ends_with_a_large_one(shard: ShardClient) -> None:
    """A hundred large proposals would block Redis."""
    large = suspended_task(shard, wait("approval") | {"message": "x" * 300_000}).id
    suspended_task(shard, wait("approval"))

    after, requests = shard.run(list_approvals(0, "-", "+"))

    assert (after, len(requests)) == (large, 1)
