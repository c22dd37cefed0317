"""tasks/claim_one claims a task by its id, if it has not changed."""

from __future__ import annotations

import pytest

from coordq.base.ids import new_id
from coordq.errors import Conflict, TaskNotFound, UnrecognizedData
from tests.work.shard_client import ShardClient


def test_a_task_can_be_claimed_by_id(shard: ShardClient) -> None:
    """An agent chose it from a list; it need not be the next one."""
    shard.enqueue()
    chosen = shard.task(shard.enqueue())

    claim = shard.claim_by_id(chosen.id, chosen.version)

    assert (claim.id, claim.version, claim.attempt) == (chosen.id, 2, 1)
    assert shard.state(chosen.id) == "running"


def test_a_changed_task_is_a_conflict(shard: ShardClient) -> None:
    """The error has its current state and version."""
    seen = shard.task(shard.enqueue())
    shard.claim_only()

    with pytest.raises(Conflict) as caught:
        shard.claim_by_id(seen.id, seen.version)

    assert (caught.value.id, caught.value.state, caught.value.version) == (seen.id, "running", 2)


def test_a_task_that_is_ready_again_is_a_conflict(shard: ShardClient) -> None:
    """It has changed since it was read."""
    seen = shard.task(shard.enqueue())
    shard.release(shard.claim_only())

    with pytest.raises(Conflict, match="version 3"):
        shard.claim_by_id(seen.id, seen.version)


def test_version_minus_one_accepts_any_version(shard: ShardClient) -> None:
    """The task only has to be ready."""
    task_id = shard.enqueue()
    shard.release(shard.claim_only())

    assert shard.claim_by_id(task_id).version == 4


@pytest.mark.parametrize("kind", ["succeeded", "failed", "cancelled", "retry"])
def test_a_task_that_is_not_ready_is_a_conflict(shard: ShardClient, kind: str) -> None:
    """In whatever state it is."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), kind, delay_ms=60_000)

    with pytest.raises(Conflict):
        shard.claim_by_id(task_id)


def test_an_unknown_task_is_not_found(shard: ShardClient) -> None:
    """The error is TaskNotFound."""
    with pytest.raises(TaskNotFound):
        shard.claim_by_id(new_id())


@pytest.mark.parametrize("command", [("SET", "junk"), ("RPUSH", "junk")])
def test_an_unrecognized_record_is_an_error_and_stays(
    shard: ShardClient, command: tuple[str, str]
) -> None:
    """Data of other programs is never changed, whatever its type."""
    task_id = new_id()
    shard.execute(command[0], shard.key(f"t:{task_id}"), command[1])
    shard.audit_at_end = False
    before = shard.dump()

    with pytest.raises(UnrecognizedData):
        shard.claim_by_id(task_id)

    assert shard.dump() == before


def test_a_repeated_claim_gets_the_task_again(shard: ShardClient) -> None:
    """The reply was lost; without the nonce it would conflict with itself."""
    seen = shard.task(shard.enqueue("job", {"text": "x" * 3000}))

    once = shard.claim_by_id(seen.id, seen.version, nonce="a")

    assert shard.claim_by_id(seen.id, seen.version, nonce="a") == once


def test_large_arguments_are_returned(shard: ShardClient) -> None:
    """As by any claim."""
    task_id = shard.enqueue("job", {"text": "x" * 3000})

    assert len(shard.claim_by_id(task_id).args) > 3000


def test_claiming_by_id_keeps_the_order_of_the_others(shard: ShardClient) -> None:
    """Its entry stays in the ready list, and is skipped later."""
    a, b, c = (shard.enqueue() for _ in range(3))
    shard.claim_by_id(b)

    assert [each.id for each in shard.claim(10).claims] == [a, c]


def test_a_repeated_claim_does_not_get_a_task_that_it_has_lost(shard: ShardClient) -> None:
    """Somebody else is running it by now."""
    first = shard.claim_by_id(shard.enqueue(), nonce="n")
    shard.release(first)
    shard.claim_by_id(first.id, claimant="w2/1:a")

    with pytest.raises(Conflict):
        shard.claim_by_id(first.id, nonce="n")
