"""Files survive a real worker that is killed, or that keeps its runs in memory."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.handlers.replay.files.support import Tasks, error_of

APPLICATION = """
import contextlib, subprocess, time
from pathlib import Path
import coordq

agent = coordq.Agent("files")

def sh(command):
    subprocess.run(["sh", "-ec", command], check=True)

def hang_once(mark):
    sh("echo half >> log")
    if not Path(mark).exists():
        Path(mark).touch()
        time.sleep(600)

@agent.task(isolation="process")
def isolated(ctx: coordq.SyncContext, mark: str) -> list[str]:
    with ctx.workspace() as folder, contextlib.chdir(folder):
        ctx.step("first", sh, "echo first >> log; pwd > where")
        ctx.step("second", hang_once, mark)
        sh('test "$(cat where)" = "$(pwd)"')
        return Path("log").read_text().split()

@agent.task(isolation="process")
def without_workspace(ctx: coordq.SyncContext) -> None:
    ctx.step("write", Path("report").write_text, "text")
    ctx.wait_approval("continue")

@agent.task
async def short_wait(ctx: coordq.Context) -> str:
    async with ctx.workspace() as folder:
        await ctx.step("write", (folder / "file").write_text, "text")
        await ctx.wait_signal("continue")
        return (folder / "file").read_text()
"""


@pytest.fixture
def targets(tmp_path: Path) -> tuple[str]:
    file = tmp_path / "application.py"
    file.write_text(APPLICATION)
    return (str(file),)


def test_a_task_continues_with_its_files_after_its_worker_is_killed(
    tasks: Tasks, new_worker: NewWorker, targets: tuple[str], tmp_path: Path
) -> None:
    mark = tmp_path / "hangs"
    worker = new_worker(targets=targets, beat_s=0.5, lease_s=3)
    handle = tasks.client.tasks.enqueue("isolated", {"mark": str(mark)})
    wait_until(mark.exists)

    worker.signal_all(signal.SIGKILL)
    new_worker(targets=targets)

    assert handle.result(60) == ["first", "half"]
    assert list(tasks.disk.iterdir()) == []


def test_a_short_wait_frees_the_folder_and_an_isolated_task_is_checked(
    tasks: Tasks, new_worker: NewWorker, targets: tuple[str]
) -> None:
    new_worker(targets=targets)
    client = tasks.client
    waiting = client.tasks.enqueue("short_wait", {})
    checked = client.tasks.enqueue("without_workspace", {})
    wait_until(lambda: waiting.describe().state == checked.describe().state == "suspended")
    wait_until(lambda: not list(tasks.disk.iterdir()))

    Path("report").unlink()
    client.tasks.signal("continue")
    client.tasks.approve(checked.id)

    assert waiting.result(60) == "text"
    wait_until(lambda: checked.describe().held)
    assert "have written 'report'" in error_of(checked.describe())
