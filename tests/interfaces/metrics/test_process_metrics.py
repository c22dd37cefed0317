"""/metrics on the health ports of real workers and supervisors."""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

import coordq
from coordq import Client
from coordq.engine.async_engine import open_async_engine
from coordq.interfaces.metrics.definitions import WORKER_BUSY_TIME
from coordq.interfaces.metrics.exporter import MetricsExporter
from coordq.work.process import health_server
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.proxy import LossyProxy
from tests.scraping import Scrape, address_of, scrape, scrape_fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

AGENT = """
import os, signal
from coordq import Agent, Context

agent = Agent("a")

@agent.task
async def echo() -> None: ...

@agent.task(max_attempts=1)
async def broken() -> None:
    raise ValueError

@agent.task(isolation="process")
async def apart(ctx: Context) -> None:
    await ctx.client.routing.route("anything")

@agent.on("news.*")
async def on_news(text: str) -> None: ...
"""


def test_a_worker_reports_on_itself_and_its_children(
    client: Client, new_worker: NewWorker, tmp_path: Path
) -> None:
    """The sums include isolated processes and messages, and outlive a child that is killed."""
    (tmp_path / "agent.py").write_text(AGENT)
    worker = new_worker(targets=(str(tmp_path / "agent.py"),), health_port=0, concurrency=4)
    wait_until(lambda: '{outcome="failed",task="broken"} 0.0' in scrape(worker).text)
    client.tasks.enqueue_many([("echo", {}), ("echo", {}), ("broken", {}), ("apart", {})])
    client.bus.publish("news.today", {"text": "hi"})
    wait_until(lambda: scrape(worker)("coordq_task_runs_total") == 5)
    worker.signal(signal.SIGKILL, pid=worker.children()[0])
    client.tasks.enqueue("echo").result(60)
    wait_until(lambda: scrape(worker)("coordq_task_runs_total") == 6)

    found = scrape(worker)

    assert found("coordq_task_runs_total", task="echo", outcome="succeeded") == 3
    assert found("coordq_task_runs_total", task="broken", outcome="failed") == 1
    assert found("coordq_task_run_duration_seconds_count", task="@a.on_news") == 1
    assert found("coordq_task_wait_duration_seconds_count", queue="default") == 5
    assert found("coordq_message_wait_duration_seconds_count") == 1
    assert found("coordq_routing_decisions_total") == 1
    assert (found("coordq_worker_slots"), found("coordq_redis_up")) == (4, 1)
    assert found("coordq_worker_cpu_seconds_total") > found("process_cpu_seconds_total")
    assert found("coordq_worker_resident_memory_bytes") > found("process_resident_memory_bytes")
    assert "coordq_tasks" not in found


@pytest.mark.long
def test_a_supervisor_lists_the_ports_of_workers(
    client: Client, new_supervisor: NewSupervisor, new_worker: NewWorker
) -> None:
    """Prometheus needs a list, also an empty one. Workers without a port are left out."""
    supervisor = new_supervisor(health_port=0)

    def targets() -> Any:
        with urlopen(f"http://{address_of(supervisor)}/targets", timeout=60) as response:
            assert response.headers["Content-Type"] == "application/json"
            return json.load(response)

    new_worker()
    assert targets() == []
    worker = new_worker(health_port=0)
    (name,) = [one.name for one in client.workers.list() if "health" in one.info]
    assert targets() == [{"targets": [address_of(worker)], "labels": {"instance": name}}]
    worker.stop()
    assert targets() == []


@pytest.mark.long
def test_only_the_leader_reports_on_the_fleet(
    client: Client, new_supervisor: NewSupervisor
) -> None:
    """Split brain: a frozen leader is replaced, and when it wakes up it no longer reports."""
    client.tasks.enqueue("job")
    first = new_supervisor(health_port=0, lease_s=3)
    first.wait_until_it_leads()
    second = new_supervisor(health_port=0)
    assert ("coordq_tasks" in scrape(first), "coordq_tasks" in scrape(second)) == (True, False)

    first.signal(signal.SIGSTOP)
    second.wait_until_it_leads()
    first.signal(signal.SIGCONT)
    first.wait_for("no longer leads")

    old, new = scrape(first), scrape(second)
    assert (old("coordq_supervisor_leading"), "coordq_tasks" in old) == (0, False)
    assert (new("coordq_supervisor_leading"), new("coordq_tasks")) == (1, 1)
    assert new("coordq_elections_total") >= 2
    assert new("coordq_election_seconds_total") >= 2.9


@pytest.mark.long
def test_a_partition_is_counted_and_timed(
    client: Client, new_supervisor: NewSupervisor, new_worker: NewWorker, proxy: LossyProxy
) -> None:
    """Two workers of one zone lose Redis, and come back."""
    leader = new_supervisor(health_port=0)
    for zone, url in (("a", None), ("a", None), ("a", None), ("b", proxy.url), ("b", proxy.url)):
        new_worker(**({"url": url} if url else {}), zone=zone, beat_s=0.5)
    wait_until(lambda: scrape_fleet(client)("coordq_workers", state="running") == 5)

    proxy.refuse()
    wait_until(lambda: scrape(leader)("coordq_partitioned_zones") == 1)
    proxy.accept()
    wait_until(lambda: scrape(leader)("coordq_partition_duration_seconds_count"))

    assert scrape(leader)("coordq_partitions_total") >= 1


@pytest.mark.long
def test_a_scrape_answers_while_redis_is_away(
    new_server: Any, new_worker: NewWorker, new_supervisor: NewSupervisor
) -> None:
    """That is when an operator looks. A frozen server breaks no connection, a dead one does."""
    server = new_server()
    processes = [new(server.url, health_port=0) for new in (new_worker, new_supervisor)]

    def reported() -> list[float]:
        pages = [scrape(process) for process in processes]
        assert all("coordq_redis_up" in page and "coordq_build_info" in page for page in pages)
        return [page("coordq_redis_up") for page in pages]

    wait_until(lambda: reported() == [1, 1])
    server.pause()
    assert reported() == [0, 0]
    server.resume()
    wait_until(lambda: reported() == [1, 1])
    server.kill9()
    assert reported() == [0, 0]
    server.start()
    wait_until(lambda: reported() == [1, 1])


def test_a_scrape_without_redis_needs_no_thread(new_server: Any) -> None:
    """Searches for a server that hangs take all threads of the loop, one with each attempt."""
    server, release = new_server(), threading.Event()

    async def read() -> bytes:
        loop = asyncio.get_running_loop()
        async with await open_async_engine(server.url) as engine:
            exporter = MetricsExporter(engine, "metrics", dict)
            server.kill9()
            loop.set_default_executor(ThreadPoolExecutor(1))
            loop.run_in_executor(None, release.wait)
            try:
                return await asyncio.wait_for(exporter.page({}), 60)
            finally:
                release.set()
                await exporter.close()

    assert b"coordq_redis_up 0" in asyncio.run(read())


@pytest.mark.long
def test_bad_clients_do_not_disturb_the_health_port(new_supervisor: NewSupervisor) -> None:
    """Scanners send anything, or nothing. The process still answers, and logs no traceback."""
    supervisor = new_supervisor(health_port=0)
    host, port = address_of(supervisor).split(":")
    requests = (
        b"",
        b"\x16\x03\x01\xff\r\n\r\n",
        b"GET /" + b"x" * 100_000,
        b"GET /metrics\r\n\r\n",
    )
    with ExitStack() as stack:
        for request in requests * 5:
            connection = stack.enter_context(socket.create_connection((host, int(port))))
            with suppress(OSError):
                connection.sendall(request)

        assert scrape(supervisor)("coordq_build_info", version=coordq.__version__) == 1
        assert supervisor.stop() == 0
    assert "Traceback" not in supervisor.log()


async def test_slow_clients_cannot_take_any_number_of_threads(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that sends a header now and then never times out. The oldest has to go."""
    monkeypatch.setattr(health_server._RequestHandler, "timeout", 600)
    async with await open_async_engine(url) as engine:
        server = health_server.HealthServer()
        server.attach(lambda: {"healthy": True}, engine, "metrics")
        port = await server.open("127.0.0.1", 0)
        amount = health_server.CLIENTS_MAX + 1
        clients = [await asyncio.open_connection("127.0.0.1", port) for _ in range(amount)]
        clients[-1][1].write(b"GET /healthz HTTP/1.1\r\n\r\n")
        async with asyncio.timeout(60):
            oldest, newest = await clients[0][0].read(), await clients[-1][0].read()
        for _, writer in clients:
            writer.close()
        await server.close()

    assert (oldest, b" 200 " in newest) == (b"", True)


async def test_the_busy_time_never_falls(url: str) -> None:
    """A child for RQ writes it from a second thread, which can miss a job just as it ends."""
    status = {"state": "running", "slots": 1, "running": 0, "cpu_s": 0, "memory_bytes": 0}
    async with await open_async_engine(url) as engine:
        exporter, found = MetricsExporter(engine, "worker", lambda: status), []
        for worked_s in (100, 95, 101):
            status["worked_s"] = worked_s
            found.append(Scrape((await exporter.page({})).decode())(WORKER_BUSY_TIME.name))
        await exporter.close()

    assert found == [100, 100, 101]


async def test_a_server_with_many_shards_is_pinged_once(new_server: Any) -> None:
    """All pings had one second together, so a distant Redis was always reported as down."""
    async with await open_async_engine(f"{new_server().url}?shards=16") as engine:
        exporter = MetricsExporter(engine, "supervisor", lambda: {"state": "standby"})
        await engine.execute(0, "CONFIG", "RESETSTAT")
        await exporter.page({})
        await exporter.close()

        assert b"cmdstat_ping:calls=1," in await engine.execute(0, "INFO", "commandstats")


async def test_scrapes_share_a_ping_that_hangs(namespace: str, proxy: LossyProxy) -> None:
    """Behind a frozen sentinel each would block one of the few threads that the process has."""
    async with await open_async_engine(proxy.url, namespace=namespace) as engine:
        exporter = MetricsExporter(engine, "supervisor", lambda: {"state": "standby"})
        await exporter.page({})
        proxy.stall()
        pages = await asyncio.gather(*(exporter.page({}) for _ in range(5)))
        proxy.resume()
        clients = await engine.execute(0, "CLIENT", "LIST")
        await exporter.close()

    assert [Scrape(page.decode())("coordq_redis_up") for page in pages] == [0] * 5
    assert clients.count(b"name=coordq:metrics") < 5
