"""An audit finds, reports and repairs each planted error, and leaves everything else alone."""

from __future__ import annotations

import pytest

import tests.work.tasks.audit.planted_limit_errors
import tests.work.tasks.audit.planted_wait_errors  # noqa: F401 - they register their errors
from coordq.errors import StaleEpoch
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.work.tasks.audit.calls import repair_inconsistency
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import (
    PLANTED_ERRORS,
    fill_shard,
    found_errors,
    run_audit,
    waiting_task_without_a_parent,
)


@pytest.mark.parametrize("name", PLANTED_ERRORS)
def test_each_error_is_found_reported_and_repaired(shard: ShardClient, name: str) -> None:
    """Exactly this one; an event reports it, and a second audit finds nothing."""
    ids = fill_shard(shard)
    assert run_audit(shard).findings == []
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
