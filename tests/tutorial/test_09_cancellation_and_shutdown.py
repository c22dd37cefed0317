"""Chapter 9. Cancellation, shutdown and crashes."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from coordq import Client, TaskState
from coordq.errors import TaskCancelled
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

AGENTS = '''
import asyncio
import os
import signal
from pathlib import Path

from coordq import Agent, Context

agent = Agent("runner")


@agent.task
async def run(ctx: Context, flag: str) -> str:
    """Runs until the file `flag` exists, and cleans up when it is cancelled."""
    try:
        while not Path(flag).exists():
            await asyncio.sleep(0.02)
        return f"attempt {ctx.attempt}"
    finally:
        ctx.log("cleaned up")


@agent.task
async def crash_once(flag: str) -> str:
    """Kills its own process on the first run."""
    if not Path(flag).exists():
        Path(flag).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return "survived"
'''


def start(client: Client, flag: Path) -> str:
    """Starts a task that runs until `flag` exists, and returns its id."""
    handle = client.tasks.enqueue("run", {"flag": str(flag)})
    wait_until(lambda: handle.get().state is TaskState.RUNNING)
    return handle.id


def test_a_waiting_task_is_cancelled_at_once(client: Client) -> None:
    """No worker will start it, and `result` raises `TaskCancelled` with the reason."""
    handle = client.tasks.enqueue("run", {"flag": "x"}, queue="later")
    handle.cancel("no longer needed")

    with pytest.raises(TaskCancelled, match="no longer needed"):
        handle.result(timeout=60)


def test_cancelling_interrupts_a_running_task(client: Client, shell: Shell, tmp_path: Path) -> None:
    """An async handler is interrupted at its next `await`, and can clean up."""
    with shell.start("worker", "agents.py") as worker:
        task_id = start(client, tmp_path / "never")
        assert client.tasks.cancel(task_id).requested

        with pytest.raises(TaskCancelled):
            client.tasks.result(task_id, timeout=60)
        worker.terminate()
    assert client.tasks.logs(task_id) == ["cleaned up"]


def test_a_worker_finishes_its_tasks_on_sigterm(
    client: Client, shell: Shell, tmp_path: Path
) -> None:
    """The worker drains: it takes no new tasks, finishes the running ones, and exits."""
    flag = tmp_path / "go"
    with shell.start("worker", "agents.py") as worker:
        task_id = start(client, flag)
        worker.send_signal(signal.SIGTERM)
        flag.touch()

        assert worker.wait(60) == 0
    assert client.tasks.result(task_id, timeout=60) == "attempt 1"


def test_unfinished_tasks_are_requeued_after_the_drain_timeout(
    client: Client, shell: Shell, tmp_path: Path
) -> None:
    """After `--drain-timeout` a task goes back to its queue, and its attempt is not counted."""
    flag = tmp_path / "go"
    with shell.start("worker", "agents.py", "--drain-timeout", "0.2s") as worker:
        task_id = start(client, flag)
        worker.send_signal(signal.SIGTERM)
        worker.wait(60)
    assert (client.tasks.get(task_id).state, client.tasks.get(task_id).attempt) == ("ready", 0)

    flag.touch()
    shell("worker", "agents.py", "--burst")
    assert client.tasks.result(task_id, timeout=60) == "attempt 1"


def test_a_task_survives_a_crash_of_its_process(
    client: Client, shell: Shell, tmp_path: Path
) -> None:
    """The worker requeues the tasks of a killed child process at once.

    Each task counts the crash.
    """
    handle = client.tasks.enqueue("crash_once", {"flag": str(tmp_path / "crashed")})
    shell("worker", "agents.py", "--burst")

    assert handle.result(timeout=60) == "survived"
    assert handle.get().crashes == 1
