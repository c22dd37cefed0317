"""Errors in the data of limits; see damages.py."""

from __future__ import annotations

from tests.work.limits.limit_helpers import enqueue_limited, set_limit
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import UNKNOWN_ID, planted_error


def held_up(shard: ShardClient) -> tuple[str, str]:
    """A task that runs under a limit, and one that is parked there."""
    set_limit(shard, "x", concurrency=1)
    running, parked = enqueue_limited(shard, 2, "x", queue="other")
    shard.claim(5, queues="other")
    return running, parked


@planted_error
def permit_without_a_task(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """It would be taken for ever."""
    set_limit(shard, "x", concurrency=1)
    shard.execute("ZADD", shard.key("permits:x"), 1, UNKNOWN_ID)
    return UNKNOWN_ID, "it held a permit of limit x without running"


@planted_error
def permit_of_a_ready_task(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """The record of the task does not mention a permit."""
    set_limit(shard, "x", concurrency=1)
    shard.execute("ZADD", shard.key("permits:x"), 1, ids["ready"])
    return ids["ready"], "it held a permit of limit x without running"


@planted_error
def missing_permit(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """One task too many could start."""
    running, _parked = held_up(shard)
    shard.execute("DEL", shard.key("permits:x"))
    shard.execute("ZADD", shard.key("due"), shard.now_ms() + 60_000, "lx")
    return running, "limit x did not count its permit"


@planted_error
def missing_limit_with_waiting_tasks(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """Lists and purges would not find the tasks."""
    held_up(shard)
    shard.execute("DEL", shard.key("limits-with-waiting"))
    return "x", "a limit with waiting tasks was not indexed"


@planted_error
def lifted_limit_with_waiting_tasks(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """Nothing would release them."""
    held_up(shard)
    set_limit(shard, "open", unlimited=True)
    unlimited = shard.execute("HGET", shard.key("limits"), "open")
    shard.execute("HSET", shard.key("limits"), "x", unlimited)
    return "x", "tasks waiting for this limit had no wake-up time"


@planted_error
def ended_task_that_waits_for_a_limit(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """It would take the place of another one."""
    held_up(shard)
    shard.execute("ZADD", shard.key("limit-waiting:x"), 1, ids["failed"])
    return ids["failed"], "limit x listed it, but it is not ready"


@planted_error
def missing_entry_of_a_waiting_task(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """It returns to its ready list, and waits again when a claim finds it."""
    _running, parked = held_up(shard)
    shard.execute("DEL", shard.key("limit-waiting:x"), shard.key("limits-with-waiting"))
    return parked, "it was ready, but in no ready list"


@planted_error
def crashed_task_without_an_end_of_its_permits(
    shard: ShardClient, _: dict[str, str]
) -> tuple[str, str]:
    """No worker may ever start it again."""
    set_limit(shard, "x", concurrency=1)
    gone = shard.enqueue("gone", limits=["x"])
    shard.release(shard.claim_only(served=["gone"]), reason="crash")
    shard.execute("ZREM", shard.key("due"), f"h{gone}")
    return gone, "its reserved permits had no expiry"


@planted_error
def place_of_an_ended_task(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """It would block its key for ever."""
    set_limit(shard, "x", ordered=True)
    shard.execute("ZADD", shard.key("limit-order:x"), 1, ids["failed"])
    # A ready one would be a second finding, unless the audit happens to come to the place first.
    enqueue_limited(shard, 1, "x", queue="other", delay=600)
    return ids["failed"], "it had a place in ordered key x after its end"


@planted_error
def missing_place(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """Later tasks would overtake it."""
    set_limit(shard, "x", ordered=True)
    (delayed,) = enqueue_limited(shard, 1, "x", queue="other", delay=600)
    shard.execute("DEL", shard.key("limit-order:x"))
    return delayed, "it had no place in ordered key x"
