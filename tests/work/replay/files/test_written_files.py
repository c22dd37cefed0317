"""A replay that lacks the files of its finished steps is held."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import inspect
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from coordq import Context, SyncContext, Task
from coordq.testing import check_replay
from coordq.work.journal.model import STEP, SUCCEEDED, Entry
from coordq.work.journal.parsed import ParsedJournal
from tests.work.replay.files.support import Tasks, error_of, move_to_new_disk, sh

pytestmark = pytest.mark.integration


def write(*names: str) -> None:
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text("text")


def sql(statement: str, path: str = "notes.db") -> None:
    with contextlib.closing(sqlite3.connect(path)) as database, database:
        database.execute(statement)


def replay_on_new_disk(tasks: Tasks, step: Callable[[], object], **options: object) -> Task:
    def handler(ctx: SyncContext) -> None:
        ctx.step("write", step)
        ctx.wait_approval("continue")

    task = tasks.start(handler, **options)
    move_to_new_disk()
    return tasks.approve(task)


@pytest.mark.quick
@pytest.mark.parametrize("cure", ["the old disk", "resume", "check_files"])
def test_a_replay_without_the_files_of_its_steps_is_held(tasks: Tasks, cure: str) -> None:
    reached = []

    def handler(ctx: SyncContext) -> None:
        ctx.step("write", write, "project/index.html")
        reached.append("the approval")
        ctx.wait_approval("continue")

    old_disk = Path.cwd()
    task = tasks.start(handler)
    move_to_new_disk()
    task = tasks.approve(task)

    assert task.held
    assert reached == ["the approval"]
    explanation = str(tasks.client.tasks.why(task.id))
    for part in ("'project/index.html'", "ctx.workspace", "shared disk", "check_files", "resume"):
        assert part in explanation
    assert "does not match its journal" not in explanation
    check_replay(tasks.client.tasks.journal(task.id), tasks.agent)

    if cure == "resume":
        tasks.client.tasks.resume(task.id)
    elif cure == "check_files":
        tasks.declare(handler, check_files=False)
    else:
        os.chdir(old_disk)
    task = tasks.run(task.id)
    assert (task.state, task.attempt) == ("succeeded", 1)


def write_in_thread() -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(write, "report").result()


@pytest.mark.parametrize(
    "step",
    [
        lambda: write(str(Path.cwd() / "report")),
        lambda: os.close(os.open(b"report", os.O_CREAT | os.O_RDWR)),
        lambda: shutil.copy(__file__, "report"),
        write_in_thread,
    ],
    ids=["absolute", "os.open", "copy", "thread"],
)
def test_each_way_to_write_in_python_is_noted(tasks: Tasks, step: Callable[[], object]) -> None:
    assert "have written 'report', which" in error_of(replay_on_new_disk(tasks, step))


def test_files_that_do_not_count_hold_nothing(tasks: Tasks) -> None:
    def step() -> None:
        write(
            "run.log", "run.log.1", "logs/today", ".cache/a", "sub/.state", "__pycache__/a", "a.pyc"
        )
        write("../cache/outside", "removed", "renamed", os.fsdecode(b"caf\xe9"))
        Path("removed").unlink()
        Path("renamed").rename("renamed.log")
        sh(Path(), "mkdir node_modules; touch node_modules/a .cache/b b.log; cat input")
        sh(Path(), "mkdir cache; touch cache/page")
        sql("create table pages (text)", "http_cache.sqlite")
        with contextlib.closing(sqlite3.connect("file:read.db?mode=ro", uri=True)) as database:
            database.execute("select * from notes")

    write("input")
    sql("create table notes (text)", "read.db")
    assert replay_on_new_disk(tasks, step).state == "succeeded"


@pytest.mark.parametrize("name", [".github/workflows/ci.yml", ".gitignore", "web/.eslintrc.json"])
def test_the_hidden_files_of_a_project_count(tasks: Tasks, name: str) -> None:
    assert name in error_of(replay_on_new_disk(tasks, lambda: write(name)))


@pytest.mark.parametrize("way", ["Python", "command"])
@pytest.mark.parametrize("name", ["app.py", "new.py"])
def test_a_checkout_beside_the_workers_folder_counts(tasks: Tasks, way: str, name: str) -> None:
    checkout = Path.cwd().parent.resolve() / "checkout"

    def edit() -> None:
        if way == "Python":
            (checkout / name).write_text("edited")
        else:
            sh(checkout, f"echo edited > {name}")

    def handler(ctx: SyncContext) -> None:
        ctx.step("edit", edit)
        ctx.wait_approval("continue")

    write(f"{checkout}/app.py")
    task = tasks.start(handler)
    old_checkout = checkout.rename(f"{checkout}.old")
    write(f"{checkout}/app.py")

    assert f"have changed '{checkout / name}'" in error_of(tasks.approve(task))
    shutil.rmtree(checkout)
    old_checkout.rename(checkout)
    assert tasks.run(task.id).state == "succeeded"


def test_another_program_may_take_a_file_from_its_folder(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> None:
        ctx.step("export", write, "../inbox/orders.csv")
        ctx.wait_approval("continue")

    task = tasks.start(handler)
    Path("../inbox/orders.csv").unlink()

    assert tasks.approve(task).state == "succeeded"


def test_source_code_is_not_taken_for_a_cache(tasks: Tasks) -> None:
    task = replay_on_new_disk(tasks, lambda: sh(Path(), "touch cache.py"))

    assert "have changed 'cache.py'" in error_of(task)


def test_the_temporary_folder_below_the_workers_folder_does_not_count(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(Path.cwd() / "tmp"))

    task = replay_on_new_disk(tasks, lambda: write("tmp/scratch", "report"))

    assert "have written 'report', which" in error_of(task)


def test_the_files_of_the_handler_and_of_a_workspace_do_not_count(tasks: Tasks) -> None:
    async def handler(ctx: Context) -> None:
        async def outer() -> None:
            await ctx.step("inner", write, str(folder / "same name"))
            if ctx.attempt == 1:
                raise ConnectionError  # The retry restores the file while this step runs.

        write("same name")
        async with ctx.workspace() as folder:
            await ctx.step("outer", outer)
            await ctx.wait_approval("continue")

    os.chdir(tasks.disk)
    task = tasks.start(handler)
    move_to_new_disk()

    assert tasks.approve(task).state == "succeeded"


def test_a_task_with_a_workspace_is_warned_if_it_writes_elsewhere(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> None:
        with ctx.workspace():
            ctx.step("write", write, "first")
            ctx.step("write", write, "second")

    (line,) = tasks.client.tasks.logs(tasks.start(handler).id)

    assert "warning: a step has written 'first' outside the workspace" in line


def test_at_most_twenty_files_are_noted(tasks: Tasks) -> None:
    task = replay_on_new_disk(tasks, lambda: write(*(f"file{number}" for number in range(50))))

    assert task.error is not None
    assert task.error["pass_over"] == {"files": [f"file{number}" for number in range(20)]}


def test_a_file_that_replaces_twenty_others_is_noted(tasks: Tasks) -> None:
    def merge() -> None:
        write("result")
        sh(Path(), "rm chunk*")

    def handler(ctx: SyncContext) -> None:
        ctx.step("split", write, *(f"chunk{number}" for number in range(20)))
        ctx.step("merge", merge)
        ctx.wait_approval("continue")

    task = tasks.start(handler)
    move_to_new_disk()

    assert "have written 'result', which" in error_of(tasks.approve(task))


@pytest.mark.parametrize("where", ["step", "handler", "failed attempt", "failed run"])
def test_a_file_that_the_task_removes_later_no_longer_counts(tasks: Tasks, where: str) -> None:
    def remove() -> None:
        if Path("scratch").exists():
            sh(Path(), "rm scratch")
            if where.startswith("failed"):
                raise ConnectionError

    def handler(ctx: SyncContext) -> None:
        ctx.step("write", write, "scratch")
        if where in {"step", "failed attempt"}:
            ctx.step("remove", remove)
        else:
            remove()
        ctx.wait_approval("continue")

    tasks.finish(handler)


def test_a_file_that_a_finally_block_removes_no_longer_counts(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> None:
        try:
            ctx.step("write", write, "scratch")
            ctx.wait_approval("continue")
        finally:
            Path("scratch").unlink(missing_ok=True)

    tasks.finish(handler)


def test_a_file_counts_again_if_a_later_step_writes_it(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> None:
        ctx.step("write", write, "report")
        ctx.step("remove", os.remove, "report")
        ctx.step("write", write, "report")
        ctx.wait_approval("continue")

    task = tasks.start(handler)
    move_to_new_disk()

    assert tasks.approve(task).held


def test_the_files_of_steps_that_a_retry_drops_no_longer_count(tasks: Tasks) -> None:
    task = replay_on_new_disk(tasks, lambda: write("report"))

    tasks.client.tasks.retry(task.id, from_step="write")

    assert tasks.run(task.id).state == "suspended"
    assert Path("report").exists()


def test_a_cancelled_task_cleans_up_without_its_files(tasks: Tasks) -> None:
    released: list[str] = []

    def handler(ctx: SyncContext) -> None:
        try:
            ctx.step("write", write, "report")
            ctx.wait_approval("continue")
        finally:
            ctx.step("release", released.append, "the sandbox")

    task = tasks.start(handler)
    move_to_new_disk()
    tasks.client.tasks.cancel(task.id)

    assert tasks.run(task.id).state == "cancelled"
    assert released == ["the sandbox"]


@pytest.mark.quick
def test_a_step_of_release_0_4_0_ends_the_check_for_earlier_files() -> None:
    """That release does not record which files a step has removed."""
    step = partial(Entry, STEP, status=SUCCEEDED, attempt=1, duration_ms=1)
    writes = step("write#1", written_files=["report"], tracks_files=True, number=1)

    assert ParsedJournal([writes, step("move#1", number=2)]).written_files() == []
    assert ParsedJournal([writes]).written_files() == ["report"]


def test_a_handler_that_catches_everything_is_still_held(tasks: Tasks) -> None:
    async def handler(ctx: Context) -> None:
        with contextlib.suppress(BaseException):
            await ctx.step("write", write, "report")
            await ctx.wait_approval("continue")

    task = tasks.start(handler)
    move_to_new_disk()

    assert tasks.approve(task).held


def test_a_file_still_counts_after_other_steps_have_ended_in_any_way(tasks: Tasks) -> None:
    async def handler(ctx: Context) -> None:
        await ctx.step("write", write, "report")
        await ctx.step("succeed", int, "1")
        with contextlib.suppress(ValueError):
            await ctx.step.options(max_attempts=1)("fail", int, "one")
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(ctx.step("hang", asyncio.Event().wait), 0.2)
        await ctx.wait_approval("continue")

    task = tasks.start(handler)
    move_to_new_disk()

    assert "have written 'report', which" in error_of(tasks.approve(task))


# -- Edits, deletions, commands and SQLite ---------------------------------------------------------


def check_out() -> None:
    """Creates the files with which every worker starts."""
    shutil.rmtree("src", ignore_errors=True)
    write("src/app.py")


def replace_atomically() -> None:
    Path("src/.new").write_text("edited")
    Path("src/.new").replace("src/app.py")


async def edit_from_event_loop() -> None:
    await (await asyncio.create_subprocess_shell("echo edited > src/app.py")).wait()


CHANGES: dict[str, Callable[[], object]] = {
    "edit": lambda: Path("src/app.py").write_text("next"),
    "replace": replace_atomically,
    "delete": lambda: Path("src/app.py").unlink(),
    "delete folder": lambda: shutil.rmtree("src"),
    "command edits": lambda: sh(Path("src"), "echo edited > app.py"),
    "command deletes": lambda: os.system("rm src/app.py"),  # noqa: S605
    "command creates": lambda: sh(Path(), "echo new > src/app.py.orig"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_that_the_handlers_set_up_undoes_holds_the_task(tasks: Tasks, name: str) -> None:
    def handler(ctx: SyncContext) -> None:
        check_out()
        ctx.step("change", CHANGES[name])
        ctx.wait_approval("continue")

    task = tasks.approve(tasks.start(handler))

    assert task.held
    assert "files-missing: Finished steps have changed 'src/app.py" in error_of(task)
    assert tasks.run(task.id).held
    tasks.client.tasks.resume(task.id)
    assert tasks.run(task.id).state == "succeeded"


@pytest.mark.parametrize(
    "change", [*CHANGES.values(), edit_from_event_loop], ids=[*CHANGES, "loop"]
)
def test_a_fresh_checkout_is_held_and_the_old_disk_continues(
    tasks: Tasks, change: Callable[[], object]
) -> None:
    async def handler(ctx: Context) -> None:
        async def step() -> None:
            if inspect.isawaitable(result := await asyncio.to_thread(change)):
                await result

        await ctx.step("change", step)
        await ctx.wait_approval("continue")

    old_disk = Path.cwd()
    check_out()
    task = tasks.start(handler)
    move_to_new_disk()
    check_out()

    assert "have changed 'src/app.py" in error_of(tasks.approve(task))
    os.chdir(old_disk)
    assert tasks.run(task.id).state == "succeeded"


def test_a_lost_edit_of_a_finished_step_is_found_after_a_checkpoint(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> None:
        check_out()
        if not ctx.state:
            ctx.step("edit", CHANGES["edit"])
            ctx.checkpoint({"edited": True})
        ctx.wait_approval("continue")

    assert tasks.approve(tasks.start(handler)).held


def test_what_others_have_since_done_to_the_files_holds_nothing(tasks: Tasks) -> None:
    def step() -> None:
        write("shared")
        sql("create table notes (text)")
        sh(Path(), "touch 'of another task'")

    def handler(ctx: SyncContext) -> None:
        ctx.step("write", step)
        ctx.wait_approval("continue")

    task = tasks.start(handler)
    Path("shared").write_text("theirs")
    Path("of another task").unlink()
    sql("insert into notes values ('theirs')")

    assert tasks.approve(task).state == "succeeded"


def test_the_handler_may_undo_an_edit_after_its_last_wait(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> None:
        ctx.step("edit", CHANGES["edit"])
        ctx.wait_approval("continue")
        check_out()

    check_out()
    tasks.finish(handler)


@pytest.mark.parametrize("connection", ["in the step", "before the step"])
def test_rows_that_a_step_has_written_to_sqlite_count(tasks: Tasks, connection: str) -> None:
    def handler(ctx: SyncContext) -> None:
        ctx.step("first", int)
        with contextlib.closing(sqlite3.connect("notes.db", isolation_level=None)) as database:
            database.execute("pragma journal_mode = wal")
            database.execute("create table if not exists notes (text)")
            execute = sql if connection == "in the step" else database.execute
            ctx.step("insert", lambda: bool(execute("insert into notes values ('a')")))
            ctx.wait_approval("continue")

    old_disk = Path.cwd()
    task = tasks.start(handler)
    move_to_new_disk()

    assert "have changed 'notes.db'" in error_of(tasks.approve(task))
    os.chdir(old_disk)
    assert tasks.run(task.id).state == "succeeded"


def test_a_scan_keeps_the_locks_of_the_process(tasks: Tasks) -> None:
    """Closing any descriptor of a file would release them."""
    take_lock = "import fcntl; fcntl.lockf(open('data', 'w'), fcntl.LOCK_EX | fcntl.LOCK_NB)"

    def is_locked() -> bool:
        command = [sys.executable, "-S", "-c", take_lock]
        return (
            b"BlockingIOError" in subprocess.run(command, capture_output=True, check=False).stderr
        )

    def handler(ctx: SyncContext) -> bool:
        return ctx.step("try", is_locked)

    with Path("data").open("w") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        assert tasks.finish(handler) is True
