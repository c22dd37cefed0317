"""An overloaded worker keeps the tasks that it holds before it takes more."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from coordq import Agent, Client, Context, connect
from coordq.engine import keys
from coordq.testing import InProcessWorker
from coordq.work.tasks.calls.claim import claim
from coordq.work.worker.heartbeat import CHUNK
from tests.fixtures.processes import NewWorker
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import claim_request
from tests.work.worker.test_lost_lease import take_lease_away
from tests.work.worker.worker_process import started

pytestmark = pytest.mark.integration
ONE_RECLAIMED = b"*3\r\n:1\r\n:0\r\n"
"""The start of the reply of tasks/reclaim_expired, after it has released one claim."""


def wait_for_heartbeats(client: Client, count: int) -> None:
    """Waits until Redis has received this many more heartbeats of the only worker."""
    workers = keys.workers(keys.root(client.namespace, 0))
    seen: set[float] = set()

    def has_enough() -> bool:
        _, moment = client.engine.execute(0, "ZRANGE", workers, -1, -1, "WITHSCORES")
        seen.add(float(moment))
        return len(seen) > count

    wait_until(has_enough, what="more heartbeats")


def states(client: Client) -> list[str]:
    return [worker.typed_info.state for worker in client.workers.list()]


def test_a_busy_worker_claims_nothing_while_its_heartbeats_are_slow(
    proxy: LossyProxy, client: Client, new_worker: NewWorker, tmp_path: Path
) -> None:
    """Its log and `why` say so, and its running task is not disturbed."""
    gate = tmp_path / "gate"
    worker = new_worker(proxy.url, beat_s=0.2, lease_s=15)
    running = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")
    proxy.delay(1.8)
    wait_until(lambda: states(client) == ["overloaded"], what="the overload")

    waiting = client.tasks.enqueue("echo", {"text": "later"})
    wait_for_heartbeats(client, 2)

    assert waiting.describe().state == "ready"
    assert "is overloaded (heartbeats are slow" in client.tasks.why(waiting.id)
    assert "no more are claimed until heartbeats are fast again" in worker.log()

    proxy.delay(0)
    assert waiting.result(timeout=60) == "later"
    wait_until(lambda: states(client) == ["running"], what="the end of the overload")
    gate.touch()
    assert (running.result(timeout=60), len(started(gate))) == (1, 1)


def test_an_idle_worker_claims_although_its_heartbeats_are_slow(
    proxy: LossyProxy, client: Client, new_worker: NewWorker
) -> None:
    """It has nothing to lose, and a fleet of such workers would otherwise stand still."""
    new_worker(proxy.url, beat_s=0.2, lease_s=15)
    proxy.delay(1.8)
    wait_for_heartbeats(client, 3)

    assert client.tasks.enqueue("echo", {"text": "now"}).result(timeout=60) == "now"
    proxy.delay(0)  # for a quick shutdown


@pytest.mark.long
def test_a_distant_redis_is_not_an_overloaded_one(
    proxy: LossyProxy, client: Client, new_worker: NewWorker, tmp_path: Path
) -> None:
    """The same delay would count as overload if it had begun after the worker's start."""
    gate = tmp_path / "gate"
    proxy.delay(0.55)
    new_worker(proxy.url, beat_s=1, lease_s=4.8)
    client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")
    wait_for_heartbeats(client, 2)

    assert client.tasks.enqueue("echo", {"text": "too"}).result(timeout=60) == "too"
    gate.touch()
    proxy.delay(0)  # for a quick shutdown


def test_heartbeats_do_not_wait_for_the_reclaiming_of_other_tasks(
    proxy: LossyProxy, client: Client, new_worker: NewWorker
) -> None:
    """After the death of a large worker, that takes hundreds of calls."""
    client.tasks.enqueue("unserved")
    worker = new_worker(proxy.url, beat_s=0.2, lease_s=27)
    proxy.stall(ONE_RECLAIMED)
    client.engine.run(claim(0, claim_request(served=["unserved"], lease_ms=100)))
    wait_until(lambda: proxy.stalled, what="the call that reclaims")

    wait_for_heartbeats(client, 5)

    assert "does not answer" not in worker.log()
    proxy.resume()


def test_each_page_of_claims_has_a_connection_while_it_is_needed(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """A lost claim is noticed on any page, and the first page needs no new connection."""
    agent = Agent("holder")
    runs: list[tuple[str, int]] = []
    stopped: list[str] = []

    @agent.task
    async def hold(ctx: Context) -> None:
        runs.append((ctx.task_id, ctx.fence))
        try:
            await asyncio.Event().wait()
        finally:
            stopped.append(ctx.task_id)

    with (
        connect(new_server().url, namespace=namespace) as client,
        InProcessWorker(client, agent, concurrency=3 * CHUNK, drain_timeout=0),
    ):

        def connections() -> int:
            wait_for_heartbeats(client, 2)
            listed = client.engine.execute(0, "CLIENT", "LIST").decode()
            (worker,) = client.workers.list()
            return int(listed.count(f"name=coordq:{worker.name} "))

        def start(count: int) -> None:
            total = len(runs) + count
            client.tasks.enqueue_many([("hold", {})] * count)
            wait_until(lambda: len(runs) == total, what="the starts")

        idle = connections()
        start(CHUNK)
        assert connections() == idle
        start(CHUNK + 1)
        assert connections() == idle + 2

        lost = [runs[0], runs[CHUNK], runs[-1]]
        for task_id, fence in lost:
            wait_until(partial(take_lease_away, client, f"{task_id}|{fence}"))
        wait_until(lambda: set(stopped) == {task_id for task_id, _ in lost}, what="the cancels")

        for task_id, _ in runs[: CHUNK + 1]:
            client.tasks.cancel(task_id)
        wait_until(lambda: connections() == idle, what="the spare connections to close")
