"""A rehearsal reports files outside the workspace, and a replay that differs from the first run."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.testing.rehearsal.applications import rehearse_source

pytestmark = pytest.mark.integration


def test_files_that_steps_leave_behind() -> None:
    """Logs, caches, deleted files and the files of a workspace are not reported."""
    rehearse_source("""
        import shutil, sqlite3, tempfile

        def save():
            Path("report.md").write_text("text")  # fault: writes report.md in the step 'save'
            shutil.copy("report.md", "copy.md")  # fault: copy.md
            with sqlite3.connect("notes.db") as db:
                db.execute("create table notes (text)")
                db.execute("insert into notes values ('a')")  # fault: notes.db
            Path("shared.md").touch()  # coordq: replay-safe
            Path("run.log").write_text("log")
            Path("cache").mkdir()
            Path("cache/page").write_text("page")
            Path("scratch").touch()
            Path("scratch").unlink()

        def build():
            subprocess.run("echo a > built.txt", shell=True)  # fault: writes built.txt in

        def download():
            folder = tempfile.mkdtemp(dir=".")
            Path(folder, "unread").write_text("data")
            Path(folder, "data").write_text("data")
            return f"{folder}/data"

        def read(path):
            return Path(path).read_text()  # fault: which the step 'download' wrote

        @agent.task
        def main(ctx: coordq.SyncContext):
            ctx.step("save", save)
            ctx.step("build", build)
            ctx.step("read", read, ctx.step("download", download))
            with ctx.workspace() as folder:
                ctx.step("keep", lambda: (folder / "kept").write_text("kept"))
                ctx.step("shell", lambda: subprocess.call(["touch", "made"], cwd=folder))
    """)


def test_commands_on_uvloop_and_the_folders_that_a_worker_skips() -> None:
    """An application may choose uvloop for its process."""
    pytest.importorskip("uvloop")
    rehearse_source("""
        import asyncio, uvloop
        asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())

        async def shell():
            process = await asyncio.create_subprocess_shell("touch a")  # fault: writes a in
            await process.wait()

        async def program():
            process = await asyncio.create_subprocess_exec("touch", "b")  # fault: writes b in
            await process.wait()

        def install():
            files = "env/pyvenv.cfg env/python node_modules/a notes.db-wal"
            subprocess.run(f"mkdir env node_modules; touch {files}", shell=True)

        @agent.task
        async def main(ctx: coordq.Context):
            for step in (shell, program, install):
                await ctx.step(step.__name__, step)
    """)


def test_files_are_notes_for_a_task_that_does_not_check_them() -> None:
    """`check_files=False` says that the files may be lost."""
    report = rehearse_source("""
        @agent.task(check_files=False)
        def main(ctx: coordq.SyncContext):
            ctx.step("save", lambda: Path("report.md").write_text("text"))
    """)

    assert report.ok
    assert [note.kind for note in report.notes] == ["file"]


def test_a_workspace_as_the_working_directory() -> None:
    """The task has no process of its own in a rehearsal, and may still enter its folder."""
    report = rehearse_source("""
        import contextlib

        @agent.task(isolation="process")
        def main(ctx: coordq.SyncContext):
            with ctx.workspace() as folder, contextlib.chdir(folder):
                ctx.step("save", lambda: Path("report.md").write_text("text"))
                ctx.sleep(60)
                return Path("report.md").read_text()
    """)

    assert (report.ok, report.result) == (True, "text")


def test_each_task_is_replayed_in_a_new_process() -> None:
    """The children are checked too. A timestamp in a result is only a note."""
    report = rehearse_source("""
        import datetime, uuid

        @agent.task  # fault: but the first run returned
        def another_result(ctx: coordq.SyncContext):
            ctx.step("work", lambda: 1)
            return f"run-{uuid.uuid4()}"

        @agent.task  # fault: differs from the first run
        def another_step(ctx: coordq.SyncContext):
            ctx.step(f"work {os.getpid()}", lambda: 1)

        @agent.task  # fault: FileExistsError
        def fails(ctx: coordq.SyncContext):
            Path("output").mkdir()
            ctx.step("work", lambda: 1)

        @agent.task
        def timed(ctx: coordq.SyncContext):
            ctx.step("work", lambda: 1)
            return {"finished": datetime.datetime.now().isoformat(), "elapsed": time.monotonic()}

        @agent.task
        def without_steps():
            return str(uuid.uuid4())

        @agent.task
        def main(ctx: coordq.SyncContext):
            for task in (another_result, another_step, fails, timed, without_steps):
                ctx.wait_for(ctx.spawn(task))
    """)

    assert report.unfinished == ""
    assert [note.kind for note in report.notes] == ["replay"]


def test_a_file_that_the_handler_reads_first_and_writes_last_is_named() -> None:
    """The advice about the time and random values would not help."""
    Path("settings.txt").write_text("unchanged")
    report = rehearse_source("""
        @agent.task
        def main(ctx: coordq.SyncContext):
            Path("settings.txt").read_text()
            notes = Path("notes.txt")
            earlier = notes.read_text() if notes.exists() else ""  # fault: reads notes.txt, which
            text = earlier + ctx.step("write", lambda: "more")
            notes.write_text(text)
            return text
    """)

    assert "random" not in str(report)
