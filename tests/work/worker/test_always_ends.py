"""Tests, state by state, that workers, their children, supervisors and spawners end.

The processes of all states wait for their time limits together; each state has a test of its own.
"""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from coordq import connect
from tests.fleet.spawner.spawner_process import GROUP, SpawnerProcess
from tests.fleet.supervisor.supervisor_process import SupervisorProcess
from tests.forms import by_form
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.worker.process_tree import ProcessTree
from tests.work.worker.worker_process import WorkerProcess

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc"),
]

AGENT = """
import asyncio, ctypes, os, signal, time
from pathlib import Path
from coordq import Agent, Middleware

HERE = Path(__file__).parent

def reached(state):
    if state == HERE.name:
        (HERE / "pid").write_text(str(os.getpid()))
    return state == HERE.name

if reached("importing"):
    time.sleep(3600)
if reached("connecting"):
    while not (HERE / "go").exists():
        time.sleep(0.02)

class Hooks(Middleware):
    async def before_worker_boot(self):
        if reached("booting"):
            await asyncio.sleep(3600)

    async def before_worker_shutdown(self):
        if HERE.name == "closing":
            time.sleep(3600)

agent = Agent("stuck", middleware=[Hooks()])

@agent.task
async def job() -> None:
    if reached("blocking"):
        time.sleep(3600)
    if reached("holding-gil"):
        while True:
            ctypes.PyDLL(None).system(b"sleep 3600")
    if reached("frozen"):
        os.kill(os.getpid(), signal.SIGSTOP)
    if reached("log-full"):
        while True:
            os.write(2, b"x")
    if not reached("closing") and reached("running"):
        await asyncio.sleep(3600)
"""
# what the child does, what happens to Redis, and the signal
ALL_STATES = [
    "log-full up term",
    "holding-gil up kill-parent",
    "blocking killed term",
    "holding-gil paused term",
    "blocking up term-child",
    "importing up term",
    "booting killed term",
    "frozen up term",
    "closing up term",
    "running paused term",
    "importing up kill-parent",
    "blocking killed kill-parent",
    "connecting killed kill-parent",
    "connecting killed term",
    "running up term-child",
]
STATES = by_form(short=ALL_STATES[:5], long=ALL_STATES)
"""The first five have each signal, and each state of Redis."""
UNREAD_LOG = """
import os, sys
reading, writing = os.pipe()
os.set_inheritable(reading, True)
os.dup2(writing, 2)
os.execv(sys.argv[1], sys.argv[1:])
"""
CONTAINER = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child"]


class WrappedProcess(ProcessTree):
    """Runs the command of another process tree through a wrapper."""

    def __init__(self, wrapper: list[str], tree: ProcessTree) -> None:
        super().__init__(tree.folder)
        self._command = ["/usr/bin/env", *wrapper, *tree.command()]

    def command(self) -> list[str]:
        return self._command


@pytest.fixture(scope="module")
def signalled(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, list[int]]]:
    """For each state, the processes that were signalled in it and have to end."""
    with ExitStack() as stack:
        yield {one: _signal_in(one, tmp_path_factory.mktemp("state"), stack) for one in STATES}


def _signal_in(state: str, parent: Path, stack: ExitStack) -> list[int]:
    doing, redis, how = state.split()
    folder = parent / doing
    folder.mkdir()
    (folder / "tester.py").write_text(AGENT)
    server = stack.enter_context(Server())
    with connect(server.url, namespace="main") as client:
        client.tasks.enqueue("job")
    worker: ProcessTree = WorkerProcess(folder, server.url, "main", drain_timeout_s=0.2)
    if doing == "log-full":
        worker = WrappedProcess([sys.executable, "-c", UNREAD_LOG], worker)
    stack.push(worker.start(ready=False))
    file = folder / "pid"
    wait_until(lambda: file.exists() and file.read_text(), what=state)
    child = int(file.read_text())
    if redis != "up":
        (server.kill9 if redis == "killed" else server.pause)()
    (folder / "go").touch()
    if how == "term-child":
        worker.signal(signal.SIGTERM, pid=child)
        return [child]
    worker.signal(signal.SIGTERM if how == "term" else signal.SIGKILL)
    return [worker.pid, child]


@pytest.mark.has_long_form
@pytest.mark.parametrize("state", STATES)
def test_worker_ends_in_every_state(signalled: dict[str, list[int]], state: str) -> None:
    """A process that only kill -9 ends holds up a deployment, and an orphan stays for ever."""
    wait_until(lambda: all(map(_has_ended, signalled[state])), what="the end")


@pytest.mark.long
def test_supervisor_and_spawner_end_without_redis(tmp_path: Path) -> None:
    """Their last calls to Redis have a time limit too."""
    with (
        Server() as server,
        SupervisorProcess(tmp_path, server.url, "main") as supervisor,
        SpawnerProcess(tmp_path, server.url, "main", GROUP) as spawner,
    ):
        spawner.wait_for("serves:")
        server.pause()
        supervisor.signal(signal.SIGTERM)

        assert (spawner.stop(), supervisor.wait()) == (0, 0)


@pytest.fixture
def container() -> list[str]:
    """The wrapper that makes a command process 1."""
    if subprocess.run(["/usr/bin/env", *CONTAINER, "true"], check=False).returncode:
        pytest.skip("unshare is not allowed here")
    return CONTAINER


@pytest.mark.long
@pytest.mark.parametrize("kind", ["worker", "spawner"])
def test_process_1_reaps_orphans(
    container: list[str], kind: str, tmp_path: Path, redis_url: str, namespace: str
) -> None:
    """Zombies would use up the pids of a container without an init."""
    where = (tmp_path, redis_url, namespace)
    inner = WorkerProcess(*where) if kind == "worker" else SpawnerProcess(*where, GROUP)
    with (tmp_path / "tester.py").open("a") as source:
        source.write("\nos.system('sleep 0.1 & setsid sleep 0.1 &')\n")
    with WrappedProcess(container, inner) as tree:
        tree.wait_for("serves:")
        (first,) = _children(tree.pid)

        wait_until(lambda: len(_children(first)) == 1, what="the orphans to be reaped")
        tree.signal(signal.SIGTERM, pid=first)
        assert tree.wait() == 0


def test_process_1_obeys_term_while_it_connects(container: list[str], tmp_path: Path) -> None:
    """The kernel drops a signal for which process 1 has no handler yet."""
    with socket.create_server(("127.0.0.1", 0)) as silent, ExitStack() as stack:
        silent.settimeout(60)
        worker = WorkerProcess(tmp_path, f"redis://127.0.0.1:{silent.getsockname()[1]}", "main")
        tree = stack.push(WrappedProcess(container, worker).start(ready=False))
        stack.enter_context(silent.accept()[0])

        tree.signal(signal.SIGTERM, pid=_children(tree.pid)[0])

        assert tree.wait() == 128 + signal.SIGTERM


def _children(pid: int) -> list[int]:
    return [int(one) for one in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _has_ended(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
    except OSError:
        return True
