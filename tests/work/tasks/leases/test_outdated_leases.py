"""A lease proves a claim only together with the task's record, which has the last word."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coordq.work.claims.calls import list_external_claims, renew_claim
from coordq.work.journal.calls import checkpoint
from coordq.work.tasks.calls.heartbeat import reclaim_expired, release, release_worker_claims
from coordq.work.tasks.calls.task_data import start_suspect
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

Use = Callable[[ShardClient, str], object]
USES: dict[str, Use] = {
    "checkpoint": lambda shard, key: shard.run(checkpoint(key, b"1")),
    "start_suspect": lambda shard, key: shard.run(start_suspect(key)),
    "reclaim_expired": lambda shard, _: shard.run(reclaim_expired(0)).count,
    "release_worker_claims": lambda shard, _: shard.run(release_worker_claims(0, "w1")),
    "release": lambda shard, key: shard.run(release(0, [key])),
}


def leave_lease(shard: ShardClient, key: str) -> None:
    """Adds an expired lease, as a damaged index may have it."""
    shard.audit_at_end = False
    shard.execute("ZADD", shard.key("lease"), 1, key)


@pytest.mark.parametrize("use", USES)
def test_the_lease_of_an_ended_task_changes_nothing(shard: ShardClient, use: str) -> None:
    """The task would run again after its success."""
    held = shard.claim_by_id(shard.enqueue())
    shard.finish_one(held)
    leave_lease(shard, held.key)
    before = shard.task(held.id)

    assert not USES[use](shard, held.key)
    assert (shard.task(held.id).version, shard.stats().dead_letters) == (before.version, 0)


@pytest.mark.parametrize("use", ["checkpoint", "start_suspect", "reclaim_expired"])
def test_the_lease_of_an_earlier_claim_changes_nothing(shard: ShardClient, use: str) -> None:
    """The task belongs to its present holder."""
    held = shard.claim_by_id(shard.enqueue())
    leave_lease(shard, f"{held.id}|7")

    assert not USES[use](shard, f"{held.id}|7")
    assert shard.finish_one(held) == "ok"


@pytest.mark.parametrize("use", USES)
def test_the_lease_of_a_deleted_task_changes_nothing(shard: ShardClient, use: str) -> None:
    """In particular, it does not bring the record back."""
    held = shard.claim_by_id(shard.enqueue())
    leave_lease(shard, held.key)
    shard.execute("DEL", shard.key(f"t:{held.id}"))

    assert not USES[use](shard, held.key)
    assert shard.keys_of_task(held.id) == []


@pytest.mark.parametrize("damage", [("DEL",), ("SET", "junk"), ("RPUSH", "junk")])
def test_a_claim_without_a_record_has_no_holder(
    shard: ShardClient, damage: tuple[str, ...]
) -> None:
    """It cannot be renewed, and does not keep other claims from being listed."""
    shard.audit_at_end = False
    lost, kept = (shard.claim_by_id(shard.enqueue(), claimant="ada:1") for _ in range(2))
    shard.execute("DEL", shard.key(f"t:{lost.id}"))
    shard.execute(damage[0], shard.key(f"t:{lost.id}"), *damage[1:])

    assert shard.run(renew_claim(lost.key, 60_000)) is None
    assert shard.run(list_external_claims(0)) == {kept.key: "ada"}


def test_a_running_task_without_a_lease_is_not_held(shard: ShardClient) -> None:
    """Its outcome is not stored, so it must not be taken for a repeat."""
    shard.audit_at_end = False
    held = shard.claim_by_id(shard.enqueue(), claimant="ada:1")
    shard.execute("DEL", shard.key("lease"))

    assert shard.run(renew_claim(held.key, 60_000)) is None
    assert shard.finish_one(held) == "stale"


def test_a_dead_worker_loses_a_task_once_however_many_leases_name_it(shard: ShardClient) -> None:
    """The lease of an earlier claim is not its own."""
    held = shard.claim_by_id(shard.enqueue())
    leave_lease(shard, f"{held.id}|7")

    assert shard.run(release_worker_claims(0, "w1")) == 1
    assert shard.execute("ZSCORE", shard.key("lease"), held.key) is None


def test_claims_are_found_among_several_pages_of_leases(shard: ShardClient) -> None:
    """The agents that hold them count as active."""
    shard.audit_at_end = False
    held = [shard.claim_by_id(shard.enqueue(), claimant="ada:1") for _ in range(8)]
    shard.execute("ZADD", shard.key("lease"), *(word for n in range(1200) for word in (1, n)))

    assert shard.run(list_external_claims(0)) == {one.key: "ada" for one in held}
