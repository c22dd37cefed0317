"""Many threads or greenlets share one sync client, as in a web server."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from coordq import connect, errors
from coordq.engine.sync_engine import CALLS_MAX
from tests.fixtures.commands import end
from tests.fixtures.processes import NewWorker
from tests.pages import DOCS
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

NO_POLLING = """
from coordq.work.tasks.results import sync_completion_waiter
sync_completion_waiter.BLOCK_S = 3600  # a result that only polling finds never comes
client ="""
COUNT = 'print(client.engine.execute(0, "CLIENT", "LIST").count(b" name=coordq "))'


def blocked(server: Server) -> int:
    """How many connections are in a blocking command."""
    return int(server.ask("INFO", "clients").partition(b"\nblocked_clients:")[2].split()[0])


def test_the_next_thread_reads_when_the_first_has_left(
    new_server: Callable[..., Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whether it got its result or gave up. Two threads may wait for the same task."""
    monkeypatch.setattr("coordq.work.tasks.results.sync_completion_waiter.BLOCK_S", 60)
    server = new_server()
    with ThreadPoolExecutor(20) as threads, connect(server.url) as client:
        handles = [client.tasks.enqueue("mail") for _ in range(8)]
        impatient = threads.submit(handles[0].result, timeout=0.3)
        waits = [threads.submit(handle.result, timeout=600) for handle in handles * 2]
        assert isinstance(impatient.exception(), errors.WaitTimeout)
        wait_until(lambda: blocked(server) == 1, what="one reader")

        for number, handle in enumerate(handles):
            end(client, handle.id, "succeeded", number)
            assert waits[number].result(30) == waits[number + 8].result(30) == number


@pytest.mark.long
def test_greenlets_get_their_results_over_few_connections(
    new_server: Callable[..., Server], new_worker: NewWorker, namespace: str
) -> None:
    """The example of the guide. All its greenlets run in one thread of the system."""
    pytest.importorskip("gevent")
    server = new_server()
    new_worker(server.url)
    example = (DOCS / "examples/guides/greenlets.py").read_text()
    program = example.replace("\nclient =", NO_POLLING) + COUNT
    settings = {"COORDQ_URL": server.url, "COORDQ_NAMESPACE": namespace}

    output = subprocess.check_output(
        [sys.executable, "-c", program], env=os.environ | settings, text=True, timeout=120
    )

    results, connections = output.splitlines()
    assert results == "400 results"
    assert 1 <= int(connections) <= CALLS_MAX + 1


BUSY_GREENLETS = """
import os, sys, coordq

client = coordq.connect()
if os.fork():  # as Gunicorn does before it patches its worker
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
from gevent import monkey

monkey.patch_all(ssl=False)
import gevent

calls = [0] * 50


def produce(number):
    while min(calls) < 3:
        client.tasks.enqueue("mail")
        calls[number] += 1
        assert calls[number] < 500, "others never get their turn"


gevent.joinall([gevent.spawn(produce, number) for number in range(50)], raise_error=True)
"""


@pytest.mark.long
def test_busy_greenlets_take_turns_also_when_patched_late(
    new_server: Callable[..., Server],
) -> None:
    """There are more of them than may call at once, and none ever pauses between its calls."""
    pytest.importorskip("gevent")
    settings = os.environ | {"COORDQ_URL": new_server().url}

    subprocess.run([sys.executable, "-c", BUSY_GREENLETS], env=settings, check=True, timeout=60)


def test_a_call_does_not_wait_without_a_limit_for_its_turn(
    new_server: Callable[..., Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The calls before it hang. Those for another shard do not wait for them at all."""
    monkeypatch.setattr("coordq.engine.sync_engine.CALLS_MAX", 1)
    server = new_server()
    with ThreadPoolExecutor() as threads, connect(server.url, redis_timeout=60) as client:
        hanging = threads.submit(client.engine.execute, 0, "BLPOP", "gate", 0)
        wait_until(lambda: blocked(server) == 1, what="the first call")
        assert client.engine.execute(1, "PING") == b"PONG"
        client.engine.redis_timeout_s = 0.1

        with pytest.raises(errors.RedisUnreachable, match="earlier calls"):
            client.tasks.enqueue("mail")

        client.engine.redis_timeout_s = 60
        server.ask("RPUSH", "gate", "open")
        assert hanging.result(30)
        client.tasks.enqueue("mail")


TWO_LOOPS = """
from gevent import monkey

monkey.patch_all()
import asyncio, coordq

with coordq.connect() as client, client.plans.open("release", me="ada") as plan:
    plan.add("docs", title="Write the guide")
    plan.sync()
    with coordq.connect() as other, other.plans.open("release", me="bob") as replica:
        assert replica["docs"].title == "Write the guide"
    assert asyncio.events._get_running_loop() is None, "Django would refuse its queries"
"""


def test_the_event_loops_of_a_client_stay_in_their_greenlets(
    new_server: Callable[..., Server],
) -> None:
    """Plans, streams and consensus each run one in a thread, which gevent makes a greenlet."""
    pytest.importorskip("gevent")
    settings = os.environ | {"COORDQ_URL": new_server().url}

    subprocess.run([sys.executable, "-c", TWO_LOOPS], env=settings, check=True, timeout=60)


SWITCH_IN_A_TASK = """
from gevent import monkey

monkey.patch_all()
import asyncio
from coordq.engine.sync_loop_runner import LoopRunner

async def inner():
    return asyncio.current_task()

async def outer():
    task = asyncio.current_task()
    assert LoopRunner().run(inner) not in (task, None)  # Blocks, and so switches greenlets.
    assert asyncio.current_task() is task

LoopRunner().run(outer)
"""


@pytest.mark.long
def test_a_loop_runs_while_a_task_of_another_greenlet_is_blocked() -> None:
    """A task leaves its greenlet wherever it blocks, such as at a lock or in a log handler."""
    pytest.importorskip("gevent")

    subprocess.run([sys.executable, "-c", SWITCH_IN_A_TASK], check=True, timeout=60)
