"""Tests subprocesses together with isolation, `--preload`, process pools and kills."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq import Backoff, Client
from coordq.base.process_table import in_session, signal_each
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.worker.leftovers.support import alive

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc"),
]

TASKS = """
import asyncio, ctypes, multiprocessing, os, pathlib, subprocess, time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
import coordq

os.chdir(pathlib.Path(__file__).parent)
agent = coordq.Agent("tools")
pool = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
pids = pathlib.Path("pids")

def survivors():
    found = []
    for pid in pids.read_text().split():
        with suppress(OSError):
            if pathlib.Path(f"/proc/{pid}/cmdline").read_bytes():
                found.append(pid)
    return found

def block(holds_gil: bool) -> list:
    if pids.exists():
        return survivors()
    library = ctypes.PyDLL(None) if holds_gil else ctypes.CDLL(None)
    library.system(b"echo $PPID $$ > pids; exec sleep 600")

agent.task(name="sync")(block)
agent.task(name="isolated", isolation="process")(block)

@agent.task
async def on_loop(holds_gil: bool) -> list:
    return block(holds_gil)

@agent.task
async def fail(how: str) -> list:
    if pids.exists():
        return survivors()
    process = subprocess.Popen(["sleep", "600"])
    pids.write_text(str(process.pid))
    if how == "asyncio":
        await asyncio.wait_for(asyncio.Event().wait(), 0.01)
    if how == "subprocess":
        process.wait(0.01)
    raise TimeoutError("a server did not answer")

@agent.task
async def fail_in_step(ctx, how: str) -> list:
    return await ctx.step.options(max_attempts=2)("convert", fail, how)

@agent.task(batch=coordq.Batch(delay=0))
async def fail_in_batch(how: list[str]) -> list:
    return [await fail(one) for one in how]

@agent.task
async def open_pool() -> None:
    subprocess.run(["true"])
    pool.submit(int).result()
    pathlib.Path("opened").touch()
    await asyncio.sleep(600)

@agent.task
def use_pool() -> int:
    script = "echo $$ > pids; until [ -e go ]; do sleep 0.1; done"
    return pool.submit(subprocess.call, script, shell=True).result()
"""


@pytest.fixture
def targets(tmp_path: Path) -> Iterator[tuple[str]]:
    (tmp_path / "tools.py").write_text(TASKS)
    yield (str(tmp_path / "tools.py"),)
    signal_each(alive(tmp_path / "pids"), signal.SIGKILL)


@pytest.mark.parametrize("preload", [False, True])
@pytest.mark.parametrize("victim", ["attempt", "child", "both"])
def test_the_retry_of_an_isolated_attempt_never_runs_beside_it(
    *,
    new_worker: NewWorker,
    client: Client,
    tmp_path: Path,
    targets: tuple[str],
    victim: str,
    preload: bool,
) -> None:
    """While it holds the GIL, it cannot notice that its child process has died."""
    worker = new_worker(targets=targets, preload=preload, lease_s=60)
    handle = client.tasks.enqueue("isolated", {"holds_gil": True}, backoff=Backoff.fixed(0))
    attempt, _program = wait_until(lambda: alive(tmp_path / "pids"))
    (child,) = worker.children()

    victims = {"attempt": [attempt], "child": [child], "both": [child, attempt]}
    signal_each(victims[victim], signal.SIGKILL)

    assert handle.result(timeout=60) == []


@pytest.mark.parametrize("preload", [False, True])
@pytest.mark.parametrize(
    ("name", "holds_gil"),
    [("sync", False), ("on_loop", False), ("on_loop", True), ("isolated", True)],
)
def test_nothing_goes_on_after_a_kill_of_the_workers_group(
    *,
    new_worker: NewWorker,
    client: Client,
    tmp_path: Path,
    targets: tuple[str],
    name: str,
    holds_gil: bool,
    preload: bool,
) -> None:
    """That is what supervisord and `timeout` do, and it reaches only the parent."""
    worker = new_worker(targets=targets, preload=preload, lease_s=600)
    client.tasks.enqueue(name, {"holds_gil": holds_gil})
    wait_until(lambda: alive(tmp_path / "pids"))

    worker.signal(signal.SIGKILL, pid=-worker.pid)

    wait_until(lambda: not alive(tmp_path / "pids") and not in_session(worker.pid))


@pytest.mark.parametrize("name", ["fail", "fail_in_step", "fail_in_batch"])
def test_a_timeout_of_the_handlers_own_ends_its_subprocesses(
    new_worker: NewWorker, client: Client, tmp_path: Path, targets: tuple[str], name: str
) -> None:
    """Other errors end none, since the attempt may have opened what other tasks use."""
    worker = new_worker(targets=targets)
    survivors = {}
    for how in ("asyncio", "subprocess", "socket"):
        (tmp_path / "pids").unlink(missing_ok=True)
        handle = client.tasks.enqueue(name, {"how": how}, backoff=Backoff.fixed(0))
        survivors[how] = len(handle.result(timeout=60))

    assert survivors == {"asyncio": 0, "subprocess": 0, "socket": 1}
    worker.wait_for("ending the subprocesses", times=2)


def test_a_shared_process_pool_does_not_belong_to_its_first_user(
    new_worker: NewWorker, client: Client, tmp_path: Path, targets: tuple[str]
) -> None:
    """Its processes are forked in that attempt, and later run the programs of other tasks."""
    new_worker(targets=targets, beat_s=0.3, lease_s=60)
    first = client.tasks.enqueue("open_pool")
    wait_until((tmp_path / "opened").exists)
    second = client.tasks.enqueue("use_pool")
    wait_until(lambda: alive(tmp_path / "pids"))

    first.cancel()
    wait_until(lambda: first.describe().state == "cancelled")
    (tmp_path / "go").touch()

    assert second.result(timeout=60) == 0
