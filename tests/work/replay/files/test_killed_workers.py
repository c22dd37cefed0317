"""Files survive a real worker that is killed, or that keeps its runs in memory."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until
from tests.work.replay.files.support import Tasks, error_of, move_to_new_disk

APPLICATION = """
import asyncio, contextlib, subprocess, time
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
async def async_command(ctx: coordq.Context, in_shell: bool) -> None:
    async def clean() -> None:
        if in_shell:
            process = await asyncio.create_subprocess_shell("rm src/deep/old")
        else:
            process = await asyncio.create_subprocess_exec("rm", "deep/old", cwd=Path("src"))
        await process.wait()

    Path("src/deep/old").touch()
    await ctx.step("clean", clean)
    await ctx.wait_approval("continue")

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


@pytest.mark.long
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


@pytest.mark.parametrize("in_shell", [True, False])
def test_what_an_async_command_deletes_is_noted(
    tasks: Tasks, new_worker: NewWorker, targets: tuple[str], *, in_shell: bool
) -> None:
    """A worker runs on uvloop. The command is faster than the scan, which reaches its file last."""
    Path("src/deep").mkdir(parents=True)
    for number in range(1500):
        Path(f"src/{number}").write_bytes(bytes(20_000))
    new_worker(targets=targets)
    handle = tasks.client.tasks.enqueue("async_command", {"in_shell": in_shell})
    wait_until(lambda: handle.describe().state == "suspended")

    tasks.client.tasks.approve(handle.id)

    wait_until(lambda: (task := handle.describe()).held or task.state.ended)
    assert "have changed 'src/deep/old'" in error_of(handle.describe())


WITH_DATABASE = """
import asyncio, queue, sqlite3, threading
import coordq

agent = coordq.Agent("files")
shared = sqlite3.connect("notes.db", check_same_thread=False, isolation_level=None)
cursor = shared.execute("create table if not exists notes (text)")
has_begun, has_written = asyncio.Event(), asyncio.Event()
statements = queue.Queue()

def serve():
    cursor.execute(statements.get())
    statements.task_done()

threading.Thread(target=serve, daemon=True).start()

async def read():
    shared.execute("select * from notes").fetchall()
    sqlite3.connect("notes.db").close()
    has_begun.set()
    await has_written.wait()

async def write(in_thread):
    await has_begun.wait()
    if in_thread:
        statements.put("insert into notes values ('a')")
        statements.join()
    else:
        cursor.execute("insert into notes values ('a')")
    has_written.set()

@agent.task
async def reader(ctx: coordq.Context) -> None:
    await ctx.step("read", read)
    await ctx.wait_approval("continue")

@agent.task
async def writer(ctx: coordq.Context, in_thread: bool) -> None:
    await ctx.step("write", write, in_thread)
    await ctx.wait_approval("continue")
"""


@pytest.mark.long
@pytest.mark.parametrize("in_thread", [False, True])
def test_a_row_counts_for_the_task_that_has_written_it(
    tasks: Tasks, new_worker: NewWorker, tmp_path: Path, *, in_thread: bool
) -> None:
    """Both tasks use their module's connection. A thread of no task may be writing for either."""
    (tmp_path / "notes.py").write_text(WITH_DATABASE)
    targets = (str(tmp_path / "notes.py"),)
    client = tasks.client
    worker = new_worker(targets=targets, processes=1)
    reader = client.tasks.enqueue("reader", {})
    writer = client.tasks.enqueue("writer", {"in_thread": in_thread})
    wait_until(lambda: reader.describe().state == writer.describe().state == "suspended")
    worker.signal_all(signal.SIGKILL)

    move_to_new_disk()
    new_worker(targets=targets)
    for handle in (reader, writer):
        client.tasks.approve(handle.id)
    wait_until(lambda: all(one.held or one.state.ended for one in client.tasks.list()))

    assert "have changed 'notes.db'" in error_of(writer.describe())
    assert reader.describe().held == in_thread
