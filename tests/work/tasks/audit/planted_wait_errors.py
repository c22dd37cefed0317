"""Errors in the data of suspended tasks and of flows; see damages.py."""

from __future__ import annotations

from tests.work.flows.flow_client import FlowClient, node
from tests.work.replay.waits.wait_helpers import condition, first_of, suspended_task, wait
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import UNKNOWN_ID, edit_record, planted_error


@planted_error
def missing_wait(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """An approval would not find it; the handler waits again."""
    shard.execute("HDEL", shard.key(f"checkpoint:{ids['for a yes']}"), "wait")
    return ids["for a yes"], "it was suspended without a wait record"


@planted_error
def unlisted_waiting_task(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """`coordq list --state suspended` would not show it."""
    shard.execute("ZREM", shard.key("waiting"), ids["for a yes"])
    return ids["for a yes"], "a task that waits was not listed"


@planted_error
def listed_task_that_does_not_wait(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """`coordq list --state waiting` would search for it in vain."""
    shard.execute("ZADD", shard.key("waiting"), 1, ids["ready"])
    return ids["ready"], "wrongly listed as waiting"


@planted_error
def missing_timeout_of_a_wait(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """The task would not continue when its time has passed."""
    shard.execute("ZREM", shard.key("due"), f"z{ids['for tasks']}")
    return ids["for tasks"], "its wait timeout had no timer"


@planted_error
def timeout_of_a_task_that_does_not_wait(
    shard: ShardClient, ids: dict[str, str]
) -> tuple[str, str]:
    """The task is ready."""
    shard.execute("ZADD", shard.key("due"), shard.now_ms() + 60_000, f"z{ids['ready']}")
    return ids["ready"], "a time limit of a task that has ended"


@planted_error
def sleep_without_an_end(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Nothing says when it ends."""
    shard.execute("ZREM", shard.key("due"), f"z{ids['for a moment']}")
    shard.execute("HDEL", shard.key(f"checkpoint:{ids['for a moment']}"), "until")
    return ids["for a moment"], "it slept without a wake-up time"


@planted_error
def missing_signal_waiter(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """The signal would not reach the task."""
    shard.execute("DEL", shard.key("signal-waiters:go"))
    return ids["for a signal"], "the signal that it waited for would not have woken it"


@planted_error
def signal_waiter_that_waits_for_something_else(
    shard: ShardClient, ids: dict[str, str]
) -> tuple[str, str]:
    """The signal would not wake it."""
    shard.execute("ZADD", shard.key("signal-waiters:stop"), 1, ids["for a yes"])
    return ids["for a yes"], "it listened for a signal that it did not wait for"


@planted_error
def missing_edge_to_a_suspended_task(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """The end of the other task would not wake it."""
    shard.execute("DEL", shard.key(f"children:{ids['running']}"))
    what = f"the end of task {ids['running']} would not have woken it"
    return ids["for tasks"], what


@planted_error
def suspended_task_with_a_wrong_counter(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """It would wait for ever."""
    shard.execute("HINCRBY", shard.key(f"checkpoint:{ids['for tasks']}"), "open", 2)
    return ids["for tasks"], "it waited for 3 tasks instead of 1"


@planted_error
def suspended_task_whose_child_is_gone(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Nobody will ever write that record again."""
    task_id = suspended_task(shard, wait("tasks", ids=(ids["scheduled"],))).id
    shard.execute("HSET", shard.key(f"checkpoint:{task_id}"), "wait", _wait_for(UNKNOWN_ID))
    shard.execute("DEL", shard.key(f"children:{ids['scheduled']}"))
    return task_id, "the tasks that it waited for had ended"


def _wait_for(task_id: str) -> str:
    return f'{{"kind":"tasks","key":"k","ids":["{task_id}"]}}'


@planted_error
def missing_flow(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Its waiting tasks belong to nothing."""
    shard.execute("DEL", shard.key(f"flow:{ids['flow']}"), shard.key(f"children:{ids['flow']}"))
    return ids["last"], "the flow that it belonged to was gone"


@planted_error
def missing_counter_of_parents(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Nobody knows how many of them have ended."""
    shard.execute("DEL", shard.key(f"pending-parents:{ids['last']}"))
    return ids["last"], "its dependency counters were missing"


@planted_error
def parents_without_edges(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """They ended without notifying the task."""
    for parent in ("first", "other"):
        edit_record(shard, ids[parent], f"e={ids['last']}".encode(), f"e={UNKNOWN_ID}".encode())
    return ids["last"], "it was waiting, but had no unfinished parent"


@planted_error
def half_notified_children(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Nothing continues with the remaining edges."""
    shard.execute("HSET", shard.key("edge-progress"), ids["failed"], "0 -")
    return ids["failed"], "only some of its dependents were notified of its end"


@planted_error
def wrong_counter_of_a_flow(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """The flow would never end."""
    shard.execute("HINCRBY", shard.key(f"flow:{ids['flow']}"), "left", 2)
    return ids["flow"], "left was stored as 5, but is 3"


@planted_error
def flow_that_did_not_notice_its_end(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """All its tasks have ended, and clients still wait."""
    made = FlowClient(shard).start(node("only"))
    shard.execute("HINCRBY", shard.key(f"flow:{made.id}"), "left", 1)
    shard.finish_one(shard.claim_by_id(made.nodes[0].id))
    return made.id, "left was stored as 1, but is 0"


@planted_error
def unlisted_flow(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Nobody would find it."""
    shard.execute("ZREM", shard.key("flows"), ids["flow"])
    return ids["flow"], "a flow that was not listed"


@planted_error
def unlisted_open_flow(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Nobody would notice that it is stuck."""
    shard.execute("ZREM", shard.key("flows:open"), ids["flow"])
    return ids["flow"], "an unfinished flow was not listed as open"


@planted_error
def ended_flow_without_an_expiry(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """It would take memory for ever."""
    made = FlowClient(shard).start(node("only"))
    shard.finish_one(shard.claim_by_id(made.nodes[0].id))
    shard.execute("ZREM", shard.key("flows:ended"), made.id)
    return made.id, "a finished flow had no expiry"


@planted_error
def checkpoint_without_a_task(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """It would take memory for ever."""
    shard.execute("HSET", shard.key(f"checkpoint:{UNKNOWN_ID}"), "state", "1")
    return UNKNOWN_ID, "checkpoints of a missing task"


@planted_error
def counter_of_parents_without_a_task(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """It would take memory for ever."""
    shard.execute("HSET", shard.key(f"pending-parents:{UNKNOWN_ID}"), "of", "1")
    return UNKNOWN_ID, "dependency counters of a missing task"


@planted_error
def edges_without_a_task(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """They would take memory for ever."""
    shard.execute("RPUSH", shard.key(f"children:{UNKNOWN_ID}"), f"{UNKNOWN_ID}sf")
    return UNKNOWN_ID, "edges from a missing task"


@planted_error
def missing_waiter_for_one_of_several(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """Only the first signal, or the end of a task, would wake it."""
    children = [shard.enqueue("child"), shard.enqueue("child")]
    conditions = [condition("signal", name) for name in ("one", "two")]
    conditions += [condition("tasks", child) for child in children]
    held = suspended_task(shard, first_of(*conditions) | {"ids": children})
    shard.execute("DEL", shard.key("signal-waiters:two"))
    return held.id, "the signal that it waited for would not have woken it"
