"""One Redis is killed and restarted, is full, slow or hangs, all under load."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coordq import Client, connect
from coordq.errors import RedisFull
from tests.chaos.execution_log import ExecutionLog, Producer
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.worker.worker_process import started

pytestmark = pytest.mark.integration


NewServer = Callable[..., Server]


@pytest.fixture
def log(tmp_path: Path) -> ExecutionLog:
    """The log of the handlers."""
    return ExecutionLog(tmp_path)


def kinds(client: Client) -> set[str]:
    """All kinds of events so far."""
    return {event.kind for event in client.events()}


# -- killed and started again --------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.parametrize(
    "appendfsync", ["always", pytest.param("everysec", marks=pytest.mark.integration)]
)
def test_a_redis_killed_under_load_keeps_its_tasks(
    new_server: NewServer, namespace: str, log: ExecutionLog, appendfsync: str
) -> None:
    """The server is killed twice; with `always` nothing acknowledged is lost or runs again.

    With `everysec` a killed process has given its data to the system, unless the disk was busy:
    then up to two seconds are lost. In both cases the surviving data is consistent.
    """
    server = new_server(appendonly="yes", appendfsync=appendfsync)
    with (
        connect(server.url, namespace=namespace, redis_timeout=60) as client,
        log.fleet(server.url, namespace, processes=2) as fleet,
    ):
        with Producer(client, log) as producer:
            log.wait_for_runs(30)
            for _ in range(2):
                server.kill9()
                server.start()
                producer.wait_for(30)
        gone = log.check(client, producer.acknowledged, may_be_gone=appendfsync != "always")

        assert len(gone) < len(producer.acknowledged)
        assert "whose lease had expired" not in fleet.log()
        if appendfsync == "always":
            assert len(log.runs()) == len(producer.acknowledged), "no execution more than that"


# -- full ----------------------------------------------------------------------------------------


@pytest.mark.long
def test_a_full_redis_drains_and_recovers(
    new_server: NewServer, namespace: str, log: ExecutionLog, tmp_path: Path
) -> None:
    """New tasks are rejected, running ones finish, leases are kept, free memory is used at once."""
    server = new_server(maxmemory_policy="noeviction")
    short = {"beat_s": 0.4, "lease_s": 5.0}
    with (
        connect(server.url, namespace=namespace) as client,
        log.fleet(server.url, namespace, **short) as fleet,
    ):
        long = client.tasks.enqueue_many([("gated", {"path": str(tmp_path / "gate")})] * 4)
        wait_until(lambda: len(started(tmp_path / "gate")) == 4, what="tasks that outlast it")
        with Producer(client, log) as producer:
            log.wait_for_runs(30)
            before = _expired_leases(client)
            server.config(maxmemory="1")
            wait_until(lambda: producer.refused > 20, what="refusals")
            wait_until(lambda: client.queues.get("default").ready == 0, what="a drain")
            with pytest.raises(RedisFull, match="running work continues"):
                client.tasks.enqueue("job")
            beats = _beats(server)
            wait_until(lambda: _beats(server) > beats + 15, what="more than a lease")
            server.config(maxmemory="0")
            producer.wait_for(30)
        (tmp_path / "gate").touch()

        assert [handle.result(timeout=60) for handle in long] == [1] * 4
        assert len(started(tmp_path / "gate")) == 4
        assert _expired_leases(client) == before
        log.check(client, producer.acknowledged)
        assert "whose lease had expired" not in fleet.log()


def _expired_leases(client: Client) -> int:
    return sum(event.kind == "lease-expired" for event in client.events())


def _beats(server: Server) -> int:
    """How many heartbeats the server has received: each sets the worker's expiry once."""
    stats: bytes = server.ask("INFO", "commandstats")
    row = next(row for row in stats.splitlines() if row.startswith(b"cmdstat_pexpire:"))
    return int(row.partition(b"calls=")[2].partition(b",")[0])


# -- slow ----------------------------------------------------------------------------------------


@pytest.fixture
def slow_proxy(proxy: LossyProxy) -> Iterator[LossyProxy]:
    """A proxy between the fleet and Redis; it is fast again before the test ends."""
    yield proxy
    proxy.delay(0)
    proxy.resume()


@pytest.mark.long
def test_a_slow_redis_costs_only_time(
    slow_proxy: LossyProxy, redis_url: str, namespace: str, log: ExecutionLog
) -> None:
    """Every reply comes 50 to 200 ms late: no lease expires, and nothing runs twice."""
    with (
        connect(redis_url, namespace=namespace) as client,
        log.fleet(slow_proxy.url, namespace, processes=2) as fleet,
    ):
        slow_proxy.delay(0.05, 0.2)
        with Producer(client, log) as producer:
            producer.wait_for(150)
        log.check(client, producer.acknowledged)

        assert len(log.runs()) == len(producer.acknowledged)
        assert not {"lease-expired", "stale-outcome", "released"} & kinds(client)
        assert "does not answer" not in fleet.log()


@pytest.mark.long
def test_workers_wait_for_a_redis_that_stalls(
    slow_proxy: LossyProxy, redis_url: str, namespace: str, log: ExecutionLog
) -> None:
    """Twice no reply comes for longer than a heartbeat may take; with the same result."""
    with (
        connect(redis_url, namespace=namespace) as client,
        log.fleet(slow_proxy.url, namespace, lease_s=9.0) as fleet,
    ):
        with Producer(client, log) as producer:
            for stall in range(1, 3):
                producer.wait_for(30)
                slow_proxy.stall()
                fleet.wait_for("does not answer", times=stall)
                slow_proxy.resume()
                fleet.wait_for("answers again", times=stall)
        log.check(client, producer.acknowledged)

        assert len(log.runs()) == len(producer.acknowledged)
        assert not {"lease-expired", "stale-outcome", "released"} & kinds(client)
