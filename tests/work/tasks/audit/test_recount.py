"""Wrong counters are corrected: in one step, or in pages while a queue does not change."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.audit.calls import AuditReport, recount_queue
from tests.work.shard_client import ShardClient, task_request, task_requests
from tests.work.tasks.audit.planted_errors import UNKNOWN_ID, found_errors, run_audit

LARGE = 2_100
"""More entries than a queue may have to be counted in one step."""


def fill(shard: ShardClient, amount: int, **options: Any) -> None:
    """Enqueue tasks, 500 per call."""
    for first in range(0, amount, 500):
        shard.enqueue_requests(task_requests(min(500, amount - first), **options))


@pytest.mark.integration
@pytest.mark.parametrize("delay", [0, 600])
def test_a_large_queue_without_changes_is_counted_in_pages(shard: ShardClient, delay: int) -> None:
    """Exactly, even with tasks that have moved, or have two entries."""
    fill(shard, LARGE, delay=delay)
    for at, kind in enumerate(() if delay else ("release", "retry", "succeeded", "cancelled")):
        shard.finish_one(shard.claim_by_id(entries_of(shard, 7 * at)), kind, delay_ms=60_000)
    if not delay:
        shard.claim_by_id(entries_of(shard, 500))
    shard.set_queue_options(paused=True)
    right = shard.queue()
    for field in ("ready", "scheduled", "running", "bytes"):
        shard.execute("HINCRBY", shard.key("queue:default"), field, 3)

    found = run_audit(shard)

    now = shard.queue()
    assert len(found.findings) == 4
    assert found.unsettled == []
    assert (now.ready, now.scheduled, now.running, now.bytes) == (
        right.ready,
        right.scheduled,
        right.running,
        right.bytes,
    )


@pytest.mark.integration
def test_a_large_queue_of_tenants_is_counted_list_by_list(shard: ShardClient) -> None:
    """The ready lists of all tenants are pages of one queue."""
    fill(shard, LARGE, tenant="large")
    for number in range(20):
        fill(shard, 3, tenant=f"small-{number}")
    shard.claim(10)
    right = shard.queue().ready
    shard.execute("HINCRBY", shard.key("queue:default"), "ready", 3)

    found = run_audit(shard)

    assert [one.problem.partition(" was")[0] for one in found.findings] == ["ready"]
    assert (shard.queue().ready, found.unsettled) == (right, [])


def entries_of(shard: ShardClient, at: int) -> str:
    """The entries of a ready list. A task that was claimed by id leaves its entry behind."""
    return str(shard.execute("LINDEX", shard.key("ready:default:2job"), at)[:22].decode())


@pytest.mark.integration
def test_a_large_queue_that_changes_is_left_for_later(shard: ShardClient) -> None:
    """Pages of different times cannot be added up."""
    fill(shard, LARGE)
    shard.execute("HINCRBY", shard.key("queue:default"), "ready", 3)

    def change(report: AuditReport) -> None:
        if not report.unsettled:
            shard.finish_one(shard.claim_only(), "succeeded")
            shard.enqueue()  # so the queue stays large during the audit

    report = Audit(shard.engine, after_call=change).run()

    assert report.unsettled == ["default"]
    assert shard.queue().ready == shard.execute("LLEN", shard.key("ready:default:2job")) + 3
    assert found_errors(run_audit(shard))[0][1].startswith("ready was stored as")


@pytest.mark.integration
def test_running_tasks_of_a_changing_queue_are_counted(shard: ShardClient) -> None:
    """Each counter is counted by itself, and there are few leases."""
    fill(shard, LARGE)
    shard.execute("HINCRBY", shard.key("queue:default"), "running", 3)

    found = found_errors(Audit(shard.engine, after_call=lambda _: shard.claim_only()).run())

    assert [wrong.split()[0] for _, wrong in found] == ["running"]


@pytest.mark.integration
def test_a_small_queue_is_counted_in_one_call(shard: ShardClient) -> None:
    """It does not wait for a large one."""
    fill(shard, LARGE)
    shard.enqueue(queue="tiny")
    shard.execute("HINCRBY", shard.key("queue:tiny"), "ready", 3)

    found = found_errors(Audit(shard.engine, after_call=lambda _: shard.claim_only()).run())

    assert found == [("tiny", "ready was stored as 4, but is 1")]


@pytest.mark.integration
def test_several_pages_of_dead_letters_and_limits_are_read(shard: ShardClient) -> None:
    """Every index is read completely."""
    fill(shard, 700, total_timeout=90)
    for held in shard.claim(600).claims:
        shard.finish_one(held, "failed")
    shard.execute("ZREM", shard.key("dead"), *shard.execute("ZRANGE", shard.key("dead"), 0, 9))
    shard.execute(
        "ZADD", shard.key("dead"), *[word for n in range(10) for word in (1, task_request().id)]
    )

    assert len(run_audit(shard).findings) == 20


ONE_CALL = 300
"""How many entries one call counts."""


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"tenant": "acme"}, {"delay": 600}], ids=str)
def test_a_queue_just_too_large_for_one_call_is_counted_exactly(
    shard: ShardClient, options: dict[str, Any]
) -> None:
    """Tasks of other queues do not count, and a task with two entries counts once."""
    fill(shard, ONE_CALL + 1, **options)
    shard.enqueue(queue="later", delay=600)
    twice = shard.enqueue()
    shard.release(shard.claim_by_id(twice))
    right = shard.queue()
    for field in ("ready", "scheduled", "bytes"):
        shard.execute("HINCRBY", shard.key("queue:default"), field, 3)
    shard.execute("HINCRBY", shard.key("queue:later"), "running", 1)
    assert shard.run(recount_queue(0, ["default"], dry_run=True)).large == ("default",)

    found = run_audit(shard)

    now = shard.queue()
    assert (len(found.findings), found.unsettled) == (4, [])
    assert (now.ready, now.scheduled, now.bytes) == (right.ready, right.scheduled, right.bytes)


def test_counters_stay_as_they_are_if_their_queue_keeps_changing(shard: ShardClient) -> None:
    """Pages of different times cannot be added up. A quiet queue beside it is counted."""
    fill(shard, ONE_CALL + 1)
    shard.enqueue(queue="a-quiet-one")
    shard.execute("HINCRBY", shard.key("queue:a-quiet-one"), "ready", 3)

    report = Audit(shard.engine, after_call=lambda _: shard.enqueue()).run()

    assert found_errors(report) == [("a-quiet-one", "ready was stored as 4, but is 1")]
    assert report.unsettled == ["default"]


@pytest.mark.parametrize("index", ["lease", "ready-index:default", "fair:default:2job~"])
def test_one_call_does_not_read_a_large_index(shard: ShardClient, index: str) -> None:
    """That would block Redis, so the queue is left for the count in pages."""
    shard.audit_at_end = False
    shard.enqueue(tenant="acme")
    members = [word for number in range(ONE_CALL + 1) for word in (1, f"{number:022d}")]
    shard.execute("ZADD", shard.key(index), *members)

    counted = shard.run(recount_queue(0, ["default"]))

    assert (counted.large, counted.findings) == (("default",), ())


def test_entries_of_other_tasks_are_not_counted(shard: ShardClient) -> None:
    """The record decides: it may be gone, be unreadable, or have another state."""
    shard.audit_at_end = False
    ready, unreadable = shard.enqueue(), task_request().id
    shard.execute("SET", shard.key(f"t:{unreadable}"), "junk")
    shard.execute("ZADD", shard.key("dead"), 1, unreadable)
    shard.execute("RPUSH", shard.key("ready:default:2job"), unreadable)
    shard.make_due(ready, unreadable, UNKNOWN_ID)

    assert shard.run(recount_queue(0, ["default"])).findings == ()
