"""Tests which subprocesses end with an attempt and which do not, also in a terminal."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq import Client
from coordq.base.process_table import signal_each
from coordq.errors import TaskFailed
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.worker.leftovers.support import alive, state_of
from tests.work.worker.worker_process import WorkerProcess

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc"),
]

TASKS = """
import asyncio, os, pathlib, subprocess, threading, time
import coordq

os.chdir(pathlib.Path(__file__).parent)
agent = coordq.Agent("tools")

def start(name, **options):
    process = subprocess.Popen(["sleep", "600"], **options)
    with open(name, "a") as file:
        print(process.pid, file=file)
    return process

@agent.task
def leave(ctx) -> None:
    start("left")
    ctx.sleep(0.05)

@agent.task
async def several() -> None:
    start("daemon", start_new_session=True)
    start("ended", process_group=0, env={})
    thread = threading.Thread(target=start, args=["ended"])
    thread.start()
    await asyncio.sleep(600)

@agent.task
def unchecked(ctx) -> None:
    try:
        subprocess.run("echo $$ > unchecked; exec sleep 600", shell=True)
        pathlib.Path("went-on").touch()
    finally:
        ctx.step("undo", subprocess.check_call, "sleep 1.5; touch cleaned", shell=True)

@agent.task
def reading(ctx) -> None:
    ctx.step("read", lambda: len(start("reading", stdout=subprocess.PIPE).stdout.read()))

@agent.task
async def fall_back(ctx) -> None:
    start("left", process_group=0)
    try:
        await ctx.step.options(timeout=0.5, max_attempts=1)("slow", lambda: start("slow").wait())
    except TimeoutError:
        await ctx.step("fast", subprocess.check_call, ["true"])

@agent.task(max_attempts=1)
def debugged() -> int:
    answers = []
    breakpoint()
    return answers[0]

@agent.task(max_attempts=1)
def interactive() -> str:
    script = "stty -echo; echo $$ > interactive; read line; echo $line"
    return subprocess.check_output(script, shell=True, text=True)
"""

# What a shell does: it has the terminal, and runs the worker as its foreground job.
SHELL = """
import os, signal, subprocess, sys
terminal = os.open(sys.argv[1], os.O_RDWR)
job = subprocess.Popen(sys.argv[2:], stdin=terminal, process_group=0)
os.tcsetpgrp(terminal, job.pid)
sys.exit(job.wait())
"""


class WorkerInTerminal(WorkerProcess):
    """A worker whose controlling terminal is `device`."""

    device = ""

    def command(self) -> list[str]:
        return [sys.executable, "-c", SHELL, self.device, *super().command()]


@pytest.fixture
def targets(tmp_path: Path) -> Iterator[tuple[str]]:
    (tmp_path / "tools.py").write_text(TASKS)
    yield (str(tmp_path / "tools.py"),)
    signal_each(alive(tmp_path / "daemon"), signal.SIGKILL)


@pytest.mark.long
def test_only_an_interruption_ends_subprocesses_and_only_its_own(
    new_worker: NewWorker, client: Client, tmp_path: Path, targets: tuple[str]
) -> None:
    """Code that does not check the exit code must not take half of the output for a result."""
    worker = new_worker(targets=targets, beat_s=0.3, lease_s=60)
    succeeding = [client.tasks.enqueue(name) for name in ("leave", "fall_back")]
    cancelled = [client.tasks.enqueue(name) for name in ("several", "unchecked", "reading")]
    for handle in succeeding:
        handle.result(timeout=60)
    files = [tmp_path / name for name in ("ended", "unchecked", "reading")]
    wait_until(lambda: [len(alive(file)) for file in files] == [2, 1, 1])
    pids = [pid for file in files for pid in alive(file)]

    for handle in cancelled:
        handle.cancel()
    wait_until(lambda: all(handle.describe().state == "cancelled" for handle in cancelled))

    assert {state_of(pid) for pid in pids} == {"Z"}
    assert not alive(tmp_path / "slow")
    assert not (tmp_path / "went-on").exists()
    assert (tmp_path / "cleaned").exists()
    assert "succeeded" not in [step.status for step in client.tasks.steps(cancelled[-1].id)]
    assert len(alive(tmp_path / "left")) == len((tmp_path / "left").read_text().split())
    assert worker.stop() == 0
    assert not alive(tmp_path / "left")
    assert alive(tmp_path / "daemon")


@pytest.mark.long
def test_tasks_use_the_terminal_and_outlast_ctrl_c(
    client: Client, tmp_path: Path, redis_url: str, namespace: str, targets: tuple[str]
) -> None:
    """A terminal stops a background group that reads from it, as pdb and ffmpeg do."""
    ours, theirs = os.openpty()
    patience = {"lease_s": 600, "drain_timeout_s": 600, "stall_after_s": 600}
    worker = WorkerInTerminal(tmp_path, redis_url, namespace, targets=targets, **patience)
    worker.device = os.ttyname(theirs)
    with os.fdopen(ours, "wb", buffering=0) as keyboard, os.fdopen(theirs), worker:
        keyboard.write(b"answers.append(42)\ncontinue\n")
        assert client.tasks.enqueue("debugged").result(timeout=60) == 42

        handle = client.tasks.enqueue("interactive")
        (tool,) = wait_until(lambda: alive(tmp_path / "interactive"))
        parent = os.tcgetpgrp(ours)
        keyboard.write(b"\x1a")  # Ctrl-Z
        wait_until(lambda: state_of(parent) == state_of(tool) == "T")
        os.killpg(parent, signal.SIGCONT)
        keyboard.write(b"\x03")  # Ctrl-C
        worker.wait_for("draining: INT")
        keyboard.write(b"finished\n")

        assert handle.result(timeout=60) == "finished\n"
        assert worker.wait() == 0


END_TOGETHER = """
import asyncio, subprocess, sys, time
from coordq.base import subprocesses
from coordq.base.handler_state import current_owner

async def main():
    subprocesses.track()
    owners = [subprocesses.SubprocessOwner() for _ in range(8)]
    for owner in owners:
        current_owner.set(owner)
        command = "trap '' TERM; echo; exec sleep 600"
        subprocess.Popen(command, shell=True, stdout=subprocess.PIPE).stdout.readline()
    listings = []
    sys.addaudithook(lambda event, args: event == "os.listdir" and listings.append(args))
    began = time.monotonic()
    await asyncio.gather(*(owner.end() for owner in owners))
    polls = (time.monotonic() - began) / subprocesses.POLL_S
    assert len(listings) <= len(owners) + polls, (len(listings), polls)

asyncio.run(main())
"""


def test_attempts_that_end_together_share_their_listings_of_processes() -> None:
    """A listing for each would block the loop until the worker killed its child."""
    subprocess.run([sys.executable, "-c", END_TOGETHER], check=True, start_new_session=True)


HELPER = """
import asyncio, subprocess, coordq
from asyncio.subprocess import PIPE

agent = coordq.Agent("shared")
programs = {}

@agent.task(max_attempts=1)
async def first_user() -> None:
    # The shell stays the parent of `cat`, which therefore is a helper's own subprocess.
    programs["popen"] = subprocess.Popen("cat; :", shell=True, stdin=PIPE, stdout=PIPE, bufsize=0)
    programs["asyncio"] = await asyncio.create_subprocess_exec("cat", stdin=PIPE, stdout=PIPE)
    programs["closed"] = subprocess.Popen(["sleep", "600"], stdin=PIPE)
    programs["closed"].stdin.close()
    await asyncio.wait_for(asyncio.sleep(600), 0.01)

@agent.task(max_attempts=1)
async def next_user() -> list:
    programs["popen"].stdin.write(b"a")
    programs["asyncio"].stdin.write(b"b")
    answers = programs["popen"].stdout.read(1) + await programs["asyncio"].stdout.read(1)
    return [answers.decode(), programs["closed"].poll() is not None]

@agent.task(max_attempts=1)
def first_sync_user() -> None:
    # Playwright's sync API also runs a plain asyncio loop, where the worker has uvloop.
    loop = programs["loop"] = asyncio.SelectorEventLoop()
    start = asyncio.create_subprocess_exec("cat", stdin=PIPE, stdout=PIPE)
    programs["sync"] = loop.run_until_complete(start)
    subprocess.run(["sleep", "600"], timeout=0.01)

@agent.task(max_attempts=1)
def next_sync_user() -> str:
    programs["sync"].stdin.write(b"c")
    return programs["loop"].run_until_complete(programs["sync"].stdout.read(1)).decode()

@agent.task(max_attempts=1)
def feed(pid_file: str) -> None:
    command = f"echo $$ > {pid_file}; exec sleep 600"
    subprocess.run(command, shell=True, input=bytes(1_000_000))
"""


@pytest.mark.long
def test_a_program_with_an_open_stdin_outlives_its_attempt(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """One task's timeout would otherwise end a browser that all later tasks need."""
    (tmp_path / "shared.py").write_text(HELPER)
    worker = new_worker(targets=[str(tmp_path / "shared.py")])

    with pytest.raises(TaskFailed, match="TimeoutError"):
        client.tasks.run("first_user", wait_timeout=60)

    assert client.tasks.run("next_user", wait_timeout=60) == ["ab", True]
    assert "outlive their interrupted attempt" in worker.log()

    with pytest.raises(TaskFailed, match="TimeoutExpired"):
        client.tasks.run("first_sync_user", wait_timeout=60)

    assert client.tasks.run("next_sync_user", wait_timeout=60) == "c"


@pytest.mark.long
def test_a_program_that_is_still_getting_its_input_is_no_helper(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """`subprocess.run` hides the process, so the handler could not end it by itself."""
    (tmp_path / "shared.py").write_text(HELPER)
    new_worker(targets=[str(tmp_path / "shared.py")])
    pid_file = tmp_path / "pid"
    handle = client.tasks.enqueue("feed", {"pid_file": str(pid_file)})
    wait_until(lambda: alive(pid_file))

    handle.cancel()

    wait_until(lambda: handle.describe().state == "cancelled")
    assert not alive(pid_file)
