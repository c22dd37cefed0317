"""tasks/finish commits one outcome per fence, and returns the next tasks."""

from __future__ import annotations

import pytest

from coordq.work.tasks.calls.finish import LETTERS, TaskOutcome
from tests.work.shard_client import ERROR, ShardClient, claim_request, error_body

pytestmark = pytest.mark.integration


def test_success_stores_the_result(shard: ShardClient) -> None:
    """For the time that the task asked for."""
    task_id = shard.enqueue(result_ttl=1000)

    assert shard.finish_one(shard.claim_only(), body=b'{"answer":42}') == "ok"

    task = shard.task(task_id)
    assert (task.state.value, task.result, task.error) == ("succeeded", {"answer": 42}, None)
    assert 500 <= shard.execute("TTL", shard.key(f"t:{task_id}")) <= 1000
    assert shard.queue().succeeded == 1


@pytest.mark.parametrize("ttl", [0, 1])
def test_no_record_is_deleted_at_once(shard: ShardClient, ttl: int) -> None:
    """A call that is repeated after a lost reply must still be recognised."""
    shard.enqueue(result_ttl=ttl)
    claim = shard.claim_only()
    before_ms = shard.now_ms()
    shard.finish_one(claim)

    assert shard.finish_one(claim) == "duplicate"
    left_ms = shard.execute("PTTL", shard.key(f"t:{claim.id}"))
    assert 0 < left_ms <= 5000 <= shard.now_ms() + left_ms - before_ms


def test_a_retry_runs_later_and_keeps_its_error(shard: ShardClient) -> None:
    """The last error explains why it is retried."""
    task_id = shard.enqueue()

    assert (
        shard.finish_one(shard.claim_only(), "retry", error_body(message="flaky"), delay_ms=60_000)
        == "ok"
    )

    task = shard.task(task_id)
    assert (task.state.value, task.attempt, task.reason) == ("scheduled", 1, "error")
    assert 30_000 < (task.due_in_ms or 0) <= 60_000
    shard.make_due(task_id)
    assert shard.claim_only().attempt == 2


def test_a_retry_without_delay_is_ready_at_once(shard: ShardClient) -> None:
    """Even for the claim in the same call."""
    shard.enqueue()
    claim = shard.claim_only()

    done = shard.finish(TaskOutcome("retry", claim.id, claim.fence, ERROR, 0), then=claim_request())

    assert [each.attempt for each in done.claimed.claims] == [2]


def test_a_final_failure_is_a_dead_letter(shard: ShardClient) -> None:
    """It stays until somebody retries or deletes it."""
    task_id = shard.enqueue()

    assert shard.finish_one(shard.claim_only(), "failed", error_body("rejected")) == "ok"

    assert (shard.state(task_id), shard.task(task_id).reason) == ("failed", "rejected")
    assert shard.execute("TTL", shard.key(f"t:{task_id}")) == -1
    assert shard.events()[-1].detail == "rejected"


def test_a_snooze_is_no_attempt(shard: ShardClient) -> None:
    """The task did not fail."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "snooze", delay_ms=60_000)

    assert (shard.state(task_id), shard.task(task_id).attempt) == ("scheduled", 0)
    shard.make_due(task_id)
    assert shard.claim_only().attempt == 1


def test_a_snooze_keeps_the_last_error(shard: ShardClient) -> None:
    """It belongs to the attempt before."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "retry", error_body(message="first"))
    shard.finish_one(shard.claim_only(), "snooze", delay_ms=60_000)

    assert (shard.task(task_id).error or {})["message"] == "first"


def test_a_released_task_is_the_next_one(shard: ShardClient) -> None:
    """It has waited before."""
    first, _ = shard.enqueue(), shard.enqueue()
    claim = shard.claim_only()

    assert shard.finish_one(claim, "release") == "ok"

    assert shard.task(first).attempt == 0
    assert shard.claim_only().id == first


def test_a_cancelled_outcome_ends_the_task(shard: ShardClient) -> None:
    """The worker has stopped it as requested."""
    task_id = shard.enqueue()
    claim = shard.claim_only()
    shard.cancel(task_id)

    assert shard.finish_one(claim, "cancelled", error_body("cancelled")) == "ok"

    assert shard.state(task_id) == "cancelled"
    assert shard.queue().cancelled == 1


@pytest.mark.parametrize("kind", ["retry", "snooze", "release"])
def test_a_cancelled_task_does_not_run_again(shard: ShardClient, kind: str) -> None:
    """The request came while it ran, and its outcome would have made it ready again."""
    task_id = shard.enqueue()
    claim = shard.claim_only()
    shard.cancel(task_id)

    shard.finish_one(claim, kind, delay_ms=60_000)

    assert shard.state(task_id) == "cancelled"


@pytest.mark.parametrize("kind", LETTERS)
def test_a_repeated_outcome_is_a_duplicate(shard: ShardClient, kind: str) -> None:
    """Its reply was lost; nothing changes."""
    shard.enqueue()
    claim = shard.claim_only()
    assert shard.finish_one(claim, kind, delay_ms=60_000) == "ok"
    before = shard.dump()

    assert shard.finish_one(claim, kind, delay_ms=60_000) == "duplicate"

    assert shard.dump() == before


@pytest.mark.parametrize(
    ("kind", "body"), [("failed", ERROR), ("succeeded", b"2")], ids=["failed", "succeeded"]
)
def test_an_outcome_twice_in_one_call_is_committed_once(
    shard: ShardClient, kind: str, body: bytes
) -> None:
    """A fence allows one outcome: the first."""
    shard.enqueue()
    claim = shard.claim_only()
    twice = [
        TaskOutcome("succeeded", claim.id, claim.fence, b"1"),
        TaskOutcome(kind, claim.id, claim.fence, body),
    ]

    assert shard.finish(*twice).statuses == ("ok", "duplicate")
    assert shard.task(claim.id).result == 1
    assert shard.queue().succeeded == 1


@pytest.mark.parametrize("kind", LETTERS)
def test_a_late_outcome_is_stale(shard: ShardClient, kind: str) -> None:
    """The lease expired, and another worker has the task. Only an event is written."""
    shard.enqueue()
    late = shard.claim_only()
    shard.expire_leases(late)
    shard.reclaim_expired()
    fresh = shard.claim_only(claimant="w2/1:a")
    before = shard.dump()

    assert shard.finish_one(late, kind, delay_ms=60_000) == "stale"

    after = shard.dump()
    changed = {key for key in after if after[key] != before.get(key)}
    if kind == "release":  # The task had not started, so there is nothing to report.
        assert not changed
    else:
        assert changed == {shard.key("events")}
        assert shard.events()[-1].kind == "stale-outcome"
        assert shard.events()[-1].detail == str(late.fence)
    assert shard.finish_one(fresh) == "ok"


def test_a_late_outcome_is_stale_before_the_next_claim(shard: ShardClient) -> None:
    """The task is ready again, so the old claim is worth nothing."""
    shard.enqueue()
    late = shard.claim_only()
    shard.expire_leases(late)
    shard.reclaim_expired()

    assert shard.finish_one(late) == "stale"
    assert shard.claim_only().attempt == 1


def test_an_outcome_counts_while_nobody_has_reclaimed_the_task(shard: ShardClient) -> None:
    """Its lease has expired, but the task is still the worker's."""
    shard.enqueue()
    claim = shard.claim_only()
    shard.expire_leases(claim)

    assert shard.finish_one(claim) == "ok"


def test_an_outcome_of_a_deleted_task_is_stale(shard: ShardClient) -> None:
    """It was deleted by hand; the worker continues."""
    shard.audit_at_end = False
    shard.enqueue()
    claim = shard.claim_only()
    shard.execute("DEL", shard.key(f"t:{claim.id}"))

    assert shard.finish_one(claim) == "stale"
    assert shard.execute("ZCARD", shard.key("lease")) == 0


def test_an_unrecognized_record_does_not_affect_other_outcomes(shard: ShardClient) -> None:
    """Its own outcome is stale."""
    shard.audit_at_end = False
    shard.enqueue()
    shard.enqueue()
    spoilt, fine = shard.claim(2).claims
    shard.execute("SET", shard.key(f"t:{spoilt.id}"), "junk")

    done = shard.finish(
        TaskOutcome("succeeded", spoilt.id, spoilt.fence, b"1"),
        TaskOutcome("succeeded", fine.id, fine.fence, b"1"),
    )

    assert done.statuses == ("stale", "ok")


def test_an_outcome_of_a_requeued_task_is_stale(shard: ShardClient) -> None:
    """The task started again, and its old fences are refused."""
    task_id = shard.enqueue()
    claim = shard.claim_only()
    shard.finish_one(claim, "failed")
    shard.requeue(task_id)

    assert shard.finish_one(claim) == "stale"


def test_two_hundred_outcomes_and_claims_are_one_call(shard: ShardClient) -> None:
    """Workers collect them under load."""
    for _ in range(300):
        shard.enqueue()
    claims = shard.claim(200).claims
    outcomes = [TaskOutcome("succeeded", each.id, each.fence, b"null") for each in claims]

    done = shard.finish(*outcomes, then=claim_request(200))

    assert done.statuses == ("ok",) * 200
    assert len(done.claimed.claims) == 100
    assert (shard.queue().succeeded, shard.queue().running, shard.queue().ready) == (200, 100, 0)


def test_a_repeated_finish_returns_the_same_claims(shard: ShardClient) -> None:
    """Outcomes and claims are one call, so they are repeated together."""
    for _ in range(3):
        shard.enqueue()
    claim = shard.claim_only()
    outcome, then = TaskOutcome("succeeded", claim.id, claim.fence, b"1"), claim_request()

    first = shard.finish(outcome, then=then)
    second = shard.finish(outcome, then=then)

    assert (first.statuses, second.statuses) == (("ok",), ("duplicate",))
    assert first.claimed.claims == second.claimed.claims
    assert shard.queue().running == 1


def test_a_finish_without_a_claim_has_no_routes_version(shard: ShardClient) -> None:
    """-1 is no version, and must not be compared."""
    shard.enqueue()
    claim = shard.claim_only()

    done = shard.finish(TaskOutcome("succeeded", claim.id, claim.fence))

    assert (done.claimed.claims, done.claimed.routes_version) == ((), -1)


def test_a_result_of_several_lines_stays_complete(shard: ShardClient) -> None:
    """The outcome is the last part of the record, and may have several lines."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), body=b'{\n "pretty": true\n}')

    assert shard.task(task_id).result == {"pretty": True}


def test_arguments_survive_every_transition(shard: ShardClient) -> None:
    """Only the first line and the outcome of a record change."""
    task_id = shard.enqueue(
        "job", {"text": "ä\n\0\u2028", "n": [1, {"a": None}]}, headers={"k": "v w"}
    )
    before = shard.task(task_id)
    for kind in ("retry", "snooze", "release", "failed"):
        shard.finish_one(shard.claim_only(), kind)
    shard.requeue(task_id)

    after = shard.task(task_id)

    assert (after.args, after.spec) == (before.args, before.spec)
