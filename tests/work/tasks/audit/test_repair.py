"""An audit finds, reports and repairs each planted error, and leaves everything else alone."""

from __future__ import annotations

import pytest

import tests.work.tasks.audit.planted_limit_errors
import tests.work.tasks.audit.planted_wait_errors  # noqa: F401 - they register their errors
from coordq import Flow
from coordq.engine.codes import DUE
from coordq.errors import StaleEpoch
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.work.flows import calls
from coordq.work.tasks.audit.calls import (
    ExpectedEntries,
    WaitGraphScan,
    read_records,
    repair_inconsistency,
    sort_keys,
)
from tests.work.flows.flow_client import FlowClient, node
from tests.work.limits.limit_helpers import set_limit
from tests.work.replay.waits.wait_helpers import condition, first_of, suspended_task, wait
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import (
    PLANTED_ERRORS,
    UNKNOWN_ID,
    edit_record,
    fill_shard,
    found_errors,
    run_audit,
    waiting_task_without_a_parent,
)


@pytest.mark.integration
@pytest.mark.parametrize("name", PLANTED_ERRORS)
def test_each_error_is_found_reported_and_repaired(shard: ShardClient, name: str) -> None:
    """Exactly this one; an event reports it, and a second audit finds nothing."""
    ids = fill_shard(shard)
    expected = PLANTED_ERRORS[name](shard, ids)

    found = run_audit(shard)
    told = [(one.subject, one.detail) for one in shard.events() if one.kind == "repaired"]

    assert found_errors(found) == [expected]
    assert told == [(one.subject, one.problem) for one in found.findings]
    assert run_audit(shard).findings == []
    # the fixture runs the audit of the tests as well


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED_ERRORS)
def test_a_dry_run_reports_and_changes_nothing(shard: ShardClient, name: str) -> None:
    """`coordq queue audit` without --repair is safe at any time."""
    shard.audit_at_end = False
    expected = PLANTED_ERRORS[name](shard, fill_shard(shard))
    before = shard.dump()

    found = run_audit(shard, dry_run=True)

    assert found_errors(found) == [expected]
    assert shard.dump() == before


def test_an_unrecognized_record_becomes_a_dead_letter(shard: ShardClient) -> None:
    """Once; a claim that finds its old entry does not count it again."""
    shard.audit_at_end = False  # the audit of the tests would fail on the record
    task_id, other = shard.enqueue(), shard.enqueue()
    shard.execute("SET", shard.key(f"t:{task_id}"), "scribble")

    found = run_audit(shard)

    assert found_errors(found)[0] == (task_id, "its record was not written by coordq")
    assert shard.claim_only().id == other
    assert (shard.queue().ready, shard.stats().dead_letters) == (0, 1)
    assert run_audit(shard).findings == []


def test_missing_arguments_make_a_dead_letter(shard: ShardClient) -> None:
    """A task must not run with other arguments than it was given."""
    ids = fill_shard(shard)
    shard.execute("DEL", shard.key(f"p:{ids['ready']}"))

    found = run_audit(shard)

    assert found_errors(found)[0] == (ids["ready"], "its arguments were gone")
    assert shard.task(ids["ready"]).reason == "arguments-lost"


def test_an_orphan_has_a_reason(shard: ShardClient) -> None:
    """Like every dead letter."""
    task_id, _ = waiting_task_without_a_parent(shard, {})

    run_audit(shard)

    assert (shard.state(task_id), shard.task(task_id).reason) == ("failed", "orphan")


def test_a_task_without_a_lease_counts_nothing(shard: ShardClient) -> None:
    """Neither its handler nor its worker caused it, so no attempt or crash is counted."""
    shard.enqueue()
    held = shard.claim_only()
    shard.execute("DEL", shard.key("lease"))

    run_audit(shard)

    task = shard.task(held.id)
    assert (task.state, task.attempt, task.crashes) == ("ready", 0, 0)
    assert shard.finish_one(held) == "stale"
    assert shard.claim_only().id == held.id


def test_a_restored_entry_keeps_its_age(shard: ShardClient) -> None:
    """It is at the end of the ready list, but ages from when the task became ready."""
    first = shard.enqueue()
    shard.execute("LPOP", shard.key("ready:default:2job"))
    second = shard.enqueue()

    run_audit(shard)

    assert [one.id for one in shard.claim(5).claims] == [second, first]


def test_a_former_leader_repairs_nothing(shard: ShardClient) -> None:
    """It may have been paused for an hour, and its suspects are as old."""
    ids = fill_shard(shard)
    shard.run(publish_epoch(0, 9))
    shard.execute("ZREM", shard.key("due"), ids["scheduled"])

    with pytest.raises(StaleEpoch):
        shard.run(repair_inconsistency(0, [("task", ids["scheduled"])], epoch=8))

    assert shard.execute("ZSCORE", shard.key("due"), ids["scheduled"]) is None
    assert found_errors(run_audit(shard)) == [
        (ids["scheduled"], "it was scheduled without a due time")
    ]


def test_events_of_repairs_have_the_epoch(shard: ShardClient) -> None:
    """They show which leader did it."""
    ids = fill_shard(shard)
    shard.execute("ZREM", shard.key("due"), ids["scheduled"])

    shard.run(repair_inconsistency(0, [("task", ids["scheduled"])], epoch=77))

    (event,) = [one for one in shard.events() if one.kind == "repaired"]
    assert (event.fence, event.queue, event.name) == (77, "default", "job")


def test_queue_names_may_contain_colons(shard: ShardClient) -> None:
    """The key of a ready list is <queue>:<list>, and both may contain colons."""
    shard.audit_at_end = (
        False  # the audit of the tests takes the first colon for the end of the queue name
    )
    for queue in ("mail", "mail:2eu"):
        shard.enqueue("job:2x", queue=queue)
        shard.execute("DEL", shard.key(f"ready-index:{queue}"))

    found = run_audit(shard)

    assert sorted(found_errors(found)) == [
        ("mail", "the index lacked its ready list 2job:2x"),
        ("mail:2eu", "the index lacked its ready list 2job:2x"),
    ]


@pytest.mark.parametrize(
    ("index", "member", "problem"),
    [
        ("due", UNKNOWN_ID, "a due time of a task that is not scheduled"),
        ("due", DUE.TOTAL_TIMEOUT + UNKNOWN_ID, "a time limit of a task that has ended"),
        ("waiting", UNKNOWN_ID, "wrongly listed as waiting"),
        ("signal-waiters:go", UNKNOWN_ID, "it listened for a signal that it did not wait for"),
        ("limit-waiting:x", UNKNOWN_ID, "limit x listed it, but it is not ready"),
        ("limit-order:x", UNKNOWN_ID, "it had a place in ordered key x after its end"),
    ],
)
def test_an_index_loses_what_does_not_exist(
    shard: ShardClient, index: str, member: str, problem: str
) -> None:
    """Nothing else would ever remove the entry."""
    shard.execute("ZADD", shard.key(index), shard.now_ms() + 60_000, member)

    assert found_errors(run_audit(shard)) == [(member[-22:], problem)]
    assert shard.execute("EXISTS", shard.key(index)) == 0


def test_a_scheduled_task_loses_the_timeout_of_a_wait_but_not_its_due_time(
    shard: ShardClient,
) -> None:
    """The timeout would end its next wait early."""
    task_id = shard.enqueue(delay=600)
    shard.execute("ZADD", shard.key("due"), shard.now_ms() + 600_000, DUE.WAIT_TIMEOUT + task_id)

    shard.run(repair_inconsistency(0, [("due", DUE.WAIT_TIMEOUT + task_id), ("due", task_id)]))

    assert shard.execute("ZRANGE", shard.key("due"), 0, -1) == [task_id.encode()]


def test_a_waiting_task_listens_only_for_its_own_signals(shard: ShardClient) -> None:
    """Also if it waits for the first of several."""
    held = suspended_task(shard, first_of(condition("signal", "a"), condition("signal", "b")))
    shard.execute("ZADD", shard.key("signal-waiters:other"), 1, held.id)

    assert found_errors(run_audit(shard)) == [
        (held.id, "it listened for a signal that it did not wait for")
    ]


@pytest.mark.parametrize("damage", [("DEL",), ("SET", "many")])
def test_a_lost_counter_of_fences_is_restored(shard: ShardClient, damage: tuple[str, ...]) -> None:
    """Otherwise a clock that is set back could give a later claim a lower fence."""
    held = shard.claim_by_id(shard.enqueue())
    shard.execute(damage[0], shard.key("fence"), *damage[1:])

    assert found_errors(run_audit(shard)) == [(held.id, "the last fence was lower than its own")]


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_unique_key_is_freed_unless_its_holder_still_needs_it(
    shard: ShardClient, *, has_ended: bool
) -> None:
    """The holder has ended, or has another key."""
    holder = shard.enqueue(unique="own")
    (key,) = (name for name in shard.keys_of_shard() if ":unique:" in name)
    digest = key[-22:] if has_ended else "0123"
    if has_ended:
        shard.cancel(holder)
    shard.execute("SET", shard.key(f"unique:{digest}"), holder)

    assert len(shard.run(repair_inconsistency(0, [("unique", digest)]))) == 1
    assert shard.execute("EXISTS", shard.key(f"unique:{digest}")) == 0


def test_a_task_that_has_ended_loses_its_permit(shard: ShardClient) -> None:
    """Even if its record says that it has one."""
    shard.audit_at_end = False
    set_limit(shard, "x", concurrency=1)
    task_id = shard.enqueue()
    shard.cancel(task_id)
    edit_record(shard, task_id, b" -\n", b" h\n")
    shard.execute("ZADD", shard.key("permits:x"), 1, task_id)

    assert found_errors(run_audit(shard)) == [
        (task_id, "it held a permit of limit x without running")
    ]


def test_a_node_gets_the_timeout_of_its_wait_back(shard: ShardClient) -> None:
    """It has no checkpoint, so the time follows from its record."""
    flow = Flow("f")
    flow.approval("ship", timeout=600)
    (approval,) = FlowClient(shard).start(*flow.compile().nodes).nodes
    due = shard.execute("ZPOPMIN", shard.key("due"))

    assert found_errors(run_audit(shard)) == [(approval.id, "its wait timeout had no timer")]
    assert shard.execute("ZRANGE", shard.key("due"), 0, -1, "WITHSCORES") == due


def test_a_count_of_awaited_tasks_that_is_too_low_is_raised(shard: ShardClient) -> None:
    """The task would be resumed too early."""
    waiter = suspended_task(shard, wait("tasks", ids=(shard.enqueue(), shard.enqueue()))).id
    shard.execute("HSET", shard.key(f"checkpoint:{waiter}"), "open", 1)

    assert found_errors(run_audit(shard)) == [(waiter, "it waited for 1 tasks instead of 2")]


def test_an_awaited_task_learns_again_that_it_is_awaited(shard: ShardClient) -> None:
    """Without the flag in its record, its end would not look for edges."""
    other = shard.enqueue()
    waiter = suspended_task(shard, wait("tasks", ids=(other,))).id
    edit_record(shard, other, b" m\n", b" -\n")

    run_audit(shard)

    shard.finish_one(shard.claim_by_id(other))
    assert shard.state(waiter) == "ready"


@pytest.mark.parametrize("is_notifying", [False, True])
@pytest.mark.parametrize("has_conditions", [False, True])
def test_a_task_is_resumed_if_the_end_that_it_waits_for_was_lost(
    shard: ShardClient, *, has_conditions: bool, is_notifying: bool
) -> None:
    """But not while the other task is still telling those who wait for it."""
    shard.audit_at_end = False
    other = shard.enqueue()
    several = first_of(condition("tasks", other)) | {"ids": [other]}
    waiter = suspended_task(shard, several if has_conditions else wait("tasks", ids=(other,))).id
    edit_record(shard, other, b"q1 ", b"s1 ")
    if is_notifying:
        shard.execute("HSET", shard.key("edge-progress"), other, "0 -")

    shard.run(repair_inconsistency(0, [("task", waiter)]))

    assert shard.state(waiter) == ("suspended" if is_notifying else "ready")


@pytest.mark.parametrize(
    ("parent_state", "is_notifying", "state"),
    [
        (b"s1", False, "failed"),
        (b"s1", True, "waiting"),
        (b"f1", False, "failed"),
        (None, False, "failed"),
    ],
)
def test_a_task_is_an_orphan_once_its_parent_will_tell_it_nothing(
    shard: ShardClient, parent_state: bytes | None, *, is_notifying: bool, state: str
) -> None:
    """The parent is gone, or has ended and is not notifying its children."""
    shard.audit_at_end = False
    parent = node("parent")
    _, child = FlowClient(shard).start(parent, node("child", parent)).nodes
    key = shard.key(f"t:{parent.id}")
    if parent_state:
        shard.execute("SETRANGE", key, 0, parent_state)
    else:
        shard.execute("DEL", key)
    if is_notifying:
        shard.execute("HSET", shard.key("edge-progress"), parent.id, "0 -")

    shard.run(repair_inconsistency(0, [("orphan", f"{child.id} 0 {parent.id}")]))

    assert shard.state(child.id) == state


def test_an_interrupted_retry_of_a_flow_goes_on(shard: ShardClient) -> None:
    """Only its due time continues it when the client has gone."""
    flows = FlowClient(shard)
    flow = flows.start(node("a"), node("b"), node("c"))
    flows.end("a", "b", "c", how="failed")
    assert shard.run(calls.retry(flow.id, retry_id="r", limit=1)).more
    assert run_audit(shard).findings == []
    shard.execute("DEL", shard.key("due"))

    assert found_errors(run_audit(shard)) == [(flow.id, "its retry had stalled")]
    flows.end("a", "b", "c")


def test_an_outdated_entry_does_not_decide_whose_list_it_is(shard: ShardClient) -> None:
    """The task of that entry has moved to another queue."""
    moved = shard.enqueue(queue="other")
    shard.enqueue()
    shard.execute("LPUSH", shard.key("ready:default:2job"), moved)
    shard.execute("DEL", shard.key("ready-index:default"))
    shard.audit_at_end = False

    findings = shard.run(repair_inconsistency(0, [("line", "default:2job")]))

    assert [one.subject for one in findings] == ["default"]


def test_a_task_that_is_deleted_during_an_audit_is_passed_over() -> None:
    """Its key was still there when the keys were listed. A key that is no id names no task."""
    page = sort_keys("root:", [f"root:t:{UNKNOWN_ID}", "root:t:junk"])
    scan = WaitGraphScan()

    scan.read(page.tasks, [None])

    assert read_records("root:", page.tasks, [None], routes=frozenset()) == ExpectedEntries()
    assert (page.tasks, scan.suspects()) == ([UNKNOWN_ID], [])


def test_a_missing_permit_is_restored_only_in_limits_that_have_permits(shard: ShardClient) -> None:
    """A rate has none, and nothing would free it there."""
    set_limit(shard, "x", concurrency=1)
    set_limit(shard, "slow", rate="1/h")
    held = shard.claim_by_id(shard.enqueue(limits=["x", "slow"]))
    shard.execute("DEL", shard.key("permits:x"))

    assert found_errors(run_audit(shard)) == [(held.id, "limit x did not count its permit")]
