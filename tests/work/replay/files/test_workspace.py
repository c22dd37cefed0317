"""A replay finds in its workspace what the first run had there."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sqlite3
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr

import coordq
from coordq import Context, SyncContext
from coordq.errors import InvalidInput, InvalidOption, NotFound
from coordq.integrations.any_agent import durable_tool
from coordq.testing import FakeContext, check_replay, run_burst
from tests.waiting import wait_until, wait_until_async
from tests.work.replay.files.support import Tasks, Tree, append, error_of, sh, tree

pytestmark = pytest.mark.integration


@pytest.mark.quick
def test_a_replay_restores_every_kind_of_change(tasks: Tasks) -> None:
    commands = [
        "echo edited >> page; rm gone; mv old new; mkdir empty; echo 1 > 'süß \\ *'",
        "chmod 751 page; ln -s new/deep link; ln -s nowhere broken; echo 2 > $(printf 'caf\\351')",
        "rm -r new; echo file > new; chmod 400 new; rm link; mkdir link; ln new hard",
        "mkdir -p locked/in; echo 3 > locked/in/f; chmod 555 locked/in; touch -d 2001-02-03 locked",
        "cp -p page copy; tr e E < copy > page; touch -r copy page",  # Size and time stay the same.
    ]
    views: list[list[Tree]] = []
    ran = []

    def edit(folder: Path, command: str) -> None:
        ran.append(command)
        sh(folder, command)

    def handler(ctx: SyncContext) -> None:
        views.append([])
        with ctx.workspace() as folder:
            assert list(folder.iterdir()) == []
            sh(
                folder,
                "echo template > page; echo x > gone; mkdir -p old/deep; echo y > old/deep/y",
            )
            for command in commands:
                ctx.step("edit", edit, folder, command)
                views[-1].append(tree(folder))
                sh(folder, "echo handler >> log")
            ctx.wait_approval("continue")

    task = tasks.start(handler)
    assert list(tasks.disk.iterdir()) == []

    assert tasks.approve(task).state == "succeeded"
    assert views[1] == views[0]
    assert ran == commands
    assert list(tasks.disk.iterdir()) == []


@pytest.mark.quick
def test_a_failed_attempt_leaves_nothing_but_a_caught_error_keeps_its_files(tasks: Tasks) -> None:
    async def handler(ctx: Context) -> list[str]:
        def flaky(name: str) -> None:
            append(log, f"{name}{ctx.attempt}")
            if ctx.attempt == 1:
                raise ConnectionError

        def broken() -> None:
            append(log, "broken")
            raise ValueError

        async def outer() -> None:
            append(log, "outer")
            await ctx.step("first", append, log, "first")
            await ctx.step("second", flaky, "second")
            append(log, "end")

        async with ctx.workspace() as folder:
            log = folder / "log"
            await ctx.step("flaky", flaky, "flaky")
            with contextlib.suppress(ValueError):
                await ctx.step.options(max_attempts=1)("broken", broken)
            await ctx.step("outer", outer)
            await ctx.wait_approval("continue")
            return log.read_text().split()

    assert tasks.finish(handler) == ["flaky2", "broken", "outer", "first", "second2", "end"]


def test_a_tool_that_is_retried_starts_from_the_stored_files(tasks: Tasks) -> None:
    """Tools are otherwise retried within their run, which would keep the failed attempt's files."""

    @durable_tool(max_attempts=2)
    def flaky(path: str) -> None:
        attempt = coordq.current_context().attempt
        append(Path(path), str(attempt))
        if attempt == 1:
            raise ConnectionError

    def handler(ctx: SyncContext) -> str:
        with ctx.workspace() as folder:
            flaky(str(folder / "log"))
            return (folder / "log").read_text()

    assert tasks.finish(handler) == "2 "


@pytest.mark.parametrize(
    ("of_handler", "of_step", "expected"),
    [
        ("touch input", "rm input", ["old"]),
        ("rmdir old", "mkdir old; touch old/f", ["old", "old/f"]),
    ],
)
def test_a_step_may_undo_what_the_handler_has_just_done(
    tasks: Tasks, of_handler: str, of_step: str, expected: list[str]
) -> None:
    def handler(ctx: SyncContext) -> list[str]:
        with ctx.workspace() as folder:
            ctx.step("first", sh, folder, "mkdir old")
            sh(folder, of_handler)
            ctx.step("undo", sh, folder, of_step)
            ctx.wait_approval("continue")
            return sorted(tree(folder))

    assert tasks.finish(handler) == expected


@pytest.mark.parametrize("has_later_step", [True, False])
def test_what_a_background_process_writes_between_steps_is_kept(
    tasks: Tasks, *, has_later_step: bool
) -> None:
    builds = []

    def start_build(folder: Path) -> None:
        command = ["sh", "-c", "read go; echo built > app.js"]
        builds.append(subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE))

    def handler(ctx: SyncContext) -> list[str]:
        with ctx.workspace() as folder:
            ctx.step("start", start_build, folder)
            while builds:
                builds.pop().communicate(b"\n")
            if has_later_step:
                ctx.step("other", int)
            ctx.wait_approval("first")
            ctx.wait_approval("second")
            return list(tree(folder))

    assert tasks.finish(handler) == ["app.js"]


def test_only_changes_are_stored(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> None:
        with ctx.workspace(exclude=["cache", "*.tmp", "out/skip", "**/deep/"]) as folder:
            sh(folder, "echo token > secret; mkdir out")
            ctx.step("write", sh, folder, "echo a > a; echo b > out/b; echo c > .gitignore")
            ctx.step("read", sh, folder, "cat a out/b secret > /dev/null")
            ctx.step("excluded", sh, folder, "mkdir cache deep; touch cache/f out/x.tmp out/skip")
            ctx.step("edit", sh, folder, "echo out > .gitignore")
            (folder / "last").write_text("of the handler")

    task = tasks.start(handler)

    assert tasks.changed_files(task) == {"write": 3, "edit": 1, "<workspace> end": 1}
    expected = {"a": "a\n", "out/b": "b\n", ".gitignore": "out\n", "last": "of the handler"}
    assert tasks.stored_files(task) == expected


@pytest.mark.parametrize(
    ("pattern", "kept"),
    [
        ("out", []),
        ("out/", []),
        ("/out", ["src/out/f"]),
        ("./out", ["src/out/f"]),
        ("src/o*", ["out/f"]),
    ],
)
def test_a_slash_anchors_a_pattern(tasks: Tasks, pattern: str, kept: list[str]) -> None:
    def handler(ctx: SyncContext) -> None:
        with ctx.workspace(exclude=[pattern]) as folder:
            ctx.step("write", sh, folder, "mkdir -p out src/out; touch out/f src/out/f")

    assert list(tasks.stored_files(tasks.start(handler))) == kept


def test_a_link_to_a_shared_cache_does_not_change_when_others_link_it(tasks: Tasks) -> None:
    cached = Path("cached").resolve()
    cached.touch()

    def handler(ctx: SyncContext) -> None:
        with ctx.workspace() as folder:
            (folder / "installed").hardlink_to(cached)
            ctx.step("install elsewhere", Path("elsewhere").hardlink_to, cached)

    assert tasks.changed_files(tasks.start(handler)) == {}


def test_a_new_exclusion_deletes_no_stored_file(tasks: Tasks) -> None:
    exclude: list[str] = []

    def handler(ctx: SyncContext) -> None:
        with ctx.workspace(exclude=exclude) as folder:
            ctx.step("write", sh, folder, "echo a > report")
            ctx.wait_approval("continue")

    task = tasks.start(handler)
    exclude.append("report")

    assert tasks.stored_files(tasks.approve(task)) == {"report": "a\n"}


def test_saving_changes_nothing_and_leaves_out_pipes(tasks: Tasks) -> None:
    before = []

    def build(folder: Path) -> None:
        sh(folder, "git init -q .; echo a > a; git add a; mkfifo pipe")
        before.append(tree(folder))

    def handler(ctx: SyncContext) -> bool:
        with ctx.workspace() as folder:
            ctx.step("build", build, folder)
            return tree(folder) == before[0]

    task = tasks.start(handler)

    assert task.result is True
    (line,) = tasks.client.tasks.logs(task.id)
    assert "'pipe' in the workspace is not stored" in line


def test_a_virtual_environment_and_a_repository_work_after_a_replay(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> None:
        with ctx.workspace() as folder:
            ctx.step("venv", sh, folder, f"{sys.executable} -m venv --without-pip env")
            commit = "git -c user.name=a -c user.email=a@b commit -qm first"
            ctx.step("commit", sh, folder, f"git init -q .; git add --force .; {commit}")
            ctx.wait_approval("continue")
            sh(folder, 'env/bin/python -c ""; git fsck; test -z "$(git status --short)"')

    tasks.finish(handler)


def test_rewrites_within_one_tick_of_the_clock_are_seen(tasks: Tasks) -> None:
    def rewrite(path: Path, number: int) -> None:
        path.write_text(f"{number:03}")
        os.utime(path, ns=(0, 0))

    async def handler(ctx: Context) -> list[int]:
        seen = []
        async with ctx.workspace() as folder:
            for number in range(40):
                await ctx.step("rewrite", rewrite, folder / "file", number)
                seen.append(int((folder / "file").read_text()))
            await ctx.wait_approval("continue")
        return seen

    assert tasks.finish(handler) == list(range(40))


@pytest.mark.parametrize("journal_mode", ["delete", "wal"])
def test_a_database_that_the_handler_has_open_is_restored(tasks: Tasks, journal_mode: str) -> None:
    def handler(ctx: SyncContext) -> list[int]:
        with ctx.workspace() as folder, contextlib.closing(sqlite3.connect(folder / "db")) as db:
            db.executescript(f"pragma journal_mode={journal_mode}; create table t(n)")
            for number in range(3):
                script = f"insert into t values ({number})"  # noqa: S608 - a number
                ctx.step("insert", lambda text: bool(db.executescript(text)), script)
            ctx.wait_approval("continue")
            return [number for (number,) in db.execute("select n from t")]

    assert tasks.finish(handler) == [0, 1, 2]


def test_a_step_may_remove_the_folder_and_create_it_again(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> list[str]:
        with ctx.workspace() as folder:
            (folder / "template").touch()
            ctx.step("remove", sh, folder.parent, f"rm -r {folder}")
            ctx.step("create", sh, folder.parent, f"mkdir {folder}; touch {folder}/new")
            ctx.wait_approval("continue")
            return list(tree(folder))

    assert tasks.finish(handler) == ["new"]


# -- Parallel steps --------------------------------------------------------------------------------


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_step_that_is_cut_off_beside_another_one_is_named_in_the_log(
    tasks: Tasks, *, is_nested: bool
) -> None:
    async def handler(ctx: Context) -> list[str]:
        has_begun, has_finished = asyncio.Event(), asyncio.Event()

        async def slow() -> None:
            (folder / "slow").write_text("half")
            has_begun.set()
            if ctx.attempt == 1:
                await has_finished.wait()
                raise ConnectionError
            (folder / "slow").write_text("whole")
            has_begun.clear()

        async def quick() -> None:
            await has_begun.wait()
            (folder / "quick").write_text("done")

        async def run_quick() -> None:
            await ctx.step("quick", quick)
            has_finished.set()

        async def outer() -> None:
            if has_failed:  # Replay the inner step only when `slow` has written its file again.
                await wait_until_async(lambda: b"whole" in tree(folder).get("slow", ()))
            await run_quick()
            if not has_failed:
                has_failed.append(True)
                raise ConnectionError

        async with ctx.workspace() as folder:
            other = ctx.step("outer", outer) if is_nested else run_quick()
            await asyncio.gather(ctx.step("slow", slow), other)
            return [(folder / name).read_text() for name in ("quick", "slow")]

    has_failed: list[bool] = []
    task = tasks.start(handler)

    assert task.result == ["done", "whole"]
    warning = "warning: the step 'slow' runs again, and may find half-written files"
    assert any(warning in line for line in tasks.client.tasks.logs(task.id))


def test_branches_that_wait_in_parallel_keep_each_others_writes(tasks: Tasks) -> None:
    async def handler(ctx: Context) -> str:
        async def collect(name: str) -> None:
            await ctx.wait_signal(name)
            append(folder / "report", name)

        async with ctx.workspace() as folder:
            await ctx.step("plan", int)
            append(folder / "report", "title")
            await asyncio.gather(collect("slow"), collect("fast"))
            return (folder / "report").read_text()

    tasks.declare(handler)
    handle = tasks.client.tasks.enqueue("job", {})
    for name in ("fast", "slow"):
        run_burst(tasks.client, tasks.agent)
        assert tasks.client.tasks.signal(name) == 1

    assert tasks.run(handle.id).result == "title fast slow "


def test_a_step_outside_the_block_does_not_end_the_starting_point(tasks: Tasks) -> None:
    async def handler(ctx: Context) -> None:
        is_open, has_stepped = asyncio.Event(), asyncio.Event()

        async def other() -> None:
            await is_open.wait()
            await ctx.step("other", int)
            has_stepped.set()

        async def build() -> None:
            async with ctx.workspace() as folder:
                is_open.set()
                await has_stepped.wait()
                append(folder / "secret", "token")
                await ctx.step("write", append, folder / "file", "text")

        await asyncio.gather(other(), build())

    assert tasks.stored_files(tasks.start(handler)) == {"file": "text "}


def folder_of_task(ctx: SyncContext) -> Iterator[Path]:
    with ctx.workspace() as folder:
        yield folder


def test_a_dependency_may_open_the_workspace(tasks: Tasks) -> None:
    def handler(ctx: SyncContext, folder: Path = coordq.Depends(folder_of_task)) -> str:  # noqa: B008 - a marker
        ctx.step("write", append, folder / "file", "text")
        ctx.wait_approval("continue")
        return (folder / "file").read_text()

    assert tasks.finish(handler) == "text "


def test_a_tool_that_fails_after_a_parallel_step_is_named_in_the_log(tasks: Tasks) -> None:
    """The folder has no unstored changes then, so the tool could be retried within its run."""

    async def handler(ctx: Context) -> None:
        has_begun, has_finished = asyncio.Event(), asyncio.Event()

        @durable_tool(max_attempts=2)
        async def slow() -> None:
            append(folder / "slow", "half")
            has_begun.set()
            if ctx.attempt == 1:
                await has_finished.wait()
                raise ConnectionError

        async def run_quick() -> None:
            await ctx.step("quick", has_begun.wait)
            has_finished.set()

        async with ctx.workspace() as folder:
            await asyncio.gather(slow(), run_quick())

    assert "half-written files" in str(tasks.client.tasks.logs(tasks.start(handler).id))


def test_an_error_removes_the_folder_only_after_the_running_steps(tasks: Tasks) -> None:
    """The other branch must not go on without a folder, since the retry would skip its steps."""
    attempts = []

    async def handler(ctx: Context) -> list[str]:
        has_begun, has_failed = asyncio.Event(), asyncio.Event()

        async def slow() -> None:
            has_begun.set()
            await has_failed.wait()
            (folder / "slow").touch()

        async def work() -> None:
            await ctx.step("slow", slow)
            await ctx.step("next", sh, tasks.disk, f"touch {folder}/next || true")

        async def fail_once() -> None:
            attempts.append(ctx.attempt)
            if ctx.attempt == 1:
                await has_begun.wait()
                has_failed.set()
                raise ConnectionError

        async with ctx.workspace() as folder:
            await asyncio.gather(work(), fail_once())
            return sorted(tree(folder))

    assert tasks.finish(handler) == ["next", "slow"]
    assert attempts == [1, 2]


@pytest.mark.parametrize("is_async", [False, True])
def test_the_folder_stays_locked_while_a_cancelled_step_still_runs(
    tasks: Tasks, *, is_async: bool
) -> None:
    has_begun, may_end = threading.Event(), threading.Event()

    def hang() -> None:
        has_begun.set()
        may_end.wait(60)

    async def hang_in_thread() -> None:
        await asyncio.to_thread(hang)

    async def handler(ctx: Context) -> bool:
        async with ctx.workspace() as folder:
            step = asyncio.ensure_future(ctx.step("hang", hang_in_thread if is_async else hang))
            await wait_until_async(has_begun.is_set)
            step.cancel()
        exists = folder.exists()
        may_end.set()
        return exists

    assert tasks.finish(handler) is True
    wait_until(lambda: not list(tasks.disk.iterdir()))


def test_no_scan_runs_on_the_event_loop(tasks: Tasks, monkeypatch: pytest.MonkeyPatch) -> None:
    threads = set()
    scandir = os.scandir

    def spy(folder: Any) -> Any:
        if isinstance(folder, int):
            threads.add(threading.current_thread())
        return scandir(folder)

    async def handler(ctx: Context) -> bool:
        async with ctx.workspace() as folder:
            await ctx.step("write", append, folder / "file", "text")
        return threading.current_thread() in threads

    monkeypatch.setattr(os, "scandir", spy)

    assert tasks.finish(handler) is False
    assert threads


# -- Retries by hand, several blocks and tests -----------------------------------------------------


def test_a_retry_from_a_step_drops_the_files_of_the_later_steps(tasks: Tasks) -> None:
    version = ["old"]

    def handler(ctx: SyncContext) -> str:
        with ctx.workspace() as folder:
            for key in ("plan", "draft", "review"):
                ctx.step(
                    key, sh, folder, f"echo {key} {version[0]} | tee -a log > {key}.{version[0]}"
                )
            return (folder / "log").read_text()

    task = tasks.start(handler)
    version[0] = "new"
    tasks.client.tasks.retry(task.id, from_step="draft")
    task = tasks.run(task.id)

    assert task.result == "plan old\ndraft new\nreview new\n"
    assert set(tasks.stored_files(task)) == {"log", "plan.old", "draft.new", "review.new"}


def test_a_retry_by_hand_drops_the_files_of_the_failed_step(tasks: Tasks) -> None:
    commands = ["echo bad >> log; false", "echo good >> log"]

    def handler(ctx: SyncContext) -> str:
        with ctx.workspace() as folder:
            ctx.step("write", lambda: sh(folder, commands.pop(0)))
            return (folder / "log").read_text()

    task = tasks.start(handler, max_attempts=1)
    assert tasks.stored_files(task) == {"log": "bad\n"}
    tasks.client.tasks.retry(task.id)

    assert tasks.run(task.id).result == "good\n"


def test_each_block_starts_empty_even_after_a_checkpoint(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> list[list[str]]:
        seen = ctx.state or []
        for name in "abc"[len(seen) :]:
            with ctx.workspace() as folder:
                ctx.step(name, sh, folder, f"touch {name}")
                ctx.wait_approval(name)
                seen.append(list(tree(folder)))
            ctx.checkpoint(seen)
        return list(seen)

    assert tasks.finish(handler) == [["a"], ["b"], ["c"]]


@pytest.mark.quick
@pytest.mark.parametrize("is_async", [False, True])
def test_a_fake_context_restores_the_files_for_a_retry(tasks: Tasks, *, is_async: bool) -> None:
    agent = coordq.Agent("fake")

    def flaky(path: Path) -> None:
        attempt = coordq.current_context().attempt
        append(path, f"flaky{attempt}")
        if attempt == 1:
            raise ConnectionError

    @agent.task
    def blocking(ctx: SyncContext) -> str:
        with ctx.workspace() as folder:
            ctx.step("first", append, folder / "log", "first")
            ctx.step("flaky", flaky, folder / "log")
            return (folder / "log").read_text()

    @agent.task
    async def awaiting(ctx: Context) -> str:
        async with ctx.workspace() as folder:
            await ctx.step("first", append, folder / "log", "first")
            await ctx.step("flaky", flaky, folder / "log")
            return (folder / "log").read_text()

    result = asyncio.run(awaiting(FakeContext())) if is_async else blocking(FakeContext())

    assert result == "first flaky2 "
    assert list(tasks.disk.iterdir()) == []


def test_a_saved_journal_has_the_files_without_secret_arguments(
    tasks: Tasks, tmp_path: Path
) -> None:
    seen = []
    agent = tasks.agent = coordq.Agent("files")

    @agent.task
    def job(ctx: SyncContext, token: SecretStr) -> None:
        with ctx.workspace() as folder:
            ctx.step("write", append, folder / "config", f"token={token.get_secret_value()}")
            seen.append((folder / "config").read_text())
            ctx.wait_approval("continue")

    task = tasks.run(tasks.client.tasks.enqueue("job", {"token": "hunter2-hunter2"}).id)
    tasks.client.tasks.journal(task.id).save(tmp_path / "journal.json")
    check_replay(tmp_path / "journal.json", agent)

    assert seen == ["token=hunter2-hunter2 ", "token=********** "]


# -- The path and the starting point ---------------------------------------------------------------


def waits_with_a_file(ctx: SyncContext) -> list[str]:
    with ctx.workspace() as folder:
        ctx.step("write", sh, folder, "touch file")
        ctx.wait_approval("continue")
        return [str(path) for path in folder.iterdir()]


def test_the_folder_is_in_the_temporary_folder_by_default(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COORDQ_WORKSPACE_DIR")

    task = tasks.approve(tasks.start(waits_with_a_file))

    temporary = Path(tempfile.gettempdir()).resolve()
    assert task.result == [f"{temporary}/coordq-workspace-{task.id}/files/file"]


@pytest.mark.parametrize("cure", ["the old path", "resume"])
def test_a_replay_at_another_path_is_held(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cure: str
) -> None:
    task = tasks.start(waits_with_a_file)
    monkeypatch.setenv("COORDQ_WORKSPACE_DIR", str(tmp_path / "other"))

    task = tasks.approve(task)

    assert task.held
    assert f"files-missing: The task's workspace was at {tasks.disk}" in error_of(task)
    check_replay(tasks.client.tasks.journal(task.id), tasks.agent)
    if cure == "resume":
        tasks.client.tasks.resume(task.id)
    else:
        monkeypatch.setenv("COORDQ_WORKSPACE_DIR", str(tasks.disk))
    (path,) = tasks.run(task.id).result
    assert path.startswith(os.environ["COORDQ_WORKSPACE_DIR"])


@pytest.mark.parametrize("command", ["touch $RUN/article", "rm $RUN/old"])
def test_a_starting_point_needs_the_folders_that_steps_have_written_into(
    tasks: Tasks, command: str
) -> None:
    names = ["run1", "run2", "run3"]

    def handler(ctx: SyncContext) -> list[str]:
        name = names.pop(0)
        with ctx.workspace() as folder:
            sh(folder, f"mkdir {name}; touch {name}/old")
            ctx.step("write", sh, folder, command.replace("$RUN", name))
            ctx.wait_approval("continue")
            return sorted(tree(folder))

    task = tasks.approve(tasks.start(handler))

    if command.startswith("rm"):
        assert task.result == ["run2", "run2/old"]
        return
    assert task.held
    assert "files-missing: Stored changes write into the folder 'run1'" in error_of(task)
    tasks.client.tasks.resume(task.id)
    assert "run1/article" in tasks.run(task.id).result


# -- Mistakes --------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_caught", [False, True])
def test_changing_into_the_folder_needs_isolation(tasks: Tasks, *, is_caught: bool) -> None:
    project = Path.cwd()

    def handler(ctx: SyncContext) -> None:
        with ctx.workspace() as folder:
            with contextlib.suppress(Exception) if is_caught else contextlib.nullcontext():
                os.chdir(folder)
            ctx.step("write", sh, Path(), "touch file")

    task = tasks.start(handler)

    assert (task.state, task.attempt) == ("failed", 1)
    assert 'Declare the task with isolation="process"' in error_of(task)
    assert Path.cwd() == project
    assert tree(project) == {}


def in_step(ctx: SyncContext) -> None:
    ctx.step("outer", lambda: ctx.workspace().__enter__())


def nested(ctx: SyncContext) -> None:
    with ctx.workspace(), ctx.workspace():
        pass


def with_checkpoint(ctx: SyncContext) -> None:
    with ctx.workspace():
        ctx.checkpoint(1)


def with_continue_as_new(ctx: SyncContext) -> None:
    with ctx.workspace():
        ctx.continue_as_new()


async def without_async(ctx: Context) -> None:
    with ctx.workspace():
        pass


def with_async(ctx: SyncContext) -> None:
    asyncio.run(ctx.workspace().__aenter__())


async def outliving_the_block(ctx: Context) -> None:
    has_ended = asyncio.Event()

    async def late() -> None:
        await has_ended.wait()
        await ctx.step("late", int)

    async with asyncio.TaskGroup() as group:
        async with ctx.workspace():
            group.create_task(late())
        has_ended.set()


@pytest.mark.parametrize(
    ("handler", "message"),
    [
        (in_step, "ctx.workspace cannot be called inside the step 'outer'"),
        (nested, "A task has one workspace at a time"),
        (with_checkpoint, "ctx.checkpoint cannot be called inside ctx.workspace"),
        (with_continue_as_new, "ctx.continue_as_new cannot be called inside ctx.workspace"),
        (without_async, "has to write `async with ctx.workspace()`"),
        (with_async, "has to write `with ctx.workspace()`"),
        (outliving_the_block, "The step 'late' cannot start, because its `ctx.workspace` block"),
    ],
)
def test_a_misplaced_call_fails_the_task_at_once(
    tasks: Tasks, handler: Callable[..., Any], message: str
) -> None:
    task = tasks.start(handler)

    assert (task.state, task.attempt) == ("failed", 1)
    assert message in error_of(task)
    assert list(tasks.disk.iterdir()) == []


@pytest.mark.parametrize("exclude", ["node_modules", [Path("a")], None])
def test_exclude_takes_a_list_of_patterns(exclude: Any) -> None:
    with pytest.raises(InvalidOption, match="give a list of patterns"):
        FakeContext().workspace(exclude=exclude)


def test_files_are_saved_only_to_a_new_folder(tasks: Tasks, tmp_path: Path) -> None:
    def without_files(ctx: SyncContext) -> None:
        with ctx.workspace():
            ctx.step("nothing", int)

    save_files = tasks.client.tasks.save_files
    with pytest.raises(InvalidInput, match="File exists"):
        save_files(tasks.start(waits_with_a_file).id, tmp_path)
    with pytest.raises(NotFound, match="has no stored files"):
        save_files(tasks.start(without_files).id, tmp_path / "new")
    assert not (tmp_path / "new").exists()
