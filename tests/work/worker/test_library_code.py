"""Tasks that use the threads, processes and models of common libraries."""

from __future__ import annotations

import asyncio
import signal
import sqlite3
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Annotated, Any

import anyio
import pytest
from pydantic import BaseModel

from coordq import INJECTED, Agent, Client, Depends
from coordq.errors import TaskCancelled, TaskFailed
from coordq.testing import InProcessWorker, run_burst
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.worker.leftovers.support import alive

pytestmark = pytest.mark.integration
reads_proc = pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")

TASKS = """
import asyncio, os, pathlib, threading, time
import coordq

os.chdir(pathlib.Path(__file__).parent)
agent = coordq.Agent("tools", task_defaults={"max_attempts": 1})

def start(file):
    import multiprocessing

    process = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    process.start()
    pathlib.Path(file).write_text(str(process.pid))
    return process

@agent.task
def joins():
    start("joins").join()
    pathlib.Path("went-on").touch()

@agent.task
async def awaits():
    start("awaits")
    await asyncio.Event().wait()

@agent.task(isolation="process")
def isolated():
    pathlib.Path("isolated").write_text(str(os.getpid()))
    while not os.path.exists("go"):
        time.sleep(0.02)
    return "done"

@agent.task
async def in_anyio():
    from anyio.to_thread import run_sync

    await run_sync(isolated)

def catch_everything(ctx):
    while True:
        try:
            return ctx.wait_signal("go")
        except BaseException:
            time.sleep(0.01)

agent.task(name="stubborn")(catch_everything)
agent.task(name="stubborn_isolated", isolation="process")(catch_everything)

@agent.task(isolation="process")
def garbles():
    import gc

    (pipe,) = [one for one in gc.get_objects() if type(one).__name__ == "_ParentPipe"]
    pipe._sock.sendall(b"no message")
    time.sleep(600)

@agent.task
def mixed(
    ctx,
    opened_in=coordq.Depends(threading.get_ident),
    shared=coordq.Depends(os.getpid, scope="worker"),
):
    return ctx.step("pid", os.getpid) == shared and opened_in == threading.get_ident()
"""


@pytest.fixture
def targets(tmp_path: Path) -> tuple[str]:
    (tmp_path / "tools.py").write_text(TASKS)
    return (str(tmp_path / "tools.py"),)


def test_a_sync_task_runs_in_the_thread_of_its_dependencies(client: Client) -> None:
    """sqlite3 notices another thread. A thread-local session would commit the wrong rows."""
    agent = Agent("rows")
    together = threading.Barrier(4, timeout=60)

    def connect() -> Iterator[sqlite3.Connection]:
        with closing(sqlite3.connect(":memory:")) as database:
            together.wait()
            yield database

    @agent.task(max_attempts=1)
    def select(number: int, database: Annotated[Any, Depends(connect)] = INJECTED) -> Any:
        return database.execute("SELECT ?", (number,)).fetchone()[0]

    handles = client.tasks.enqueue_many(select.item(number) for number in range(12))
    run_burst(client, agent, concurrency=4)

    assert [handle.result(timeout=60) for handle in handles] == list(range(12))


def test_that_thread_does_not_keep_others_from_starting(
    new_worker: NewWorker, client: Client, targets: tuple[str]
) -> None:
    """The task waits for a shared dependency and a step, which need a thread too."""
    new_worker(targets=targets, threads=1)

    assert client.tasks.run("mixed", wait_timeout=60) is True


def test_stop_iteration_in_a_pool_of_its_own_fails_a_task(client: Client) -> None:
    """A future cannot hold a StopIteration, so the coroutine that awaits it needs another error."""
    agent = Agent("rows")

    @agent.task(max_attempts=1)
    async def first_row() -> None:
        with ThreadPoolExecutor(1) as pool:
            await asyncio.get_running_loop().run_in_executor(pool, iter(range(0)).__next__)

    with InProcessWorker(client, agent), pytest.raises(TaskFailed, match="StopIteration"):
        first_row.enqueue(client).result(timeout=60)


@pytest.mark.long
def test_a_task_ends_only_after_its_thread_of_anyio(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise its retry would run beside that thread."""
    agent = Agent("rows")
    may_return = threading.Event()

    def block() -> None:
        handle.cancel()
        may_return.wait(60)

    @agent.task
    async def export() -> None:
        await anyio.to_thread.run_sync(block)

    def is_reported() -> bool:
        # Since 4.17, anyio itself ignores a cancellation until the thread has returned. The worker
        # then sees a handler that does not stop, and not a thread that its handler has left behind.
        return "is stuck" in caplog.text or "does not stop" in caplog.text

    handle = export.enqueue(client)
    with InProcessWorker(client, agent):
        wait_until(lambda: is_reported() or handle.describe().state == "cancelled")
        state_beside_thread = handle.describe().state
        may_return.set()
        with pytest.raises(TaskCancelled):
            handle.result(timeout=60)

    assert state_beside_thread == "running"


@pytest.mark.long
@reads_proc
def test_a_process_of_multiprocessing_ends_with_its_attempt(
    new_worker: NewWorker, client: Client, tmp_path: Path, targets: tuple[str]
) -> None:
    """A handler that has joined it must not go on as if it had finished."""
    new_worker(targets=targets, lease_s=60)

    def cancel(name: str) -> list[int]:
        handle = client.tasks.enqueue(name)
        wait_until(lambda: alive(tmp_path / name))
        handle.cancel()
        with pytest.raises(TaskCancelled):
            handle.result(timeout=60)
        return alive(tmp_path / name)

    assert cancel("awaits") == []
    assert cancel("joins") == []
    assert not (tmp_path / "went-on").exists()


@pytest.mark.long
@reads_proc
def test_an_isolated_task_finishes_when_every_process_gets_sigterm(
    new_worker: NewWorker, client: Client, tmp_path: Path, targets: tuple[str]
) -> None:
    """That is how Heroku begins a graceful shutdown."""
    worker = new_worker(targets=targets, lease_s=60, drain_timeout_s=600)
    handle = client.tasks.enqueue("isolated")
    attempts = wait_until(lambda: alive(tmp_path / "isolated"))

    for pid in (worker.pid, *worker.children(), *attempts):
        worker.signal(signal.SIGTERM, pid=pid)
    (tmp_path / "go").touch()

    assert handle.result(timeout=60) == "done"


@pytest.mark.long
def test_anyio_is_watched_if_a_handler_imports_it(
    new_worker: NewWorker, client: Client, tmp_path: Path, targets: tuple[str]
) -> None:
    """Libraries often import it on first use."""
    worker = new_worker(targets=targets, lease_s=60)
    handle = client.tasks.enqueue("in_anyio")
    wait_until((tmp_path / "isolated").exists)

    handle.cancel()

    wait_until(lambda: "is stuck" in worker.log())


@pytest.mark.long
@pytest.mark.parametrize(
    "name", ["stubborn", pytest.param("stubborn_isolated", marks=pytest.mark.long)]
)
def test_a_sync_loop_that_catches_everything_is_suspended(
    new_worker: NewWorker, client: Client, targets: tuple[str], name: str
) -> None:
    """Some retry decorators do that. The task would run for ever."""
    new_worker(targets=targets, lease_s=60)
    client.tasks.signal("go", 7, ttl=600)

    assert client.tasks.enqueue(name).result(timeout=60) == 7


@pytest.mark.long
def test_an_isolated_process_that_garbles_its_socket_is_killed(
    new_worker: NewWorker, client: Client, targets: tuple[str]
) -> None:
    """Nothing that it sends afterwards could be read."""
    new_worker(targets=targets, lease_s=60)

    with pytest.raises(TaskFailed, match="signal 9"):
        client.tasks.enqueue("garbles").result(timeout=60)


class Score(BaseModel):
    value: float | None


def test_nan_in_a_model_without_a_hint_does_not_become_none(client: Client) -> None:
    """That is what pydantic writes for it."""
    agent = Agent("scores")

    @agent.task(max_attempts=1)
    def score(text: str) -> Any:
        return {"NaN": [Score(value=float(text) if text else None)]}

    missing, nan = score.enqueue(client, ""), score.enqueue(client, "nan")
    run_burst(client, agent)

    assert missing.result(timeout=60) == {"NaN": [{"value": None}]}
    with pytest.raises(TaskFailed, match="NaN is not JSON"):
        nan.result(timeout=60)
