"""Tests of the leader's auditor, which repairs damaged data without slowing down workers."""

from __future__ import annotations

import asyncio
import random

import pytest

from coordq import Client
from coordq.engine.async_engine import open_async_engine
from coordq.fleet.supervisor.calls import publish_epoch
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.services import auditor as auditor_module
from coordq.fleet.supervisor.services.auditor import Auditor
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient, task_requests


@pytest.fixture
def shard(client: Client) -> ShardClient:
    """Direct access to the shard of this test."""
    return ShardClient(client.engine)


def test_leader_repairs_and_reports_it(shard: ShardClient, new_supervisor: NewSupervisor) -> None:
    """There is an event with its epoch, and a log line."""
    task_id = shard.enqueue(delay=60)
    shard.execute("DEL", shard.key("due"))
    supervisor = new_supervisor(audit_every_s=0.1)

    wait_until(lambda: shard.state(task_id) == "ready", what="the task to be due")

    (event,) = [one for one in shard.events() if one.kind == "repaired"]
    assert (event.subject, event.detail) == (
        task_id,
        "it was scheduled without a due time: due now",
    )
    assert event.fence == supervisor.epochs()[-1]
    supervisor.wait_for(f"repaired {task_id}: {event.detail}")


@pytest.mark.long
def test_audit_beside_busy_workers_repairs_nothing(
    client: Client, shard: ShardClient, new_worker: NewWorker, new_supervisor: NewSupervisor
) -> None:
    """Changes between two pages of an audit are no damage."""
    supervisor = new_supervisor(audit_every_s=0.1)
    for _ in range(2):
        new_worker(processes=1)
    delays = random.Random(5)
    for number in range(40):
        client.tasks.enqueue_many([("echo", {"text": str(n)}) for n in range(100)])
        later = client.tasks.enqueue("echo", {"text": "later"}, delay=delays.choice((0.05, 0.2)))
        client.tasks.enqueue("echo", {"text": "big" * 1000}, unique=str(number % 3))
        if number % 4 == 0:
            client.tasks.cancel(later.id)

    wait_until(lambda: _backlog(client) == 0, within=200, what="all tasks to be done")

    assert [one.subject for one in shard.events() if one.kind == "repaired"] == []
    assert "repaired" not in supervisor.log()
    shard.audit()


def _backlog(client: Client) -> int:
    stats = client.stats()
    return stats.running + sum(queue.backlog for queue in stats.queues)


async def _run(url: str, namespace: str, auditor: Auditor, times: int) -> list[float]:
    """Run the auditor several times, and return the pauses that it asks for."""
    async with await open_async_engine(url, namespace=namespace) as engine:
        term = LeadershipTerm(engine, name="s", epoch=7)
        await term.run(publish_epoch(0, 7))
        auditor.reset(term)
        return [await auditor.run_on_shard(term, 0) for _ in range(times)]


def test_auditor_pauses_longer_than_it_works(
    shard: ShardClient, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After each slice, here of one step, it pauses many times as long."""
    monkeypatch.setattr(auditor_module, "SLICE_S", 0)
    shard.enqueue_requests(task_requests(10))
    auditor = Auditor(every_s=60)

    first, _ = asyncio.run(_run(redis_url, shard.engine.namespace, auditor, 2))

    assert first == auditor_module.FIRST_S
    assert auditor_module.PAUSE_FACTOR >= 19
    assert auditor.counts["pauses"] > 5
    assert auditor.counts["audits"] == 1


def test_next_audit_starts_after_the_configured_time(
    shard: ShardClient, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An audit reads everything, so it must not run all the time."""
    monkeypatch.setattr(auditor_module, "SLICE_S", 60)
    shard.enqueue()
    shard.execute("DEL", shard.key("ready:default:2job"))
    auditor = Auditor(every_s=60)

    *_, last = asyncio.run(_run(redis_url, shard.engine.namespace, auditor, 2))

    assert last == 60
    assert (auditor.counts["audits"], auditor.counts["repaired"]) == (1, 1)
    assert auditor.counts["tasks_read"] == 1
