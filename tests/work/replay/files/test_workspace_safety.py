"""A workspace harms nothing outside it, and never loses a change silently."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import fcntl
import json
import os
import stat
import subprocess
import sys
import zlib
from pathlib import Path

import pytest

import coordq
from coordq import Context, SyncContext
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.errors import UnrecognizedData
from coordq.testing import InProcessWorker, check_replay, run_burst
from tests.waiting import wait_until
from tests.work.replay.files.support import Tasks, error_of, sh, tree

pytestmark = pytest.mark.integration


@pytest.fixture
def outside(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with the file `key`, which shell commands know as $OUTSIDE."""
    folder = tmp_path / "outside"
    folder.mkdir()
    (folder / "key").write_text("secret")
    monkeypatch.setenv("OUTSIDE", str(folder))
    return folder


def waits_with_a_file(ctx: SyncContext) -> list[str]:
    with ctx.workspace() as folder:
        ctx.step("write", sh, folder, "touch file")
        ctx.wait_approval("continue")
        return [oct(path.lstat().st_mode) for path in folder.iterdir()]


@pytest.mark.quick
def test_links_never_lead_out_of_the_folder(tasks: Tasks, outside: Path) -> None:
    starting_points = [
        "mkdir old; touch old/key",
        "ln -s $OUTSIDE sub; ln -s $OUTSIDE old; ln -s $OUTSIDE/key file; ln $OUTSIDE/key hard",
    ]

    def handler(ctx: SyncContext) -> list[str]:
        with ctx.workspace() as folder:
            sh(folder, starting_points.pop(0))
            ctx.step("links", sh, folder, "ln -s $OUTSIDE door; ln -s . loop")
            ctx.step("files", sh, folder, "mkdir sub; echo new | tee sub/key file hard; rm old/key")
            ctx.wait_approval("continue")
            return [(folder / name).read_text() for name in ("sub/key", "file", "hard", "door/key")]

    before = tree(outside)
    task = tasks.approve(tasks.start(handler))

    assert task.result == ["new\n", "new\n", "new\n", "secret"]
    assert tasks.changed_files(task)["links"] == 2
    assert tree(outside) == before


def test_a_link_in_place_of_the_folder_fails_the_task(tasks: Tasks, outside: Path) -> None:
    def handler(ctx: SyncContext) -> None:
        with ctx.workspace() as folder:
            ctx.step("swap", sh, outside, f"rmdir {folder}; ln -s $OUTSIDE {folder}")

    before = tree(outside)

    assert "workspace-unusable" in error_of(tasks.start(handler))
    assert tree(outside) == before


def forge(tasks: Tasks, task_id: str, listing: list[list[object]]) -> None:
    """Replaces the files that the step `write` has stored. Each has the content `evil`."""
    engine = tasks.client.engine
    shard = shard_of(task_id)
    key = keys.journal(keys.root(engine.namespace, shard), task_id)
    header, body = engine.execute(shard, "HGET", key, "2").split(b"\n")
    rows = [[path, mode, 0, path == "claims to be a folder", 4] for path, mode in listing]
    data = zlib.compress(json.dumps(rows).encode() + b"\n" + b"evil" * len(rows))
    fields = json.loads(header)
    fields["changes"]["data"] = base64.b64encode(data).decode()
    engine.execute(shard, "HSET", key, "2", json.dumps(fields).encode() + b"\n" + body)


@pytest.mark.parametrize(
    ("path", "mode"),
    [
        ("../../../outside/key", stat.S_IFREG | 0o644),
        ("{outside}/key", stat.S_IFREG | 0o644),
        ("..", 0),
        ("a\0b", stat.S_IFREG | 0o644),
        ("claims to be a folder", stat.S_IFREG | 0o644),
        ("device", stat.S_IFCHR | 0o666),
    ],
)
def test_a_forged_path_is_rejected(tasks: Tasks, outside: Path, path: str, mode: int) -> None:
    before = tree(outside)
    task = tasks.start(waits_with_a_file, max_attempts=1)
    forge(tasks, task.id, [[path.format(outside=outside), mode]])

    with pytest.raises(UnrecognizedData):
        tasks.client.tasks.save_files(task.id, tasks.disk / "a" / "b")

    assert "workspace-unusable" in error_of(tasks.approve(task))
    assert not (tasks.disk / "a" / "b").exists()
    assert tree(outside) == before


def test_a_forged_entry_cannot_write_through_its_own_link_or_set_the_user_id(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> list[str]:
        with ctx.workspace() as folder:
            (folder / "evil").mkdir()
            ctx.step("write", sh, folder, "touch file")
            ctx.wait_approval("continue")
            return [oct((folder / "file").stat().st_mode)]

    through_link, with_user_id = tasks.start(handler), tasks.start(handler)
    forge(tasks, through_link.id, [["link", stat.S_IFLNK], ["link/file", stat.S_IFREG]])
    forge(tasks, with_user_id.id, [["file", stat.S_IFREG | stat.S_ISUID | 0o755]])

    assert tasks.approve(through_link).held
    assert tasks.approve(with_user_id).result == ["0o100755"]


def test_other_users_cannot_read_the_folder(tasks: Tasks) -> None:
    def handler(ctx: SyncContext) -> int:
        with ctx.workspace() as folder:
            return stat.S_IMODE(folder.parent.stat().st_mode)

    assert tasks.finish(handler) == 0o700


@pytest.mark.parametrize("prepared", ["link", "file", "folder of another user"])
def test_a_path_that_somebody_has_prepared_is_rejected(
    tasks: Tasks, outside: Path, prepared: str
) -> None:
    task = tasks.start(waits_with_a_file, max_attempts=1)
    path = tasks.disk / f"coordq-workspace-{task.id}"
    if prepared == "link":
        path.symlink_to(outside)
    elif prepared == "file":
        path.touch()
    elif os.geteuid() == 0:
        path.mkdir()
        os.chown(path, 65534, 65534)
    else:
        pytest.skip("only root can create a folder for another user")
    before = tree(tasks.disk), tree(outside)

    assert "is not a folder of this user" in error_of(tasks.approve(task))
    assert (tree(tasks.disk), tree(outside)) == before


@pytest.mark.long
def test_a_task_waits_while_an_earlier_run_has_its_folder(tasks: Tasks) -> None:
    task = tasks.start(waits_with_a_file, max_attempts=1)
    path = tasks.disk / f"coordq-workspace-{task.id}"
    (path / "files").mkdir(parents=True)
    (path / "files" / "of the earlier run").touch()
    descriptor = os.open(path, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    tasks.client.tasks.approve(task.id)

    with InProcessWorker(tasks.client, tasks.agent):
        wait_until(lambda: "an earlier run of this task" in str(tasks.client.tasks.logs(task.id)))
        assert (path / "files" / "of the earlier run").exists()
        os.close(descriptor)
        assert len(tasks.client.tasks.result(task.id, timeout=60)) == 1


def test_a_worker_removes_only_the_folders_of_dead_workers(tasks: Tasks, outside: Path) -> None:
    dead, alive, link = (tasks.disk / f"coordq-workspace-{coordq.new_id()}" for _ in range(3))
    other = tasks.disk / "coordq-workspace-notes"
    sh(tasks.disk, f"mkdir -p {dead}/files/deep {alive} {other}; ln -s $OUTSIDE {dead}/files/door")
    link.symlink_to(outside)
    descriptor = os.open(alive, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    tasks.declare(waits_with_a_file)

    run_burst(tasks.client, tasks.agent)
    wait_until(lambda: not dead.exists())
    os.close(descriptor)

    assert set(tasks.disk.iterdir()) == {alive, other, link}
    assert list(tree(outside)) == ["key"]


READ_ONLY_FOLDERS = """
import os, subprocess, coordq
from coordq.testing import FakeContext

agent = coordq.Agent("modes")

def sh(folder, command):
    subprocess.run(["sh", "-ec", command], cwd=folder, check=True)

@agent.task
def job(ctx, last):
    with ctx.workspace() as folder:
        sh(folder, "echo 0 > unchanged; chmod 0 unchanged")  # Reading it would fail.
        ctx.step("create", sh, folder, "mkdir a; echo 1 > a/f; touch a/old; chmod a-w a/f a")
        ctx.step("edit", sh, folder, "chmod u+w a a/f; echo 2 > a/f; rm a/old; chmod u-w a a/f")
        ctx.step("retried", lambda: 1 / (ctx.attempt - 1))
        sh(folder, "echo $(ls a; cat a/f; ls -ld a | cut -c 1-4)")
        ctx.step("last", sh, folder, last)

job(FakeContext(), "true")  # This imports all modules, which the other user may be unable to read.
if os.geteuid() == 0:
    os.setuid(65534)
ctx = FakeContext()
try:
    job(ctx, "mkdir -p hidden/in; chmod 0 hidden")
except coordq.CoordqError as error:
    print(error.code, "Permission denied" in str(error))
print([name for name in os.listdir("/tmp") if ctx.task_id in name])
"""


def test_read_only_folders_work_for_a_user_who_is_not_root() -> None:
    """An unchanged file is never read. An unreadable folder fails, since saving changes no mode."""
    environment = os.environ | {"COORDQ_WORKSPACE_DIR": "/tmp"}
    command = [sys.executable, "-c", READ_ONLY_FOLDERS]

    printed = subprocess.check_output(command, env=environment, text=True).splitlines()

    assert printed == [*["f 2 dr-x"] * 2, "workspace-unusable True", "[]"]


# -- Large changes ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("command", "largest", "cure"),
    [
        ("head -c 2000000 /dev/urandom > video.bin", "'video.bin'", "COORDQ_BLOB_URL"),
        ("dd if=/dev/null of=disk.img bs=1 seek=5000000000", "'disk.img'", "exclude"),
        (
            "mkdir -p app/lib; for n in 1 2 3 4; do head -c 500000 /dev/urandom > app/lib/$n; done",
            "'app/lib'",
            "exclude",
        ),
    ],
)
def test_changes_that_cannot_be_stored_fail_the_task_even_if_the_error_is_caught(
    tasks: Tasks, command: str, largest: str, cure: str
) -> None:
    def handler(ctx: SyncContext) -> None:
        with contextlib.suppress(Exception), ctx.workspace() as folder:
            with contextlib.suppress(Exception):
                ctx.step("download", sh, folder, f"echo small > notes; {command}")
            ctx.step("later", int)

    task = tasks.start(handler)

    assert (task.state, task.attempt) == ("failed", 1)
    assert error_of(task).startswith("files-too-large: The files that step 'download' has changed")
    assert f"The largest part is {largest}." in error_of(task)
    assert cure in error_of(task)
    assert [step.key for step in tasks.client.tasks.steps(task.id)] == ["<workspace>"]


def test_large_changes_go_to_the_blob_store_of_their_task(
    tasks: Tasks, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blobs = tmp_path / "blobs"
    blobs.mkdir()
    monkeypatch.setenv("COORDQ_BLOB_URL", str(blobs))
    content = os.urandom(1_500_000).hex()
    seen = []

    async def handler(ctx: Context) -> None:
        async with ctx.workspace() as folder:
            await ctx.step("download", (folder / "video").write_text, content)
            seen.append(await asyncio.to_thread((folder / "video").read_text) == content)
            await ctx.wait_approval("continue")

    task = tasks.approve(tasks.start(handler))
    check_replay(tasks.client.tasks.journal(task.id), tasks.agent)

    assert seen == [True, True, True]
    assert tasks.stored_files(task) == {"video": content}
    (blob,) = (path for path in blobs.rglob("*") if path.is_file())
    assert blob.name.startswith(task.id)  # That is how the sweep deletes it with its task.
