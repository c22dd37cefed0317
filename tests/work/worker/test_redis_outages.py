"""Tests that workers lose no task when Redis is unreachable for some time."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coordq import Client, connect
from coordq.engine.scripts import load
from coordq.errors import RedisFull, RedisUnreachable
from coordq.work.process import redis_outages
from tests.fixtures.processes import NewWorker
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.worker.worker_process import started


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    """A server that only this test uses; it loses nothing when it is killed."""
    return new_server(appendonly="yes", appendfsync="always")


@pytest.fixture
def client(server: Server, namespace: str) -> Iterator[Client]:
    """A client whose timeout is longer than any outage in these tests."""
    with connect(server.url, namespace=namespace, redis_timeout=120) as client:
        yield client


@pytest.fixture
def gate(tmp_path: Path) -> Path:
    """The file that the running tasks of a test wait for."""
    return tmp_path / "gate"


def kinds(client: Client, task_id: str) -> list[str]:
    """Return the kinds of all events of a task, in order."""
    return [event.kind for event in client.events() if event.subject == task_id]


def test_restart_of_redis_does_not_affect_running_tasks(
    server: Server, new_worker: NewWorker, client: Client, gate: Path
) -> None:
    """None is cancelled, started twice or reclaimed."""
    worker = new_worker(server.url, lease_s=60)
    handles = client.tasks.enqueue_many([("gated", {"path": str(gate)})] * 3)
    wait_until(lambda: len(started(gate)) == 3, what="the starts")

    server.kill9()
    worker.wait_for("does not answer")
    server.start()
    worker.wait_for("answers again")
    gate.touch()

    assert [handle.result(timeout=60) for handle in handles] == [1, 1, 1]
    assert len(started(gate)) == 3
    assert not {"lease-expired", "released", "crashed"} & set(kinds(client, handles[0].id))


def test_result_is_delivered_after_the_outage(
    server: Server, new_worker: NewWorker, client: Client, gate: Path
) -> None:
    """The task is not run again."""
    worker = new_worker(server.url, lease_s=60)
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    server.kill9()
    worker.wait_for("does not answer")
    gate.touch()
    server.start()

    assert handle.result(timeout=60) == 1
    assert len(started(gate)) == 1


@pytest.mark.long
def test_worker_claims_tasks_again_after_an_outage(
    server: Server, new_worker: NewWorker, client: Client
) -> None:
    """Both the blocked wait for tasks and the heartbeat must reconnect."""
    worker = new_worker(server.url, processes=2)

    server.kill9()
    worker.wait_for("does not answer")
    server.start()

    assert client.tasks.run("echo", {"text": "back"}, timeout=20) == "back"


@pytest.mark.long
def test_long_outage_is_logged_once(server: Server, new_worker: NewWorker, client: Client) -> None:
    """There is one line when Redis is lost, and one when it is back."""
    worker = new_worker(server.url, beat_s=0.1, lease_s=30)

    server.kill9()
    worker.wait_for("does not answer")
    wait_until(lambda: _is_quiet(worker.log), within=60, what="two seconds of silence")
    server.start()
    worker.wait_for("answers again")

    assert client.tasks.run("echo", {"text": "back"}, timeout=20) == "back"
    assert worker.log().count("does not answer") == 1
    assert worker.log().count("answers again") == 1


@pytest.mark.long
def test_worker_can_be_stopped_during_an_outage(server: Server, new_worker: NewWorker) -> None:
    """SIGTERM is obeyed without Redis."""
    worker = new_worker(server.url)

    server.kill9()
    worker.wait_for("does not answer")

    assert worker.stop() == 0


def _is_quiet(log: Callable[[], str]) -> bool:
    import time

    before = log()
    deadline = time.monotonic() + 2
    while time.monotonic() < deadline:
        if log() != before:
            return False
        time.sleep(0.05)
    return True


@pytest.mark.long
def test_worker_repeats_its_first_heartbeat(
    proxy: LossyProxy, new_worker: NewWorker, namespace: str
) -> None:
    """A Redis that was just started may still be loading its data."""
    proxy.drop_request(load("tasks/heartbeat").sha.encode(), times=10)

    new_worker(proxy.url)

    with connect(proxy.url, namespace=namespace) as client:
        assert client.tasks.run("echo", {"text": "hi"}, wait_timeout=60) == "hi"
    assert proxy.dropped == 10


async def test_refusal_after_an_outage_is_logged_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the log would say that the worker waits for a Redis that is back, but full."""
    monkeypatch.setattr(redis_outages, "REFUSAL_PAUSE_S", 0)
    backoff = redis_outages.RefusalBackoff(logging.getLogger("backoff"))
    outage = RedisUnreachable("gone")
    refusal = RedisFull("full")

    for error in (outage, outage, refusal, outage, refusal):
        await backoff.pause("claiming", error)
    backoff.reset()
    await backoff.pause("claiming", outage)

    assert caplog.messages == [
        "claiming waits for Redis: gone",
        "claiming was rejected: full",
        "claiming waits for Redis: gone",
    ]
