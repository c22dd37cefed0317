"""Expired flows are deleted with everything that belongs to them."""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.base.ids import new_id
from coordq.errors import Conflict, FlowNotFound, StaleEpoch
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.work.flows import calls
from coordq.work.flows.model import CompiledFlow
from coordq.work.flows.status.calls import FlowCleanupPage
from coordq.work.flows.status.calls import cleanup as cleanup_flows
from coordq.work.journal.calls import checkpoint
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.calls.maintenance import cleanup as cleanup_tasks
from tests.work.flows.flow_client import FlowClient, after, node, plan
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import run_audit

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """Flows on the shard of this test."""
    return FlowClient(shard)


def ended_flow(flows: FlowClient, *, ttl_s: int = 60) -> CompiledFlow:
    """A flow with a task that succeeded and had a checkpoint, and one that failed."""
    first = node("first")
    submitted = flows.start(first, node("second", first), ttl_s=ttl_s)
    claims = flows.take()["first"]
    flows.shard.run(checkpoint(claims.key, b"1"))
    flows.shard.finish(
        TaskOutcome("succeeded", claims.id, claims.fence, b'{"big":"' + b"x" * 3000 + b'"}')
    )
    flows.end("second", how="failed")
    return submitted


def expire(shard: ShardClient, submitted: CompiledFlow) -> None:
    """Let a flow expire."""
    assert shard.execute("ZSCORE", shard.key("flows:ended"), submitted.id) is not None
    shard.execute("ZADD", shard.key("flows:ended"), 1, submitted.id)


def remaining_keys(shard: ShardClient, submitted: CompiledFlow) -> list[str]:
    """The keys of a flow and its tasks."""
    ids = {submitted.id, *(each.id for each in submitted.nodes)}
    return [name for name in shard.keys_of_shard() if any(one in name for one in ids)]


def clean_up(shard: ShardClient) -> None:
    """Deletes all flows that are due."""
    while shard.run(cleanup_flows(0)).due_in_ms == 0:
        pass


@pytest.mark.quick
@pytest.mark.parametrize("how", ["failed", "cancelled"])
def test_a_failed_flow_can_be_retried_after_its_ttl(
    shard: ShardClient, flows: FlowClient, how: str
) -> None:
    """It expires once the retry has succeeded."""
    first = node("first")
    submitted = flows.start(first, node("second", first), ttl_s=0)
    flows.end("first")
    flows.end("second", how=how)
    clean_up(shard)
    assert flows.outcome(submitted) == "failed"

    flows.retry(submitted)
    flows.end("second")
    assert flows.outcome(submitted) == "succeeded"
    clean_up(shard)
    assert remaining_keys(shard, submitted) == []


@pytest.mark.parametrize("cleaner", ["ttl", "purge-results"])
def test_a_flow_stays_until_its_last_dead_letter_is_purged(
    shard: ShardClient, flows: FlowClient, client: Client, cleaner: str
) -> None:
    """Even if the flow was cancelled, and the dead letters are not on its first page."""
    failing = [node("a"), node("b")]
    others = [node(f"n{n}") for n in range(250)]
    submitted = flows.start(*others, *failing, ttl_s=0)
    flows.settle()
    for planned in failing:
        shard.finish_one(shard.claim_by_id(planned.id), "failed")
    flows.cancel(submitted)

    for dead_letter in failing:
        clean_up(shard) if cleaner == "ttl" else client.tasks.purge_results()
        assert flows.outcome(submitted) == "cancelled"
        shard.delete(dead_letter.id)

    clean_up(shard) if cleaner == "ttl" else client.tasks.purge_results()
    assert remaining_keys(shard, submitted) == []


def test_a_dead_letter_that_fails_again_keeps_its_ended_flow(
    shard: ShardClient, flows: FlowClient
) -> None:
    """While it runs, the flow has no dead letter."""
    optional = node("optional")
    submitted = flows.start(optional, node("last", after(optional, on="failure")), ttl_s=0)
    flows.end("optional", how="failed")
    flows.end("last")
    clean_up(shard)

    shard.requeue(optional.id)
    clean_up(shard)
    flows.end("optional", how="failed")
    expire(shard, submitted)
    clean_up(shard)

    assert (flows.outcome(submitted), shard.stats().dead_letters) == ("succeeded", 1)


def test_an_expired_flow_is_deleted(shard: ShardClient, flows: FlowClient) -> None:
    """With records, results, checkpoints and edges."""
    submitted = ended_flow(flows)
    shard.delete(submitted.nodes[1].id)
    other = flows.start(node("only"))
    before = shard.run(cleanup_flows(0))
    assert before.tasks == before.flows == 0
    assert 0 < (before.due_in_ms or 0) <= 60_000

    expire(shard, submitted)

    assert shard.run(cleanup_flows(0)) == FlowCleanupPage(tasks=2, flows=1, due_in_ms=None)
    assert remaining_keys(shard, submitted) == []
    assert shard.stats().dead_letters == 0
    assert flows.outcome(other) == "running"
    flows.end("only")


def test_a_large_flow_is_deleted_page_by_page(shard: ShardClient, flows: FlowClient) -> None:
    """It cannot be retried in between."""
    submitted = flows.start(*(node(f"n{n}") for n in range(5)))
    flows.cancel(submitted)
    expire(shard, submitted)

    assert shard.run(cleanup_flows(0, limit=2)) == FlowCleanupPage(tasks=2, flows=0, due_in_ms=0)
    with pytest.raises(Conflict):
        shard.run(calls.retry(submitted.id, retry_id=new_id()))
    assert shard.run(cleanup_flows(0, limit=2)) == FlowCleanupPage(tasks=2, flows=0, due_in_ms=0)
    assert shard.run(cleanup_flows(0, limit=2)) == FlowCleanupPage(tasks=1, flows=1, due_in_ms=None)
    assert remaining_keys(shard, submitted) == []


def test_a_flow_that_was_not_started_is_deleted_after_an_hour(
    shard: ShardClient, flows: FlowClient
) -> None:
    """Its client may have crashed."""
    submitted = plan(node("first", total_timeout=90), node("second"))
    flows.stage(submitted)
    assert 0 < (shard.run(cleanup_flows(0)).due_in_ms or 0) <= 3_600_000

    expire(shard, submitted)

    assert shard.run(cleanup_flows(0)) == FlowCleanupPage(tasks=2, flows=1, due_in_ms=None)
    assert remaining_keys(shard, submitted) == []
    assert shard.execute("ZCARD", shard.key("due")) == 0
    with pytest.raises(FlowNotFound):
        shard.run(calls.start(submitted))


def test_a_running_flow_is_not_deleted(shard: ShardClient, flows: FlowClient) -> None:
    """However long it takes."""
    submitted = flows.start(node("only"))

    assert shard.run(cleanup_flows(0)).due_in_ms is None
    shard.execute("ZADD", shard.key("flows:ended"), 1, submitted.id)  # as if the book were wrong
    assert shard.run(cleanup_flows(0)) == FlowCleanupPage(tasks=0, flows=0, due_in_ms=None)
    assert flows.outcome(submitted) == "running"
    flows.end("only")


def test_a_retried_flow_is_kept(shard: ShardClient, flows: FlowClient) -> None:
    """Its ttl starts again at its new end."""
    submitted = ended_flow(flows)
    nonce = new_id()
    while shard.run(calls.retry(submitted.id, retry_id=nonce)).more:
        pass

    assert shard.run(cleanup_flows(0)).due_in_ms is None

    flows.end("second")
    assert flows.outcome(submitted) == "succeeded"
    assert shard.run(cleanup_flows(0)).due_in_ms is not None


def test_a_former_leader_deletes_nothing(shard: ShardClient, flows: FlowClient) -> None:
    """The new leader may have other settings."""
    expire(shard, ended_flow(flows))
    shard.run(publish_epoch(0, 7))
    before = shard.dump()

    with pytest.raises(StaleEpoch):
        shard.run(cleanup_flows(0, epoch=6))

    assert shard.dump() == before


@pytest.mark.parametrize("how", ["delete", "cleanup"])
def test_a_dead_letter_is_deleted_with_its_edges(
    shard: ShardClient, flows: FlowClient, how: str
) -> None:
    """It leaves the list at once. The rest goes with the flow, whose retry would need it."""
    first = node("first")
    submitted = flows.start(first, *(node(f"n{n}", first) for n in range(10)))
    flows.end("first", how="failed")
    assert shard.execute("EXISTS", shard.key(f"children:{first.id}")) == 1

    if how == "delete":
        shard.delete(first.id)
    else:
        shard.execute("ZADD", shard.key("dead"), 1, first.id)
        shard.run(cleanup_tasks(0, dead_ms=1))

    assert shard.execute("ZCARD", shard.key("dead")) == 0
    assert flows.outcome(submitted) == "failed"
    assert run_audit(shard, dry_run=True).findings == []
    flows.delete(submitted)
    assert [name for name in shard.keys_of_shard() if name.endswith(first.id)] == []
