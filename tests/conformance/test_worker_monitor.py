"""The decisions of the worker monitor apply to all shards, on every engine."""

from __future__ import annotations

import asyncio
import json

import coordq
from coordq import AsyncClient
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import ReadOnly
from coordq.fleet.supervisor.calls import LeaderCandidate, acquire_leadership, publish_epoch
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.services.worker_monitor import CPU_SHARE, WorkerMonitor
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.work.tasks.calls.heartbeat import HeartbeatReply, HeartbeatRequest, heartbeat
from coordq.work.tasks.events.model import Event, read_entry
from tests.proxy import LossyProxy

HEARTBEAT_MS = 60_000
PARTITION_EVENTS = ("partition-detected", "read-only", "writable")


async def send_heartbeats(
    engine: AsyncEngine, name: str, zone: str, *, joins: bool = True
) -> list[HeartbeatReply]:
    """Sends a worker's heartbeat to every shard."""
    info = json.dumps({"zone": zone, "beat_ms": HEARTBEAT_MS, "lease_ms": 5 * HEARTBEAT_MS})
    answers = []
    for shard in range(engine.shards):
        request = HeartbeatRequest(name, info.encode(), 5 * HEARTBEAT_MS, may_join=joins)
        answers.append(await engine.run(heartbeat(shard, request)))
    return answers


async def events(engine: AsyncEngine) -> list[Event]:
    """The events of shard 0."""
    key = keys.events(keys.root(engine.namespace, 0))
    entries = await engine.execute(0, "XRANGE", key, "-", "+")
    return [event for entry in entries for event in read_entry(0, entry)]


async def age_heartbeats(engine: AsyncEngine, *names: str) -> None:
    """Moves the last heartbeat of these workers four intervals back, on every shard."""
    for shard in range(engine.shards):
        key = keys.workers(keys.root(engine.namespace, shard))
        for name in names:
            await engine.execute(shard, "ZINCRBY", key, -4 * HEARTBEAT_MS, name)


async def start_term(engine: AsyncEngine) -> LeadershipTerm:
    """A term that every shard knows of."""
    epoch = (await engine.run(acquire_leadership(LeaderCandidate("sup")))).leader.epoch
    for shard in range(engine.shards):
        await engine.run(publish_epoch(shard, epoch))
    return LeadershipTerm(engine, name="sup", epoch=epoch)


async def run_monitor(monitor: WorkerMonitor, term: LeadershipTerm) -> None:
    """Runs three passes: to find new workers, to read their records, and to judge them."""
    for _ in range(3):
        await monitor.run_once(term)


async def enqueue_everywhere(client: AsyncClient) -> int:
    """One task for each shard; how many were refused."""
    refused = 0
    for _ in range(client.engine.shards):
        try:
            await client.tasks.enqueue("job")
        except ReadOnly:
            refused += 1
    return refused


def test_a_partition_holds_on_all_shards(real_engine_url: str, namespace: str) -> None:
    """Lost workers are removed everywhere; no shard accepts new tasks until they are back."""
    asyncio.run(partition_and_heal(real_engine_url, namespace))


async def partition_and_heal(real_engine_url: str, namespace: str) -> None:
    """Most of a fleet falls silent, and comes back."""
    monitor = WorkerMonitor(SupervisorSettings(zone="control", on_minority="read-only"))
    async with coordq.connect_async(real_engine_url, namespace=namespace) as client:
        engine = client.engine
        term = await start_term(engine)
        for name, zone in (("here", "a"), ("away1", "b"), ("away2", "b")):
            await send_heartbeats(engine, name, zone)
        await age_heartbeats(engine, "away1", "away2")
        monitor.reset(term)
        await run_monitor(monitor, term)
        alive = [worker.name for worker in await client.workers.list()]
        refused = await enqueue_everywhere(client)
        for name in ("away1", "away2"):
            answers = await send_heartbeats(engine, name, "b", joins=False)
            assert not any(answer.known for answer in answers)
            await send_heartbeats(engine, name, "b")
        await run_monitor(monitor, term)

        assert alive == ["here"]
        assert refused == engine.shards
        assert await enqueue_everywhere(client) == 0
        kinds = [event.kind for event in await events(engine)]
        assert [kind for kind in kinds if kind in PARTITION_EVENTS] == list(PARTITION_EVENTS)
        assert kinds.count("worker-rejoined") == 2


def test_a_slow_reply_does_not_delay_the_next_round(proxy: LossyProxy, namespace: str) -> None:
    """Waiting for Redis uses no CPU, and after a failover the next round matters most."""
    delay_s = 0.5

    async def pause_after_slow_round() -> float:
        async with await coordq.connect_async(proxy.url, namespace=namespace) as client:
            monitor, term = WorkerMonitor(SupervisorSettings()), await start_term(client.engine)
            await run_monitor(monitor, term)
            proxy.delay(delay_s)
            return await monitor.run_once(term)

    assert asyncio.run(pause_after_slow_round()) < delay_s / CPU_SHARE
