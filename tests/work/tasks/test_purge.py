"""tasks/purge_queue cancels the waiting tasks of a queue; running ones continue."""

from __future__ import annotations

import pytest

from coordq.work.journal.calls import append
from coordq.work.journal.model import Entry, WriteLabel
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def test_waiting_tasks_are_cancelled_and_running_ones_continue(shard: ShardClient) -> None:
    """Whether they are ready or scheduled."""
    running = shard.enqueue()
    claim = shard.claim_only()
    ready, scheduled = shard.enqueue(), shard.enqueue(delay=60)

    assert shard.purge() == (2, False)

    assert [shard.state(each) for each in (ready, scheduled)] == ["cancelled"] * 2
    assert shard.task(ready).reason == "cancelled"
    assert shard.state(running) == "running"
    assert shard.finish_one(claim) == "ok"


def test_other_queues_are_left_alone(shard: ShardClient) -> None:
    """Including their scheduled tasks, which are in the same index."""
    ready, scheduled = shard.enqueue(queue="other"), shard.enqueue(queue="other", delay=60)
    shard.enqueue(delay=60)

    assert shard.purge() == (1, False)
    assert [shard.state(each) for each in (ready, scheduled)] == ["ready", "scheduled"]


def test_a_long_queue_is_purged_page_by_page(shard: ShardClient) -> None:
    """No call takes long; the reply says whether to continue."""
    for _ in range(7):
        shard.enqueue()

    assert shard.purge(limit=5) == (5, True)
    assert shard.purge(limit=5) == (2, False)


def test_all_scheduled_tasks_are_found(shard: ShardClient) -> None:
    """Among more tasks of other queues than fit a page."""
    mine = [shard.enqueue(delay=60 + n) for n in range(20)]
    for n in range(230):
        shard.enqueue(queue="other", delay=70 + n % 7)
    mine += [shard.enqueue(delay=500) for _ in range(5)]

    assert shard.purge() == (25, False)
    assert {shard.state(each) for each in mine} == {"cancelled"}
    assert shard.queue("other").scheduled == 230


def test_all_ready_lists_are_purged(shard: ShardClient) -> None:
    """Of every priority and requirement."""
    shard.enqueue(priority="low")
    shard.enqueue(priority="critical", role="reader")
    shard.enqueue("other")

    assert shard.purge() == (3, False)
    assert shard.execute("ZCARD", shard.key("ready-index:default")) == 0


def test_an_empty_queue_is_purged_at_once(shard: ShardClient) -> None:
    """An empty queue is no error."""
    shard.enqueue()
    shard.purge()

    assert shard.purge() == (0, False)


def test_time_limits_are_purged_with_their_tasks(shard: ShardClient) -> None:
    """They do not count as tasks."""
    shard.enqueue(expires=10, total_timeout=20)
    shard.enqueue(delay=5, expires=10, total_timeout=20)

    assert shard.purge() == (2, False)
    assert shard.execute("ZCARD", shard.key("due")) == 0


def test_records_of_another_type_do_not_stop_it(shard: ShardClient) -> None:
    """Tasks that were purged before are counted."""
    shard.audit_at_end = False
    spoilt, fine = shard.enqueue(), shard.enqueue()
    shard.execute("DEL", shard.key(f"t:{spoilt}"))
    shard.execute("RPUSH", shard.key(f"t:{spoilt}"), "junk")

    assert shard.purge() == (1, False)
    assert shard.state(fine) == "cancelled"
    assert shard.queue().cancelled == 1


def test_waiting_producers_are_woken(shard: ShardClient) -> None:
    """A purge makes room."""
    from tests.work.shard_client import task_request

    shard.set_queue_options(max_backlog=1)
    shard.enqueue()
    shard.enqueue_request(task_request())

    shard.purge()

    assert shard.execute("LLEN", shard.key("space:default")) == 1


def test_a_purge_spares_a_task_of_another_queue_in_its_lists(shard: ShardClient) -> None:
    """An entry may be out of date, so the record decides."""
    shard.enqueue()
    other = shard.enqueue(queue="other")
    shard.execute("RPUSH", shard.key("ready:default:2job"), other)

    assert shard.purge() == (1, False)
    assert shard.state(other) == "ready"


def test_a_purged_task_without_clean_up_steps_has_skipped_none(shard: ShardClient) -> None:
    """Having stored other steps is no reason to alarm the operator."""
    held = shard.claim_by_id(shard.enqueue())
    shard.run(append(held.key, WriteLabel(1), [Entry("step", "a", "succeeded")]))
    shard.release(held)

    shard.purge()

    assert "clean-up" not in str(shard.task(held.id).error)
