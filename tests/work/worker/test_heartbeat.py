"""Tests of the parent's heartbeat on a real Redis."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from coordq import Client, connect
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine, open_async_engine
from coordq.engine.scripts import load
from coordq.work.tasks.calls.claim import claim
from coordq.work.tasks.queues.worker_info import WorkerInfo
from coordq.work.worker.heartbeat import Heartbeat
from coordq.work.worker.settings import WorkerSettings
from tests.fixtures.processes import NewWorker
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async
from tests.work.shard_client import claim_request
from tests.work.worker.child_pools import child_pool_of
from tests.work.worker.worker_process import started

ONE_RECLAIMED = b"*3\r\n:1\r\n:0\r\n"
"""The start of the reply of tasks/reclaim_expired, after it has released one claim."""


@asynccontextmanager
async def beating(
    url: str, namespace: str, *, beat_s: float = 0.5, status: dict[str, Any] | None = None
) -> AsyncIterator[tuple[Heartbeat, AsyncEngine]]:
    """Run the heartbeat of a worker without children.

    status: what it reports about itself, now and later.
    """
    settings = WorkerSettings(("none.py",), beat_s=beat_s, lease_s=60)
    reported: dict[str, Any] = (
        {"state": "running", "succeeded": 0, "children": []} if status is None else status
    )
    async with await open_async_engine(url, namespace=namespace) as engine:
        child_pool = child_pool_of(engine, settings)
        heartbeat = Heartbeat(
            engine,
            worker="w1",
            settings=settings,
            child_pool=child_pool,
            info=lambda: WorkerInfo(**reported),
        )
        await heartbeat.join()
        loop = asyncio.create_task(heartbeat.run(0))
        try:
            yield heartbeat, engine
        finally:
            loop.cancel()
            await asyncio.gather(loop, return_exceptions=True)


async def last_beat(engine: AsyncEngine) -> float:
    """Return when Redis received the last heartbeat; 0 for never."""
    root = keys.root(engine.namespace, 0)
    return float(await engine.execute(0, "ZSCORE", keys.workers(root), "w1") or 0)


@pytest.mark.integration
@pytest.mark.parametrize("loss", ["request", "reply"])
def test_lost_heartbeat_is_repeated_at_once(
    proxy: LossyProxy, namespace: str, loss: str, caplog: pytest.LogCaptureFixture
) -> None:
    """So a single lost packet is not reported as an outage."""
    drop = proxy.drop_request if loss == "request" else proxy.drop_reply

    async def run() -> None:
        async with beating(proxy.url, namespace) as (_, engine):
            drop(load("tasks/heartbeat").sha.encode())
            await wait_until_async(lambda: proxy.dropped, what="a lost heartbeat")
            await next_beat(engine)

    with caplog.at_level(logging.INFO, logger="coordq.worker"):
        asyncio.run(run())

    assert "does not answer" not in caplog.text


async def next_beat(engine: AsyncEngine) -> None:
    """Wait until the worker sends another heartbeat."""
    await heartbeat_after(engine, await last_beat(engine))


async def heartbeat_after(engine: AsyncEngine, moment: float) -> None:
    """Wait until the worker has sent a heartbeat since then."""

    async def received() -> bool:
        return await last_beat(engine) > moment

    await wait_until_async(received, what="another heartbeat")


async def remove_worker(engine: AsyncEngine) -> None:
    """Remove the worker from Redis, as the leader does with a dead one."""
    root = keys.root(engine.namespace, 0)
    forget = "redis.call('ZREM', KEYS[1], 'w1') return redis.call('DEL', KEYS[2])"
    removed = keys.workers(root), keys.worker(root, "w1")
    assert await engine.execute(0, "EVAL", forget, 2, *removed) == 1


def test_removed_worker_returns_with_a_new_incarnation(redis_url: str, namespace: str) -> None:
    """Its next heartbeat makes it register again."""

    async def run() -> None:
        async with beating(redis_url, namespace) as (heartbeat, engine):
            await wait_until_async(lambda: last_beat(engine), what="a heartbeat")
            await remove_worker(engine)
            await wait_until_async(lambda: heartbeat.incarnation == 2, what="a new incarnation")
            assert await last_beat(engine) > 0

    asyncio.run(run())


@pytest.mark.integration
def test_removed_worker_learns_it_even_if_replies_are_lost(
    proxy: LossyProxy, namespace: str
) -> None:
    """Otherwise it would go on while others wait for its new incarnation.

    A worker that was frozen may wake up after its timeout and not read the first reply.
    """

    async def run() -> None:
        status = {"state": "running", "succeeded": 0, "children": []}
        async with beating(proxy.url, namespace, status=status) as (heartbeat, engine):
            await next_beat(engine)
            proxy.drop_reply(load("tasks/heartbeat").sha.encode(), times=2)
            status["succeeded"] = 1  # so that there is something to report
            await remove_worker(engine)
            await wait_until_async(lambda: heartbeat.incarnation == 2, what="a new incarnation")
            proxy.wait_dropped(2)
            info = keys.worker(keys.root(namespace, 0), "w1")
            await wait_until_async(lambda: engine.execute(0, "EXISTS", info), what="its info")
            await next_beat(engine)
            assert heartbeat.incarnation == 2

    asyncio.run(run())


def wait_for_heartbeats(client: Client, count: int) -> None:
    """Waits until Redis has received this many more heartbeats of the only worker."""
    workers = keys.workers(keys.root(client.namespace, 0))
    seen: set[float] = set()

    def has_enough() -> bool:
        _, moment = client.engine.execute(0, "ZRANGE", workers, -1, -1, "WITHSCORES")
        seen.add(float(moment))
        return len(seen) > count

    wait_until(has_enough, what="more heartbeats")


@pytest.mark.integration
def test_heartbeats_do_not_wait_for_the_reclaiming_of_other_tasks(
    proxy: LossyProxy, client: Client, new_worker: NewWorker
) -> None:
    """After the death of a large worker, that takes hundreds of calls."""
    client.tasks.enqueue("unserved")
    worker = new_worker(proxy.url, beat_s=0.2, lease_s=27)
    proxy.stall(ONE_RECLAIMED)
    dying = claim_request(served=["unserved"], claimant="ghost/1:a", lease_ms=100)
    client.engine.run(claim(0, dying))
    wait_until(lambda: proxy.stalled, what="the call that reclaims")

    wait_for_heartbeats(client, 5)

    assert "does not answer" not in worker.log()
    proxy.resume()


@pytest.mark.long
def test_worker_keeps_its_leases_while_redis_is_out_of_memory(
    new_server: Callable[..., Server], new_worker: NewWorker, namespace: str, tmp_path: Path
) -> None:
    """Redis refuses most writes then, but not those of a heartbeat."""
    server, gate = new_server(maxmemory_policy="noeviction"), tmp_path / "gate"
    with connect(server.url, namespace=namespace, redis_timeout=120) as client:
        worker = new_worker(server.url, beat_s=0.4, lease_s=4)
        handle = client.tasks.enqueue("gated", {"path": str(gate)})
        wait_until(lambda: started(gate), what="the start")
        server.config(maxmemory="1")
        root = keys.root(namespace, 0)
        (_, ends) = client.engine.execute(0, "ZRANGE", keys.worker_leases(root), 0, 0, "WITHSCORES")
        extended = float(ends) + 4000

        def lease() -> float:
            return float(
                client.engine.execute(0, "ZRANGE", keys.worker_leases(root), 0, 0, "WITHSCORES")[1]
            )

        wait_until(lambda: lease() > extended, what="more than a lease")
        gate.touch()
        assert handle.result(timeout=60) == 1
        server.config(maxmemory="0")

    assert "does not answer" not in worker.log()


@pytest.mark.long
def test_expired_lease_is_reclaimed_at_once_without_a_leader(
    new_worker: NewWorker, client: Client
) -> None:
    """Also if the worker's next heartbeat is far away."""
    handle = client.tasks.enqueue("echo", {"text": "late"})
    dying = claim_request(served=["echo"], claimant="ghost/1:a", lease_ms=4000)
    (expiring,) = client.engine.run(claim(0, dying)).claims
    new_worker(beat_s=30, lease_s=300)

    assert expiring.id == handle.id
    assert handle.result(timeout=60) == "late"
