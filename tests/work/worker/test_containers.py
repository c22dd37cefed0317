"""Tests what containers need: the blame when all processes die together, and probes."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from coordq import Client
from tests.fixtures.processes import NewWorker
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

SUSPECTS = """
import asyncio, os, pathlib, signal
from coordq import Agent

agent = Agent("box")

async def work(deadly):
    await asyncio.sleep(0.5)
    if deadly:
        parent = os.getppid()
        children = pathlib.Path(f"/proc/{parent}/task/{parent}/children").read_text().split()
        others = {int(pid) for pid in children} - {os.getpid()}
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in (*others, parent):
                os.kill(pid, number)
        os.kill(os.getpid(), signal.SIGKILL)
    await asyncio.sleep(0.3)

@agent.task
async def job(deadly: bool) -> None:
    await work(deadly)

@agent.on("news", max_deliveries=1, visibility_timeout=2)
async def listen(body: bool) -> None:
    await work(body)
"""


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="the handler finds its siblings in /proc")
@pytest.mark.parametrize("cause", ["task", "message"])
def test_only_the_cause_of_a_killed_container_becomes_a_dead_letter(
    new_worker: NewWorker, client: Client, tmp_path: Path, cause: str
) -> None:
    """Tasks and messages share two children, and the messages have a single delivery."""
    (tmp_path / "box.py").write_text(SUSPECTS)
    settings = {"targets": (str(tmp_path / "box.py"),), "processes": 2, "concurrency": 8}
    worker = new_worker(**settings, beat_s=0.3, lease_s=2.0)
    tasks = [client.tasks.enqueue("job", {"deadly": n == 0 and cause == "task"}) for n in range(5)]
    for n in range(3):
        client.bus.publish("news", n == 0 and cause == "message")

    def all_ended() -> bool:
        nonlocal worker
        if not worker.running:
            with suppress(AssertionError):  # it may be killed before its second child is ready
                worker = new_worker(**settings, beat_s=0.3, lease_s=2.0)
        counters = [view.counters for view in client.bus.groups()]
        settled = sum(one["handled"] + one["dead"] for one in counters)
        return settled == 3 and all(one.describe().state.ended for one in tasks)

    wait_until(all_ended, within=180, what="the end of all work")

    assert [one.id for one in tasks if one.describe().state == "failed"] == [
        one.id for one in tasks[: cause == "task"]
    ]
    assert sum(view.counters["dead"] for view in client.bus.groups()) == (cause == "message")


@pytest.fixture
def port() -> int:
    """A free port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def probe(port: int, path: str) -> int:
    """The status of a page; 0 while nobody listens."""
    with suppress(OSError):
        try:
            with urlopen(f"http://127.0.0.1:{port}{path}", timeout=30) as answer:
                assert json.load(answer)["healthy"]
                return int(answer.status)
        except HTTPError as error:
            with error:
                return error.code
    return 0


@pytest.mark.parametrize(
    "command",
    [
        "worker app.py --heartbeat-interval 0.2s --lease 1s --health-port",
        pytest.param("supervisor --leader-lease 1s --health-port", marks=pytest.mark.long),
        "metrics --port",
    ],
)
def test_a_process_is_alive_but_not_ready_without_redis(
    new_server: Callable[[], Server], tmp_path: Path, port: int, command: str
) -> None:
    """At its start, and when Redis hangs later. Restarting all processes would not help."""
    if command.startswith("metrics"):
        pytest.importorskip("prometheus_client")
    (tmp_path / "app.py").write_text(SUSPECTS)
    server = new_server()
    server.kill9()
    words = [sys.executable, "-m", "coordq", "--url", server.url, *command.split(), str(port)]

    with subprocess.Popen(words, cwd=tmp_path) as process, ExitStack() as stack:
        stack.callback(process.send_signal, signal.SIGKILL)
        wait_until(lambda: probe(port, "/healthz") == 200, what="liveness")
        assert (probe(port, "/readyz"), probe(port, "/metrics")) == (503, 503)
        server.start()
        wait_until(lambda: probe(port, "/readyz") == 200, what="readiness")
        server.pause()
        stack.callback(server.resume)
        wait_until(lambda: probe(port, "/readyz") == 503, what="the end of readiness")

        assert probe(port, "/healthz") == 200


@pytest.mark.long
def test_a_worker_that_cannot_replace_its_child_without_redis_is_alive(
    new_server: Callable[[], Server], new_worker: NewWorker
) -> None:
    """The child's tasks are released first, and a new child has to connect."""
    server = new_server()
    worker = new_worker(server.url, health_port=0)
    port = int(worker.log().split("/healthz")[0].rpartition(":")[2])
    server.kill9()

    os.kill(worker.children()[0], signal.SIGKILL)

    worker.wait_for("was killed by SIGKILL")
    wait_until(lambda: probe(port, "/healthz") == 200, what="liveness")
    assert probe(port, "/readyz") == 503


@pytest.mark.long
def test_a_worker_with_a_blocked_event_loop_is_not_alive(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Here a restart does help."""
    worker = new_worker(health_port=0, stall_after_s=1.0)
    port = int(worker.log().split("/healthz")[0].rpartition(":")[2])

    client.tasks.enqueue("rude", {"path": str(tmp_path / "gate"), "seconds": 600})

    wait_until(lambda: probe(port, "/healthz") == 503, what="the failed probe")
