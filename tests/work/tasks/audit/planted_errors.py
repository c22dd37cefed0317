"""Errors that tests plant in the indexes of a shard, and what an audit must report."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from coordq.base.ids import new_id
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.audit.calls import AuditReport
from tests.work.flows.flow_client import FlowClient, after, node
from tests.work.replay.waits.wait_helpers import suspended_task, wait
from tests.work.shard_client import ShardClient

UNKNOWN_ID = "0000000000000000000000"


def run_audit(shard: ShardClient, *, dry_run: bool = False) -> AuditReport:
    """One audit of the shard."""
    return Audit(shard.engine, dry_run=dry_run).run()


def found_errors(report: AuditReport) -> list[tuple[str, str]]:
    """What was found wrong, without what was done about it."""
    return [(one.subject, one.problem.partition(": ")[0]) for one in report.findings]


def edit_record(shard: ShardClient, task_id: str, old: bytes, new: bytes) -> None:
    """Scribble in a record."""
    key = shard.key(f"t:{task_id}")
    record = shard.execute("GET", key)
    assert old in record
    shard.execute("SET", key, record.replace(old, new, 1))


def fill_shard(shard: ShardClient) -> dict[str, str]:
    """A shard with a task in each state, and something in every book."""
    for kind in ("failed", "succeeded"):
        shard.enqueue()
        shard.finish_one(shard.claim_only(), kind)
    ids = {"failed": shard.execute("ZRANGE", shard.key("dead"), 0, 0)[0].decode()}
    shard.enqueue(total_timeout=90)
    ids["running"] = shard.claim_only().id
    ids["ready"] = shard.enqueue(unique="u", expires=90, args={"text": "x" * 3000})
    ids["scheduled"] = shard.enqueue(delay=60, unique="v")
    ids["picky"] = shard.enqueue(role="reviewer", capabilities=["python"])
    ids["lasting"] = shard.enqueue(unique="w", unique_for=60)
    shard.finish_one(shard.claim_by_id(ids["lasting"]), "succeeded")
    ids["for tasks"] = suspended_task(
        shard, wait("tasks", ids=(ids["running"],)), timeout_ms=90_000
    ).id
    ids["for a yes"] = suspended_task(shard, wait("approval")).id
    ids["for a signal"] = suspended_task(shard, wait("signal", name="go")).id
    ids["for a moment"] = suspended_task(shard, wait("time"), timeout_ms=90_000).id
    first, other, last = node("first"), node("other"), node("last")
    first, other = (replace(one, delay_ms=60_000) for one in (first, other))
    made = FlowClient(shard).start(
        first, other, replace(last, parents=(after(first), after(other)))
    )
    ids |= {"flow": made.id, "first": first.id, "other": other.id, "last": last.id}
    return ids


PlantedError = Callable[[ShardClient, dict[str, str]], tuple[str, str]]
"""Does it; returns what must be found: subject, and what is wrong."""
PLANTED_ERRORS: dict[str, PlantedError] = {}


def planted_error(plant: PlantedError) -> PlantedError:
    """Something that may have happened to a shard."""
    PLANTED_ERRORS[plant.__name__] = plant
    return plant


@planted_error
def missing_lease(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """The task would run for ever."""
    shard.execute("DEL", shard.key("lease"))
    return ids["running"], "it ran without a lease"


@planted_error
def held_task_that_is_not_listed(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """No worker would try it, and no alert would name it."""
    claim = shard.claim_by_id(shard.enqueue())
    shard.finish_one(claim, "hold")
    shard.execute("DEL", shard.key("held"))
    return claim.id, "a held task that was not listed"


@planted_error
def task_that_is_listed_as_held(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """The alert would never end."""
    shard.execute("ZADD", shard.key("held"), 1, ids["scheduled"])
    return ids["scheduled"], "wrongly listed as held"


@planted_error
def lease_without_a_claim(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Its task is ready."""
    shard.execute("ZADD", shard.key("lease"), shard.now_ms() + 60_000, f"{ids['ready']}|7")
    return ids["ready"], "a lease without a claim"


@planted_error
def lease_of_an_older_claim(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Its holder could commit an outcome."""
    shard.execute("ZADD", shard.key("lease"), shard.now_ms() + 60_000, f"{ids['running']}|7")
    return ids["running"], "a lease without a claim"


@planted_error
def missing_ready_list(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """No claim would find the task."""
    shard.execute("DEL", shard.key("ready:default:2job"))
    shard.execute("ZREM", shard.key("ready-index:default"), "2job")
    return ids["ready"], "it was ready, but in no ready list"


@planted_error
def ready_list_missing_in_the_index(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """Claims read only the index."""
    shard.execute("ZREM", shard.key("ready-index:default"), "2job")
    return "default", "the index lacked its ready list 2job"


@planted_error
def ready_list_of_deleted_tasks(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """The index does not know it either."""
    shard.execute("RPUSH", shard.key("ready:default:3job"), UNKNOWN_ID)
    return "default:3job", "a ready list of missing tasks"


@planted_error
def tenant_without_turns(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """Its tasks would wait for ever, while the others take turns."""
    shard.enqueue(tenant="acme")
    shard.enqueue(tenant="globex")
    shard.execute("ZREM", shard.key("fair:default:2job~"), "acme")
    return "default", "the index lacked its ready list 2job~acme"


@planted_error
def tenants_missing_in_the_ready_index(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """They take turns in a ready list that claims do not find."""
    shard.enqueue(tenant="acme")
    shard.execute("ZREM", shard.key("ready-index:default"), "2job~")
    return "default", "the index lacked its ready list 2job~acme"


@planted_error
def ready_list_of_deleted_tasks_of_a_tenant(
    shard: ShardClient, _: dict[str, str]
) -> tuple[str, str]:
    """The index does not know it either."""
    shard.execute("RPUSH", shard.key("ready:default:2job~acme"), UNKNOWN_ID)
    return "default:2job~acme", "a ready list of missing tasks"


@planted_error
def missing_due_time(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """The task would wait for ever."""
    shard.execute("ZREM", shard.key("due"), ids["scheduled"])
    return ids["scheduled"], "it was scheduled without a due time"


@planted_error
def due_time_of_a_ready_task(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """The task is not scheduled."""
    shard.execute("ZADD", shard.key("due"), shard.now_ms() + 60_000, ids["ready"])
    return ids["ready"], "a due time of a task that is not scheduled"


@planted_error
def time_limit_of_an_ended_task(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """It would do nothing, and stay for ever."""
    shard.execute("ZADD", shard.key("due"), shard.now_ms() + 60_000, f"x{ids['failed']}")
    return ids["failed"], "a time limit of a task that has ended"


@planted_error
def missing_total_timeout(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """The task could take for ever."""
    shard.execute("ZREM", shard.key("due"), f"y{ids['running']}")
    return ids["running"], "its total timeout had no timer"


@planted_error
def unlisted_dead_letter(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Nobody would find it, and nothing would delete it."""
    shard.execute("DEL", shard.key("dead"))
    return ids["failed"], "a dead letter that was not listed"


@planted_error
def listed_dead_letter_without_a_record(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """It cannot be retried."""
    shard.execute("ZADD", shard.key("dead"), 1, UNKNOWN_ID)
    return UNKNOWN_ID, "a dead letter that is gone was listed"


@planted_error
def listed_dead_letter_that_is_ready(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """It would be listed as a dead letter, and a purge would not delete it."""
    shard.execute("ZADD", shard.key("dead"), 1, ids["ready"])
    return ids["ready"], "wrongly listed as a dead letter"


@planted_error
def unique_key_without_a_task(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """No task could use the key again."""
    shard.execute("SET", shard.key("unique:0123"), UNKNOWN_ID)
    return UNKNOWN_ID, "a unique key was held by a task that had ended, or never asked for it"


@planted_error
def unique_key_of_an_ended_task(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """No task could use the key again."""
    shard.execute("SET", shard.key("unique:0123"), ids["failed"])
    return ids["failed"], "a unique key was held by a task that had ended, or never asked for it"


@planted_error
def arguments_without_a_task(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """They would take memory for ever."""
    shard.execute("SET", shard.key(f"p:{UNKNOWN_ID}"), "{}")
    return UNKNOWN_ID, "arguments of a missing task"


@planted_error
def outcome_without_a_task(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """It would take memory for ever."""
    shard.execute("SET", shard.key(f"o:{UNKNOWN_ID}"), "{}")
    return UNKNOWN_ID, "the outcome of a missing task"


@planted_error
def cancel_of_a_ready_task(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """It would cancel a later run."""
    shard.execute("SADD", shard.key("cancels"), ids["ready"])
    return ids["ready"], "a cancel request for a task that is not running"


@planted_error
def missing_cancel(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Its worker would not be reminded."""
    shard.cancel(ids["running"])
    shard.execute("DEL", shard.key("cancels"))
    return ids["running"], "its cancel request was missing"


@planted_error
def waiting_task_without_a_parent(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """Nothing will ever start it."""
    task_id = new_id()
    shard.execute("SET", shard.key(f"t:{task_id}"), "w1\ndefault job\n{}")
    shard.execute("HINCRBY", shard.key("queue:default"), "waiting", 1)
    return task_id, "it waited for a missing task"


@planted_error
def suspended_task_without_a_wait(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """Nothing will ever wake it."""
    task_id = new_id()
    shard.execute("SET", shard.key(f"t:{task_id}"), "p3 5 1 0 7 w1/0 - -\ndefault job\n{}")
    shard.execute("HINCRBY", shard.key("queue:default"), "suspended", 1)
    return task_id, "it was suspended without a wait record"


@planted_error
def missing_route(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """A worker that starts now could not find the requirement."""
    shard.execute("DEL", shard.key("routes"))
    return ids["picky"], "its requirements were not indexed"


@planted_error
def fence_above_the_counter(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """A clock was set back, and a counter was lost."""
    edit_record(shard, ids["running"], b"r2 1", b"r2 2")
    held = shard.execute("ZRANGE", shard.key("lease"), 0, 0)[0]
    shard.execute("DEL", shard.key("lease"))
    later = held.replace(b"|1", b"|2", 1)
    shard.execute("ZADD", shard.key("lease"), shard.now_ms() + 60_000, later)
    return ids["running"], "the last fence was lower than its own"


@planted_error
def unlisted_queue(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """Statistics would not show it."""
    shard.execute("DEL", shard.key("queues"))
    return "default", "a queue that was not listed"


@planted_error
def wrong_ready_counter(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """A limited queue would be full too early."""
    shard.execute("HINCRBY", shard.key("queue:default"), "ready", 5)
    return "default", "ready was stored as 7, but is 2"


@planted_error
def wrong_running_counter(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """It is negative."""
    shard.execute("HINCRBY", shard.key("queue:default"), "running", -3)
    return "default", "running was stored as -2, but is 1"


@planted_error
def wrong_scheduled_counter(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """It is missing."""
    shard.execute("HDEL", shard.key("queue:default"), "scheduled")
    return "default", "scheduled was stored as 0, but is 3"


@planted_error
def wrong_bytes_counter(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """It is too high."""
    right = shard.queue().bytes
    shard.execute("HINCRBY", shard.key("queue:default"), "bytes", 9)
    return "default", f"bytes was stored as {right + 9}, but is {right}"


@planted_error
def lease_of_a_missing_task(shard: ShardClient, _: dict[str, str]) -> tuple[str, str]:
    """Nobody renews it."""
    shard.execute("ZADD", shard.key("lease"), shard.now_ms() + 60_000, f"{UNKNOWN_ID}|7")
    return UNKNOWN_ID, "a lease without a claim"


@planted_error
def missing_stop_after_a_total_timeout(shard: ShardClient, ids: dict[str, str]) -> tuple[str, str]:
    """Its worker would not be reminded."""
    shard.make_due(f"y{ids['running']}")
    shard.promote()
    shard.execute("DEL", shard.key("cancels"))
    return ids["running"], "its cancel request was missing"
