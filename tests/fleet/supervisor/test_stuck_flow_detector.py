"""Tests that the leader finds flows that are stuck, and reports the reason."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from typing import Any

import pytest

from coordq import Client
from coordq.base.ids import new_id
from coordq.engine.async_engine import open_async_engine
from coordq.errors import StaleEpoch
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.services.stuck_flow_detector import StuckFlowDetector
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.work.flows import calls
from coordq.work.flows.model import CompiledFlow
from coordq.work.flows.status.calls import get_flow
from tests.fixtures.processes import NewSupervisor
from tests.waiting import wait_until
from tests.work.flows.flow_client import FlowClient, after, node, plan
from tests.work.replay.waits.wait_helpers import resolve, suspend, wait
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import UNKNOWN_ID, edit_record

AFTER_S = 300.0


@pytest.fixture
def shard(client: Client) -> ShardClient:
    """Direct access to the shard of this test."""
    return ShardClient(client.engine)


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """The flows of that shard."""
    return FlowClient(shard)


@pytest.fixture
def detector() -> StuckFlowDetector:
    return StuckFlowDetector(SupervisorSettings(stuck_after_s=AFTER_S))


def detect(
    shard: ShardClient, url: str, detector: StuckFlowDetector, *, times: int = 1, epoch: int = 7
) -> float:
    """Run the detector as the leader, and return the pause until its next run."""

    async def run() -> float:
        pause_s = 0.0
        async with await open_async_engine(url, namespace=shard.engine.namespace) as engine:
            term = LeadershipTerm(engine, name="s", epoch=epoch)
            for _ in range(times):
                pause_s = await detector.run_on_shard(term, shard.shard)
        return pause_s

    return asyncio.run(run())


def make_idle(shard: ShardClient, made: CompiledFlow) -> None:
    """Pretend that no task of a flow has ended for ten minutes."""
    shard.execute("ZADD", shard.key("flows:open"), shard.now_ms() - 600_000, made.id)


def reported(shard: ShardClient) -> list[tuple[str, str]]:
    """Return flow and reason of all events about stuck flows."""
    return [(one.subject, one.detail) for one in shard.events() if one.kind == "flow-stuck"]


def serve(shard: ShardClient, **facts: Any) -> None:
    """Send a heartbeat of a worker that can run the task `job`."""
    info = {"queues": ["default"], "agents": [{"name": "a", "tasks": ["job"]}], "slots": 4, **facts}
    shard.heartbeat(info=json.dumps(info).encode())


def only(shard: ShardClient, made: CompiledFlow) -> str:
    """Return the reason if this flow and no other was reported."""
    ((flow_id, reason),) = reported(shard)
    assert flow_id == made.id
    return reason


def test_task_without_a_worker_that_knows_it(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """The reason is that of `coordq why`, and is reported once."""
    made = flows.start(node("first", name="exotic"))
    serve(shard)
    make_idle(shard, made)

    assert detect(shard, redis_url, detector, times=5) == AFTER_S / 5

    assert only(shard, made).startswith(
        "first is ready, but: No live worker on queue 'default' knows a task named 'exotic'"
    )


def test_flow_that_makes_progress_is_not_reported(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """Here one is new, one has a running task, one a delayed task, and one a task in the queue."""
    serve(shard)
    flows.start(node("young", name="exotic"))
    running = flows.start(node("runs"))
    shard.claim_only()
    later = flows.start(node("later", delay_ms=60_000))
    queued = flows.start(node("queued"))
    for made in (running, later, queued):
        make_idle(shard, made)

    detect(shard, redis_url, detector, times=5)

    assert reported(shard) == []


def test_flow_that_was_not_launched_is_not_reported(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """Its client may still launch it; otherwise it is deleted."""
    made = plan(node("only"))
    flows.stage(made)
    make_idle(shard, made)

    detect(shard, redis_url, detector)

    assert reported(shard) == []


def test_missing_approval(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """The reason says since when the flow waits, and what to do."""
    asks = node("asks")
    made = flows.start(node("deploy", name="coordq.approval", kind="approval"), asks)
    suspend(shard, shard.claim_only(), wait("approval", "really?"))
    make_idle(shard, made)

    detect(shard, redis_url, detector)

    words = only(shard, made)
    assert f"coordq approve {made.nodes[0].id}" in words
    assert "asks waits for the approval 'really?' since 20" in words


def test_missing_signal_and_paused_queue(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """All reasons are reported."""
    serve(shard)
    made = flows.start(node("listens"), node("ready", queue="mail"))
    suspend(shard, shard.claim_only(), wait("signal", name="deployed"))
    shard.set_queue_options("mail", paused=True)
    make_idle(shard, made)

    detect(shard, redis_url, detector)

    words = only(shard, made)
    assert "listens waits for the signal 'deployed' since 20" in words
    assert "ready is ready, but: Queue 'mail' is paused." in words


def test_wait_that_ends_by_itself_is_not_reported(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """Examples are a sleep, and a wait for tasks with a timeout."""
    made = flows.start(node("sleeps"), node("waits"))
    for claim, what in ((shard.claim_only(), wait("time")), (shard.claim_only(), wait("tasks"))):
        held = dict(what, ids=[each.id for each in made.nodes if each.id != claim.id][:1])
        assert suspend(shard, claim, held, timeout_ms=90_000) == "ok"
    make_idle(shard, made)

    detect(shard, redis_url, detector)

    assert reported(shard) == []


def test_lost_dependency(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """As if the end of the parent had been lost: `coordq queue audit` can repair it."""
    first, last = node("first"), node("last")
    made = flows.start(first, replace(last, parents=(after(first),)))
    edit_record(shard, first.id, f"e={last.id}".encode(), f"e={UNKNOWN_ID}".encode())
    flows.end("first")
    make_idle(shard, made)

    detect(shard, redis_url, detector)

    assert only(shard, made) == "nothing releases last: run `coordq queue audit --repair`"


@pytest.mark.integration
def test_task_that_starts_again_and_again(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """It snoozes forever, so the flow makes no progress."""
    serve(shard)
    made = flows.start(node("polls"))
    make_idle(shard, made)

    for _ in range(50):
        shard.finish_one(shard.claim_only(), "snooze", delay_ms=1)
        shard.make_due(made.nodes[0].id)
        shard.promote()
        detect(shard, redis_url, detector)

    assert only(shard, made).startswith("polls restarted 5 times since")


@pytest.mark.integration
def test_new_reason_is_reported_again(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """So is the same one, if the flow has made progress in between."""
    made = flows.start(
        node("deploy", name="coordq.approval", kind="approval"), node("other", name="x")
    )
    make_idle(shard, made)
    detect(shard, redis_url, detector)
    assert len(reported(shard)) == 1

    resolve(shard, made.nodes[0].id)
    make_idle(shard, made)
    detect(shard, redis_url, detector)

    assert len(reported(shard)) == 2
    assert "approve" not in reported(shard)[1][1]


def test_new_leader_does_not_repeat_the_report(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """One cause is one event."""
    made = flows.start(node("first", name="exotic"))
    make_idle(shard, made)
    detect(shard, redis_url, detector)

    next_detector = StuckFlowDetector(SupervisorSettings(stuck_after_s=AFTER_S))
    detect(shard, redis_url, next_detector, epoch=8)

    assert len(reported(shard)) == 1


def test_reason_is_part_of_the_flow_until_it_makes_progress(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """`coordq flow show` answers without the events."""
    made = flows.start(node("deploy", name="coordq.approval", kind="approval"), node("other"))
    make_idle(shard, made)
    detect(shard, redis_url, detector)
    assert shard.run(get_flow(made.id)).stuck_reason == reported(shard)[0][1]

    resolve(shard, made.nodes[0].id)

    assert shard.run(get_flow(made.id)).stuck_reason is None


def test_former_leader_reports_nothing(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """The error ends its term."""
    made = flows.start(node("first", name="exotic"))
    make_idle(shard, made)
    shard.run(publish_epoch(0, 9))

    with pytest.raises(StaleEpoch):
        detect(shard, redis_url, detector)

    assert reported(shard) == []


def test_interrupted_retry_of_a_flow(
    shard: ShardClient, flows: FlowClient, redis_url: str, detector: StuckFlowDetector
) -> None:
    """The client that retried it has ended, and nobody else completes the retry."""
    made = flows.start(*(node(f"n{n}") for n in range(3)))
    flows.end("n0", "n1", "n2", how="failed")
    assert shard.run(calls.retry(made.id, retry_id=new_id(), limit=1)).more
    make_idle(shard, made)

    detect(shard, redis_url, detector)

    assert only(shard, made).endswith("retry the flow again")


def test_supervisor_reports_stuck_flows(
    shard: ShardClient, flows: FlowClient, new_supervisor: NewSupervisor
) -> None:
    """The detector is part of a real supervisor."""
    made = flows.start(node("first", name="exotic"))
    make_idle(shard, made)

    new_supervisor(stuck_after_s=0.5)

    wait_until(lambda: reported(shard), what="the report")
    assert (
        only(shard, made)
        == "first is ready, but: No worker is alive. Start one with `coordq worker`."
    )
