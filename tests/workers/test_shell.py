"""Tests of workers/shell.py."""

import asyncio
import os
import sys
import textwrap
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from coordq import Context, Reject
from tests.waiting import wait_until
from tests.workers.conftest import LogRecorder, worker_module

pytestmark = pytest.mark.integration

shell = worker_module("shell")


def python(code: str) -> list[str]:
    return [sys.executable, "-u", "-c", textwrap.dedent(code)]


def run(ctx: Context, command: list[str], **options: Any) -> Any:
    return asyncio.run(shell.run(ctx, command, **options))


def test_run(ctx: Context, log: LogRecorder) -> None:
    """The output is in the log and in the result."""
    done = run(ctx, python("import sys; print('one'); print('two', file=sys.stderr)"))

    assert (done.exit_code, done.lines) == (0, 2)
    assert sorted(done.tail.split("\n")) == ["one", "two"]
    assert sorted(log.lines) == ["err: two", "one"]
    assert done.seconds > 0


def test_output_is_logged_at_once(ctx: Context, log: LogRecorder) -> None:
    """Users can follow a long command."""
    code = "import time; print('early'); time.sleep(600)"

    asyncio.run(cancelled_when(lambda: "early" in log.lines, shell.run(ctx, python(code))))


def test_failed_command(ctx: Context) -> None:
    """The error has the exit code and the last lines."""
    with pytest.raises(shell.CommandFailed, match=r"exit code 3: the disk is full"):
        run(ctx, python("import sys; print('the disk is full'); sys.exit(3)"))


def test_killed_command(ctx: Context) -> None:
    """The error has the signal."""
    with pytest.raises(shell.CommandFailed, match="SIGKILL"):
        run(ctx, python("import os; os.kill(os.getpid(), 9)"))


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (["/no/such/program"], "cannot be started"),
        (["/"], "cannot be started"),
    ],
)
def test_missing_programs_are_rejected(ctx: Context, command: list[str], said: str) -> None:
    """A retry would not help."""
    with pytest.raises(Reject, match=said):
        run(ctx, command)


def test_missing_folder_is_rejected(ctx: Context) -> None:
    """The error names the folder."""
    with pytest.raises(Reject, match="no folder '/no/such/folder'"):
        run(ctx, python(""), cwd="/no/such/folder")


def test_folder_of_a_command(ctx: Context, tmp_path: Path) -> None:
    """It is the argument `cwd`."""
    done = run(ctx, python("import os; print(os.getcwd())"), cwd=str(tmp_path))

    assert done.tail == str(tmp_path.resolve())


@pytest.mark.parametrize(
    ("entries", "command", "fine"),
    [
        (["uname -a"], ["uname", "-a"], True),
        (["uname"], ["uname", "-a"], False),
        (["make test"], ["make", "test", "deploy"], False),
        (["make *"], ["make", "docs/index.html"], True),
        (["make *"], ["make"], False),
        (["make *"], ["make", "a", "b"], False),
        *(
            (["make *"], ["make", word], False)
            for word in ("-fx", "CC=x", "@x", "+x", "h:x", "a b", "a\n", "")
        ),
        (["git log **"], ["git", "log"], True),
        (["git log **"], ["git", "push"], False),
        (["git log **"], ["git"], False),
        (["*", "**"], ["sh"], False),
        (["uname"], ["uname2"], False),
        (["git log **"], ["git", "log", "-1"], True),
        (["git log"], ["git", "push"], False),
        (["git log"], ["git"], False),
        (["git log"], ["git log"], False),
        (["make"], ["/usr/bin/make"], False),
        (["/usr/bin/make"], ["/usr/bin/make"], True),
        (["'my tool'"], ["my tool"], True),
        ([""], ["sh"], False),
        ([], ["sh"], False),
        (["uname"], [], False),
        (["uname"], [""], False),
        (["uname **"], ["uname", "a\0b"], False),
    ],
)
def test_allow_list(entries: list[str], command: list[str], *, fine: bool) -> None:
    """Entries are compared word by word."""
    allowed = shell.AllowList(entries)

    if fine:
        allowed.check(command)
    else:
        with pytest.raises(Reject):
            allowed.check(command)


def test_nothing_is_allowed_by_default(ctx: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error names the setting."""
    monkeypatch.delenv("COORDQ_SHELL_ALLOW", raising=False)
    task = next(iter(shell.shell_agent(name="bare").handlers.values())).fn

    with pytest.raises(Reject, match="COORDQ_SHELL_ALLOW is empty"):
        asyncio.run(task(ctx, ["uname"]))


def test_allow_list_from_the_environment(ctx: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    """Entries are separated by commas."""
    monkeypatch.setenv("COORDQ_SHELL_ALLOW", f"uname, {sys.executable} -u **")
    task = next(iter(shell.shell_agent(name="listed").handlers.values())).fn

    assert asyncio.run(task(ctx, python("print('ran')"))).tail == "ran"


def test_commands_do_not_run_in_a_shell(ctx: Context) -> None:
    """Variables and wildcards have no effect."""
    done = run(ctx, ["echo", "$HOME; uname", "*"])

    assert done.tail == "$HOME; uname *"


def test_settings_are_hidden_from_commands(ctx: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    """COORDQ_URL may contain a password."""
    monkeypatch.setenv("COORDQ_URL", "redis://:secret@nowhere")

    done = run(ctx, python("import os; print('COORDQ_URL' in os.environ)"))

    assert done.tail == "False"


def test_long_output_is_limited(ctx: Context, log: LogRecorder) -> None:
    """In the log and in the result."""
    done = run(ctx, python("print('x' * 5_000_000); [print(n) for n in range(5000)]"))

    assert done.lines == 5001
    assert done.tail.endswith("4998\n4999")
    assert len(log.lines) == shell.LOGGED_MAX + 1
    assert len(log.lines[0]) == shell.LINE_MAX


def test_invalid_text_in_the_output(ctx: Context) -> None:
    """Invalid bytes are replaced."""
    done = run(ctx, python(r"import sys; sys.stdout.buffer.write(b'a\xff\nb')"))

    assert done.tail == "a\ufffd\nb"


STUBBORN = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, {what})
if os.fork() == 0:
    signal.signal(signal.SIGTERM, {what})
os.write(1, b"%d\\n" % os.getpid())
time.sleep(600)
"""


@pytest.mark.parametrize("what", ["signal.SIG_DFL", "signal.SIG_IGN"])
def test_cancelling_ends_the_whole_process_group(
    ctx: Context, log: LogRecorder, monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    """Including children that ignore SIGTERM."""
    monkeypatch.setattr(shell, "GRACE_S", 2.0)  # also for the end of it to be noticed
    command = python(STUBBORN.format(what=what))

    asyncio.run(cancelled_when(lambda: len(log.lines) == 2, shell.run(ctx, command)))

    pids = [int(line) for line in log.lines]
    wait_until(lambda: not any(alive(pid) for pid in pids), what="the group to be gone")


def test_remaining_child_processes_are_ended(ctx: Context, log: LogRecorder) -> None:
    """They do not delay the end of the task."""
    code = """
    import os, time
    said, say = os.pipe()
    if os.fork() == 0:
        print(os.getpid()); os.write(say, b"!"); time.sleep(600)
    os.read(said, 1)
    """

    done = run(ctx, python(code))

    assert done.exit_code == 0
    pid = int(log.lines[0])
    wait_until(lambda: not alive(pid), what="the daemon to be gone")


async def cancelled_when(condition: Callable[[], bool], work: Awaitable[Any]) -> None:
    running = asyncio.ensure_future(work)
    async with asyncio.timeout(60):
        while not condition():
            assert not running.done()
            await asyncio.sleep(0.01)
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    stat = Path(f"/proc/{pid}/stat")
    try:
        return not stat.exists() or stat.read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def test_several_allow_lists() -> None:
    """Each has its own task name."""
    build = shell.shell_agent(["make test"], name="build")

    assert set(build.handlers) == {"build"}
    assert set(shell.agent.handlers) == {"shell"}


def test_commands_get_only_listed_variables(ctx: Context, monkeypatch: pytest.MonkeyPatch) -> None:
    """The name of a variable does not tell whether it has a password."""
    monkeypatch.setenv("DATABASE", "postgres://me:secret@db")
    monkeypatch.setenv("WANTED", "yes")
    monkeypatch.setenv("COORDQ_SHELL_ENV", "WANTED, NOT_SET")
    task = shell.shell_agent(["env"]).handlers["shell"].fn

    names = {line.partition("=")[0] for line in asyncio.run(task(ctx, ["env"])).tail.split("\n")}

    assert names - set(shell.INHERITED) == {"WANTED"}


def test_only_listed_folders_can_be_chosen(ctx: Context, tmp_path: Path) -> None:
    """With a Makefile of the producer, `make test` would run anything."""
    app = tmp_path.resolve() / "app"
    (app / "docs").mkdir(parents=True)
    (app / "link").symlink_to(tmp_path)
    task = shell.shell_agent(["pwd"], folders=[str(app)]).handlers["shell"].fn

    assert asyncio.run(task(ctx, ["pwd"], f"{app}/docs")).tail == f"{app}/docs"
    for cwd in (f"{app}/..", f"{app}/link", f"{app}2", "", "\0"):
        with pytest.raises(Reject, match="COORDQ_SHELL_FOLDERS"):
            asyncio.run(task(ctx, ["pwd"], cwd))


def test_the_folder_does_not_choose_the_program(ctx: Context, tmp_path: Path) -> None:
    """A relative path on the list means one file."""
    (tmp_path / "tool").symlink_to(sys.executable)

    with pytest.raises(Reject, match="cannot be started"):
        run(ctx, ["./tool"], cwd=str(tmp_path))


@pytest.mark.long
def test_a_single_folder_must_be_given_as_a_list() -> None:
    """Its characters would be the allowed folders, and "/" is one of them."""
    with pytest.raises(TypeError, match="give a list"):
        worker_module("shell").shell_agent(["ls"], folders="/srv")
