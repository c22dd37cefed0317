"""Tests that code in a thread keeps what its task holds, until it has really stopped."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from coordq import Agent, Batch, Client, Context, Depends
from coordq.errors import DuplicateTask, WaitTimeout
from coordq.testing import InProcessWorker
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until, wait_until_async
from tests.work.worker.worker_process import started

TARGETS = (str(Path(__file__).with_name("stuck_tasks.py")),)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Where the handler that does not stop notes its start and its end."""
    return tmp_path / "stuck"


def cancel_when_started(client: Client, name: str, path: Path, **options: Any) -> tuple[str, int]:
    """Cancels a task as soon as it runs. Returns its id, and the pid that it has noted."""
    handle = client.tasks.enqueue(name, {"path": str(path)}, **options)
    (start,) = wait_until(lambda: started(path), what="the start")
    handle.cancel()
    return handle.id, start[0]


def wait_until_stuck(client: Client, task_id: str) -> None:
    wait_until(lambda: "stuck in a thread" in client.tasks.why(task_id), what="a stuck task")


# -- in the process of the user ------------------------------------------------------------------


class Blocker:
    """Blocks threads until the test lets them go."""

    def __init__(self) -> None:
        self.entered: list[int] = []
        self.go = threading.Event()
        self.dependency_is_closed = False

    def block(self) -> None:
        self.entered.append(threading.get_ident())
        self.go.wait(200)

    def dependency(self) -> Iterator[None]:
        try:
            yield
        finally:
            self.dependency_is_closed = True


def agent_with_every_kind_of_thread(blocker: Blocker, pool: ThreadPoolExecutor) -> Agent:
    agent = Agent("blocked")

    @agent.task
    def handler(_session: None = Depends(blocker.dependency)) -> None:
        blocker.block()

    @agent.task
    async def provider(_value: None = Depends(blocker.block)) -> None: ...

    @agent.task(batch=Batch(size=1))
    def batch(n: list[int]) -> None:  # noqa: ARG001 - a batch needs a parameter
        blocker.block()

    @agent.task
    async def step(ctx: Context) -> None:
        await ctx.step("block", blocker.block)

    @agent.task
    async def to_thread() -> None:
        await asyncio.to_thread(blocker.block)

    @agent.task
    async def own_pool() -> None:
        await asyncio.get_running_loop().run_in_executor(pool, blocker.block)

    return agent


def test_a_cancelled_task_keeps_its_slot_until_its_thread_returns(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise threads pile up, and work on connections that were closed under them."""
    blocker = Blocker()
    with ThreadPoolExecutor(1) as pool:
        agent = agent_with_every_kind_of_thread(blocker, pool)
        names = list(agent.handlers)
        with InProcessWorker(client, agent, concurrency=len(names)):
            tasks = [client.tasks.enqueue(n, {"n": 1} if n == "batch" else {}) for n in names]
            wait_until(lambda: len(blocker.entered) == len(names))
            later = client.tasks.enqueue("to_thread")
            for task in tasks:
                task.cancel()
            for task in tasks:
                wait_until_stuck(client, task.id)

            assert later.describe().state == "ready"
            assert not blocker.dependency_is_closed
            assert "It keeps its slot" in caplog.text

            blocker.go.set()
            later.result(60)
            wait_until(lambda: all(task.describe().state == "cancelled" for task in tasks))

    assert blocker.dependency_is_closed


@pytest.mark.integration
def test_a_handler_may_give_up_a_thread_of_its_own(client: Client) -> None:
    """A fallback after `asyncio.wait_for(asyncio.to_thread(...))` must not wait for the thread."""
    agent = Agent("impatient")
    blocker = Blocker()

    @agent.task
    async def fall_back() -> str:
        slow = asyncio.create_task(asyncio.to_thread(blocker.block))
        await wait_until_async(lambda: blocker.entered)
        with suppress(TimeoutError):
            await asyncio.wait_for(slow, 0)
        return "fallback"

    with InProcessWorker(client, agent):
        assert fall_back.enqueue(client).result(60) == "fallback"
        blocker.go.set()


# -- in a child process --------------------------------------------------------------------------


@pytest.mark.integration
def test_a_limit_is_held_until_the_process_of_a_hung_thread_has_ended(
    new_worker: NewWorker, client: Client, path: Path
) -> None:
    """A limit of one replaces a lock. The attempt still ends as a timeout, and not as a crash."""
    new_worker(targets=TARGETS)
    client.limits.set("account", concurrency=1)
    hung = client.tasks.enqueue(
        "hang", {"path": str(path)}, limits=["account"], timeout=1, max_attempts=1
    )
    ((pid, _),) = wait_until(lambda: started(path), what="the start")

    assert client.tasks.enqueue("is_alive", {"pid": pid}, limits=["account"]).result(60) is False
    task = hung.describe()
    assert (task.state, task.reason, task.attempt, task.crashes) == ("failed", "timeout", 1, 0)


@pytest.mark.long
def test_a_successor_does_not_use_the_slot_of_a_stuck_task(
    new_worker: NewWorker, client: Client, path: Path
) -> None:
    """`--concurrency 1` also protects what processes share, such as a GPU."""
    new_worker(targets=TARGETS, concurrency=1)
    task_id, pid = cancel_when_started(client, "hang", path)

    assert client.tasks.enqueue("is_alive", {"pid": pid}).result(60) is False
    assert client.tasks.get(task_id).state == "cancelled"


@pytest.mark.long
def test_other_tasks_finish_before_a_stuck_thread_is_interrupted(
    new_worker: NewWorker, client: Client, path: Path, tmp_path: Path
) -> None:
    """The exception may leave locks held, so it comes last, and the process ends afterwards."""
    worker = new_worker(targets=TARGETS, drain_timeout_s=0, lease_s=600)
    gate = tmp_path / "gate"
    neighbour = client.tasks.enqueue("neighbour", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the neighbour's start")
    task_id, pid = cancel_when_started(client, "spin", path, unique="report")
    wait_until(lambda: f"{neighbour.id} (neighbour)" in client.tasks.why(task_id))
    worker.wait_for("serves:", times=2)

    assert client.tasks.run("is_alive", {"pid": pid}, timeout=60)
    with pytest.raises(DuplicateTask, match=task_id):
        client.tasks.enqueue("spin", {"path": str(path)}, unique="report")
    assert not path.with_suffix(".finally").exists()

    gate.touch()
    neighbour.result(60)
    wait_until(lambda: not client.tasks.run("is_alive", {"pid": pid}, timeout=60))

    assert started(gate) == [[pid, 1]]
    assert path.with_suffix(".finally").exists()
    assert client.tasks.get(task_id).state == "cancelled"


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="subprocesses are found in /proc")
def test_the_subprocesses_of_a_stuck_task_end_with_it(
    new_worker: NewWorker, client: Client, path: Path
) -> None:
    """A converter that went on would write into the output of the retry."""
    new_worker(targets=TARGETS)
    task_id, grandchild = cancel_when_started(client, "convert", path)

    wait_until(lambda: client.tasks.get(task_id).state == "cancelled")

    assert path.with_suffix(".finally").exists()
    wait_until(lambda: not Path(f"/proc/{grandchild}/cwd").exists(), what="the end of `sleep`")


@pytest.mark.long
def test_a_message_is_delivered_again_when_its_hung_listener_is_gone(
    new_worker: NewWorker, client: Client, path: Path
) -> None:
    """The first delivery counts, and the second does not wait for the visibility timeout."""
    new_worker(targets=TARGETS)
    client.bus.publish("scans", {"path": str(path)})

    wait_until(lambda: len(started(path)) == 2, what="the second delivery")

    (first_pid, _), (_, second_attempt) = started(path)
    assert second_attempt == 2
    with pytest.raises(ProcessLookupError):
        os.kill(first_pid, 0)


@pytest.mark.long
def test_a_shutdown_runs_the_finally_block_of_a_sync_task(
    new_worker: NewWorker, client: Client, path: Path
) -> None:
    """Temporary files and locks are cleaned up before the task starts elsewhere."""
    worker = new_worker(targets=TARGETS, drain_timeout_s=0)
    handle = client.tasks.enqueue("spin", {"path": str(path)})
    wait_until(lambda: started(path), what="the start")

    worker.signal(signal.SIGTERM)

    assert worker.wait() == 0
    assert path.with_suffix(".finally").exists()
    assert (handle.describe().state, handle.describe().attempt) == ("ready", 0)


@pytest.mark.long
def test_a_successor_does_not_use_the_slot_of_a_recycled_child(
    new_worker: NewWorker, client: Client, path: Path
) -> None:
    """Otherwise `--max-tasks-per-child 1` starts a process for every task of a backlog."""
    worker = new_worker(targets=TARGETS, concurrency=1, max_tasks=1)
    first = client.tasks.enqueue("neighbour", {"path": str(path)})
    worker.wait_for("serves:", times=2)
    second = client.tasks.enqueue("is_alive", {"pid": os.getpid()})

    with pytest.raises(WaitTimeout):
        second.result(1)

    path.touch()
    first.result(60)
    second.result(60)


@pytest.mark.long
def test_a_stuck_task_is_not_blamed_when_another_one_blocks_the_loop(
    new_worker: NewWorker, client: Client, path: Path, tmp_path: Path
) -> None:
    """A kill would restart both tasks, although each of them has a single attempt."""
    new_worker(targets=TARGETS, drain_timeout_s=600, stall_after_s=600)
    gate = tmp_path / "gate"
    blocking = client.tasks.enqueue("block_loop", {"path": str(gate)}, max_attempts=1)
    hung = client.tasks.enqueue("spin", {"path": str(path)}, timeout=1, max_attempts=1)
    wait_until_stuck(client, hung.id)

    gate.touch()
    blocking.result(60)
    wait_until(lambda: hung.describe().state == "failed")

    assert len(started(gate)) == 1
    assert (hung.describe().reason, hung.describe().crashes) == ("timeout", 0)


@pytest.mark.long
def test_a_task_does_not_time_out_while_it_waits_for_a_thread(
    new_worker: NewWorker, client: Client, path: Path
) -> None:
    """One hung task would otherwise make dead letters of the tasks behind it, which never ran."""
    new_worker(targets=TARGETS, concurrency=2, threads=1)
    cancel_when_started(client, "spin", path)

    assert client.tasks.enqueue("time_left", timeout=2, max_attempts=1).result(60) > 0


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="subprocesses are found in /proc")
def test_a_call_in_a_process_pool_ends_with_its_task(
    new_worker: NewWorker, client: Client, path: Path
) -> None:
    """Cancelling the future does not stop the computation, which would overlap with the retry."""
    worker = new_worker(targets=TARGETS)
    task_id, pid = cancel_when_started(client, "compute", path)

    wait_until(lambda: client.tasks.get(task_id).state == "cancelled")

    worker.wait_for("is stuck")
    wait_until(lambda: not Path(f"/proc/{pid}/cwd").exists(), what="the end of the computation")


@pytest.mark.long
def test_an_async_handler_that_swallows_every_cancellation_ends_with_its_process(
    new_worker: NewWorker, client: Client
) -> None:
    """A bare `except` in a polling loop would otherwise take its slot for ever."""
    new_worker(targets=TARGETS, concurrency=1)
    polling = client.tasks.enqueue("poll", timeout=0.1, max_attempts=1)

    client.tasks.enqueue("time_left").result(90)

    task = polling.describe()
    assert (task.state, task.reason, task.crashes) == ("failed", "timeout", 0)
