"""tasks/reclaim_expired takes back expired claims, and stops tasks that kill workers."""

from __future__ import annotations

import pytest

from coordq.engine.codes import CRASHES
from coordq.errors import StaleEpoch
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.heartbeat import reclaim_expired
from coordq.work.tasks.calls.task_data import get_suspicion, start_suspect
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


def crash_with(shard: ShardClient, task_id: str) -> Claim:
    """Claim a task, and let the worker fall silent."""
    claim = shard.claim_only()
    assert claim.id == task_id
    shard.expire_worker_lease()
    shard.reclaim_expired()
    return claim


def test_an_expired_claim_returns_to_the_front(shard: ShardClient) -> None:
    """The task has waited before. No attempt is counted, since the handler did not fail."""
    first, _ = shard.enqueue(), shard.enqueue()
    claim = shard.claim_only()
    shard.expire_leases(claim)

    assert shard.reclaim_expired().count == 1

    task = shard.task(first)
    assert (task.state.value, task.attempt, task.worker, task.fence) == ("ready", 0, None, 0)
    assert shard.queue().reclaimed == 1
    assert shard.claim_only().id == first


def test_a_valid_lease_is_left_alone(shard: ShardClient) -> None:
    """Only expired claims are taken back."""
    shard.enqueue()
    shard.claim_only()

    assert shard.reclaim_expired().count == 0


def test_a_call_reclaims_a_limited_number(shard: ShardClient) -> None:
    """A crash of a large worker must not block Redis for long."""
    for _ in range(5):
        shard.enqueue()
    shard.expire_leases(*shard.claim(5).claims)

    assert [shard.reclaim_expired(limit=2).count for _ in range(4)] == [2, 2, 1, 0]


def test_a_task_is_poisoned_by_its_third_crash(shard: ShardClient) -> None:
    """A task that kills workers must not kill them all."""
    task_id = shard.enqueue()
    for crashes in (1, 2):
        crash_with(shard, task_id)
        assert (shard.state(task_id), shard.task(task_id).crashes) == ("ready", crashes)

    crash_with(shard, task_id)

    assert (shard.state(task_id), shard.task(task_id).reason) == ("failed", "poison")
    assert shard.queue().failed == 1


@pytest.mark.quick
def test_only_the_suspect_that_had_started_is_blamed_for_a_dead_worker(shard: ShardClient) -> None:
    """Nobody is left to say which task ran. Those that waited may be in any number of crashes."""
    ids = [shard.enqueue() for _ in range(3)]
    for started in (None, None, None, *[ids[1]] * 3):
        shard.heartbeat()
        claims = shard.claim(3).claims
        assert all(shard.run(start_suspect(one.key)) for one in claims if one.id == started)
        shard.execute("DEL", shard.key("worker:w1"))
        shard.expire_leases(*claims)
        shard.reclaim_expired()

    found = [(task.state.value, task.crashes) for task in map(shard.task, ids)]
    assert found == [("ready", 2), ("failed", 5), ("ready", 2)]
    assert not any(shard.run(start_suspect(one.key)) for one in claims), "the claims have ended"


def test_crashes_beside_other_suspects_are_counted_apart(shard: ShardClient) -> None:
    """An older worker would make a dead letter of a task whose record has three crashes."""
    task_id = shard.enqueue()

    def crash(*turns: bool) -> None:
        shard.heartbeat()
        claim = shard.claim_only()
        for is_alone in turns:
            assert shard.run(start_suspect(claim.key, is_alone=is_alone))
        shard.execute("DEL", shard.key("worker:w1"))
        shard.expire_leases(claim)
        shard.reclaim_expired()

    for turns in [(), (), (False,), (True, False), (False, False)]:
        crash(*turns)
    shared_crashes, started_ms, has_survived = shard.run(get_suspicion(task_id))
    assert (shard.state(task_id), shard.task(task_id).crashes, shared_crashes) == ("ready", 2, 3)
    assert started_ms > 0
    assert not has_survived

    crash()
    assert shard.run(get_suspicion(task_id))[0] == 0, "it had not started, so it was not the cause"

    for turns in [*[(False,)] * CRASHES.SHARED_MAX, (), *[(True,)] * 3]:
        crash(*turns)
    task = shard.task(task_id)
    assert (task.reason, task.crashes) == ("poison", 5 + CRASHES.SHARED_MAX)

    shard.requeue(task_id)
    shard.claim_only()
    assert shard.run(get_suspicion(task_id)) == (0, 0, False), "a retry starts afresh"


@pytest.mark.quick
def test_an_unknown_claim_of_a_live_worker_is_no_crash(shard: ShardClient) -> None:
    """The reply to its claim was lost, so it never knew of the task."""
    shard.enqueue()
    shard.enqueue()
    unknown, known = shard.claim(2).claims

    assert shard.run(reclaim_expired(0, unknown=[unknown.key])).count == 1

    assert (shard.state(unknown.id), shard.task(unknown.id).crashes) == ("ready", 0)
    assert shard.claims_of() == {known.key}


@pytest.mark.quick
def test_all_claims_of_a_worker_end_with_its_lease(shard: ShardClient) -> None:
    """They are reclaimed page by page, and those of other workers stay."""
    ids = [shard.enqueue() for _ in range(4)]
    shard.claim(3)
    other = shard.claim_only(claimant="w2/1:a")
    shard.expire_worker_lease()

    assert [shard.reclaim_expired(limit=2).count for _ in range(3)] == [2, 1, 0]

    assert [shard.task(task_id).crashes for task_id in ids] == [1, 1, 1, 0]
    assert shard.claims_of("w2") == {other.key}
    assert shard.execute("ZRANGE", shard.key("worker-leases"), 0, -1) == [b"w2"]


@pytest.mark.quick
def test_a_claim_with_a_lease_of_its_own_ends_with_that_lease(shard: ShardClient) -> None:
    """Older workers store such claims. A heartbeat does not renew them."""
    task_id = shard.enqueue()
    shard.expire_leases(shard.claim_only())

    assert shard.heartbeat().lease_expires_in_ms <= 0
    assert shard.reclaim_expired().count == 1

    assert (shard.state(task_id), shard.task(task_id).crashes) == ("ready", 1)


def test_an_expired_claim_of_an_unknown_worker_is_a_crash(shard: ShardClient) -> None:
    """It never sent a heartbeat, so it counts as dead."""
    task_id = shard.enqueue()
    crash_with(shard, task_id)

    assert shard.task(task_id).crashes == 1


def test_a_task_to_be_cancelled_is_cancelled_when_its_worker_dies(shard: ShardClient) -> None:
    """Nobody needs it."""
    task_id = shard.enqueue()
    claim = shard.claim_only()
    shard.cancel(task_id)
    shard.expire_leases(claim)

    shard.reclaim_expired()

    assert shard.state(task_id) == "cancelled"


def test_a_task_over_its_total_timeout_is_dead_when_its_worker_dies(shard: ShardClient) -> None:
    """Its time had passed before."""
    task_id = shard.enqueue(total_timeout=100)
    claim = shard.claim_only()
    shard.make_due(f"y{task_id}")
    shard.promote()
    shard.expire_leases(claim)

    shard.reclaim_expired()

    assert shard.task(task_id).reason == "deadline"


@pytest.mark.parametrize("command", [("SET", "junk"), ("DEL",), ("DEL", "RPUSH", "junk")])
def test_a_lease_without_a_record_is_removed(shard: ShardClient, command: tuple[str, ...]) -> None:
    """The record was deleted or overwritten; the other claims are reclaimed."""
    shard.audit_at_end = False
    shard.enqueue()
    shard.enqueue()
    spoilt, fine = shard.claim(2).claims
    record = shard.key(f"t:{spoilt.id}")
    if command[0] == "DEL":
        shard.execute("DEL", record)
    if command[-1] == "junk":
        shard.execute(command[-2], record, "junk")
    shard.expire_leases(spoilt, fine)

    assert shard.reclaim_expired().count == 1
    assert shard.state(fine.id) == "ready"
    assert shard.execute("ZCARD", shard.key("lease")) == 0


def test_reclaiming_wakes_a_worker(shard: ShardClient) -> None:
    """An idle worker does not have to wait for its next check."""
    shard.enqueue()
    claim = shard.claim_only()
    shard.execute("DEL", shard.key("marker:default:job"))
    shard.expire_leases(claim)

    shard.reclaim_expired()

    assert shard.count_markers() == 1


def test_workers_silent_for_a_day_are_forgotten(shard: ShardClient) -> None:
    """Fleets that change often must not leave names behind for ever."""
    shard.heartbeat()
    shard.execute("ZADD", shard.key("workers"), shard.now_ms() - 25 * 3600 * 1000, "old")

    shard.reclaim_expired()

    assert shard.execute("ZRANGE", shard.key("workers"), 0, -1) == [b"w1"]


def test_the_event_names_fence_and_worker(shard: ShardClient) -> None:
    """So it can be found out later which worker lost the task."""
    task_id = shard.enqueue()
    claim = crash_with(shard, task_id)

    expired = next(event for event in shard.events() if event.kind == "lease-expired")

    assert (expired.subject, expired.detail) == (task_id, f"{claim.fence} w1/1")


def test_a_former_leader_reclaims_nothing(shard: ShardClient) -> None:
    """Its information is old; workers and the new leader reclaim."""
    shard.enqueue()
    shard.expire_leases(shard.claim_only())
    shard.run(publish_epoch(0, 8))
    before = shard.dump()

    with pytest.raises(StaleEpoch):
        shard.run(reclaim_expired(0, epoch=7))

    assert shard.dump() == before
    assert shard.reclaim_expired().count == 1


@pytest.mark.parametrize("info", [b"7", b"[", b'{"release":7}'])
def test_damaged_info_of_a_worker_does_not_strand_its_tasks(
    shard: ShardClient, info: bytes
) -> None:
    """The history only lacks the release then."""
    task_id = shard.enqueue()
    shard.heartbeat(info=info)

    crash_with(shard, task_id)

    assert shard.state(task_id) == "ready"
