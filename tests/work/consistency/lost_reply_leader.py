"""Lost-reply cases for the scripts that the leader calls; see lost_reply_cases.py."""

from __future__ import annotations

from typing import Any

from coordq.engine.call import Call
from coordq.work.tasks.audit import calls
from coordq.work.tasks.calls import heartbeat, maintenance
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.tenants import calls as tenant_calls
from tests.work.consistency.lost_reply_cases import Check, case
from tests.work.shard_client import ShardClient


@case
def promote_due(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The task is ready once."""
    task_id = shard.enqueue(delay=60)
    shard.make_due(task_id)

    def check(done: Any) -> None:
        assert done == maintenance.PromoteResult(0, None)
        assert (shard.queue().ready, shard.queue().scheduled) == (1, 0)
        assert [each.id for each in shard.claim(10).claims] == [task_id]

    return maintenance.promote_due(0), check


@case
def release_worker_claims(shard: ShardClient) -> tuple[Call[Any], Check]:
    """One crash is counted, not two."""
    task_id = shard.enqueue()
    shard.claim_only()

    def check(released: Any) -> None:
        assert released == 1
        assert (shard.task(task_id).crashes, shard.queue().ready, shard.queue().running) == (
            1,
            1,
            0,
        )

    return heartbeat.release_worker_claims(0, "w1"), check


@case
def delete_old_dead_letters(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Younger ones stay."""
    old, young = shard.enqueue(), shard.enqueue()
    for held in shard.claim(2).claims:
        shard.finish_one(held, "failed")
    shard.execute("ZADD", shard.key("dead"), 1, old)

    def check(_: Any) -> None:
        assert shard.execute("ZRANGE", shard.key("dead"), 0, -1) == [young.encode()]

    return maintenance.cleanup(0, dead_ms=60_000), check


@case
def remove_unused_queues(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The repeated call does not bring the queue back."""
    shard.set_queue_options("old", paused=False)
    shard.run(maintenance.remove_unused_queues(0, "find", ["old"], epoch=1))

    def check(reply: Any) -> None:
        assert reply == {"old"}
        assert shard.execute("EXISTS", shard.key("queue:old"), shard.key("queues")) == 0

    return maintenance.remove_unused_queues(0, "remove", ["old"], epoch=1), check


@case
def remove_unused_tenants(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The repeated call leaves no note about the tenant that is gone."""
    shard.execute("HSET", shard.key("tenants"), "old", "1")
    shard.run(tenant_calls.remove_unused_tenants(0, "find", ["old"], epoch=1))

    def check(reply: Any) -> None:
        assert reply == {"old"}
        assert shard.execute("EXISTS", shard.key("tenants"), shard.key("tenants-unused")) == 0

    return tenant_calls.remove_unused_tenants(0, "remove", ["old"], epoch=1), check


def drifted(shard: ShardClient) -> None:
    """A queue that is booked to hold three more than it does."""
    shard.enqueue()
    shard.execute("HINCRBY", shard.key("queue:default"), "ready", 3)


def reported_once(shard: ShardClient) -> Check:
    """The repetition finds nothing to repair, and the repair is reported once."""

    def check(_: Any) -> None:
        assert [event.kind for event in shard.events()].count("repaired") == 1
        assert shard.queue().ready == 1

    return check


@case
def repair_inconsistency(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It is repaired once."""
    shard.enqueue()
    shard.execute("DEL", shard.key("queues"))

    return calls.repair_inconsistency(0, [("queue", "default")]), reported_once(shard)


@case
def recount_queue(shard: ShardClient) -> tuple[Call[Any], Check]:
    """It is corrected once."""
    drifted(shard)

    return calls.recount_queue(0, ["default"]), reported_once(shard)


@case
def count_queue_page(shard: ShardClient) -> tuple[Call[Any], Check]:
    """Reading has no effect."""
    shard.enqueue()

    def check(page: Any) -> None:
        assert (page.count, page.after) == (1, "")

    return calls.count_queue_page(0, "default", "line", "2job", "0"), check


@case
def set_queue_counters(shard: ShardClient) -> tuple[Call[Any], Check]:
    """They are corrected once: the second call finds a changed queue, and does nothing."""
    drifted(shard)
    token = shard.run(calls.count_queue_page(0, "default", "due", "", "0")).token
    sums = {"ready": 1, "scheduled": 0, "running": 0, "bytes": shard.queue().bytes}

    return calls.set_queue_counters(0, "default", token, sums), reported_once(shard)


@case
def trim_results(shard: ShardClient) -> tuple[Call[Any], Check]:
    """The result is counted once."""
    held = shard.claim_by_id(shard.enqueue())
    shard.finish(TaskOutcome("succeeded", held.id, held.fence, b"1"))

    def check(has_more: Any) -> None:
        (page,) = shard.execute("LRANGE", shard.key("kept-results"), 0, -1)
        assert shard.execute("GET", shard.key("kept-results:bytes")) == page.split()[1]
        assert not has_more

    return maintenance.trim_results(0), check
