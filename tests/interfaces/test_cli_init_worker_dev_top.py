"""Tests of `coordq fleet init`, `worker`, `dev` and `top`, some of them on a terminal."""

from __future__ import annotations

import fcntl
import json
import os
import pty
import select
import signal
import struct
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordq import Client
from coordq.base.clock import monotonic
from coordq.fleet.supervisor.calls import SupervisorInfo, get_leader
from tests.fixtures.commands import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

HELLO = """
from coordq import Agent

agent = Agent("hello")


@agent.task
async def hello() -> str:
    return "{}"
"""
COORDQ = [sys.executable, "-m", "coordq"]


def _take_terminal() -> None:
    """Make stdin the controlling terminal, so that Ctrl-C works."""
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


class Screen:
    """Runs a command on its own terminal."""

    def __init__(
        self, words: list[str], environment: dict[str, str], *, columns: int = 100
    ) -> None:
        self.shown = ""
        ours, theirs = pty.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 40, columns, 0, 0))
        self._terminal = ours
        self.process = subprocess.Popen(
            [*COORDQ, *words],
            env={**os.environ, **environment, "TERM": "xterm"},
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
            preexec_fn=_take_terminal,  # noqa: PLW1509 - nothing else runs in this process
        )
        os.close(theirs)

    def read(self, *, within: float = 0.05) -> str:
        """All output so far."""
        while select.select([self._terminal], [], [], within)[0]:
            try:
                data = os.read(self._terminal, 65536)
            except OSError:  # it has ended
                break
            if not data:
                break
            self.shown += data.decode(errors="replace")
        return self.shown

    def wait_for(self, text: str) -> None:
        """Wait until the output contains `text`."""
        wait_until(lambda: text in self.read(), what=f"{text!r} in {self.shown!r}")

    def press(self, key: str) -> None:
        os.write(self._terminal, key.encode())

    def wait(self) -> int:
        """Wait for the end of the command and return its exit code."""
        deadline = monotonic() + 60
        while self.process.poll() is None:
            self.read()
            assert monotonic() < deadline, self.shown
        self.read()
        return self.process.returncode

    def close(self) -> None:
        """End the command if it still runs."""
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        os.close(self._terminal)


@pytest.fixture
def screen(shell: Shell) -> Iterator[Callable[..., Screen]]:
    """`screen("top")` runs the command on a terminal."""
    screens: list[Screen] = []

    def start(*words: str, columns: int = 100, **environment: str) -> Screen:
        screens.append(Screen(list(words), {**shell.environment, **environment}, columns=columns))
        return screens[-1]

    yield start
    for one in screens:
        one.close()


@contextmanager
def running(words: list[str], shell: Shell, folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Run a command until the end of the block."""
    process = subprocess.Popen(
        [*COORDQ, *words],
        env={**os.environ, **shell.environment, "COORDQ_DASHBOARD_PORT": "0"},
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        yield process
    finally:
        if process.poll() is None:
            process.terminate()
        process.communicate(timeout=60)


@pytest.mark.quick
def test_init_creates_workers_and_readme(shell: Shell, tmp_path: Path) -> None:
    """The README and the output say how to start."""
    result = shell("fleet", "init", str(tmp_path / "shop"))

    assert result.exit_code == 0
    assert [file.name for file in (tmp_path / "shop/workers").iterdir()] == ["echo.py"]
    assert "coordq dev" in (tmp_path / "shop" / "README.md").read_text()
    assert "coordq dev" in result.stdout


@pytest.mark.quick
def test_init_creates_a_valid_fleet_file(shell: Shell, tmp_path: Path) -> None:
    """For any name of the folder."""
    shell("fleet", "init", str(tmp_path / "my shop: new"))
    seen = shell.json("fleet", "up", str(tmp_path / "my shop: new" / "fleet.toml"), "--check")

    assert seen["name"] == "my-shop--new"
    assert [group["name"] for group in seen["groups"]] == ["default", "supervisor"]


@pytest.mark.quick
def test_init_overwrites_nothing(shell: Shell, tmp_path: Path) -> None:
    """It refuses before it writes any file."""
    (tmp_path / "README.md").write_text("mine")
    result = shell("fleet", "init", str(tmp_path))

    assert result.exit_code == 5
    assert "exists already" in result.stderr
    assert (tmp_path / "README.md").read_text() == "mine"
    assert not (tmp_path / "workers").exists()


@pytest.mark.quick
def test_init_needs_a_writable_folder(shell: Shell, tmp_path: Path) -> None:
    """The exit code is 2."""
    (tmp_path / "file").write_text("")

    assert shell("fleet", "init", str(tmp_path / "file")).exit_code == 2
    assert shell("fleet", "init", "/proc/nowhere").exit_code == 2


@pytest.mark.long
def test_a_ready_made_agent_runs_from_the_package(shell: Shell, tmp_path: Path) -> None:
    """A project has no copy of it, which would never get a fix."""
    task_id = shell.line("enqueue", "shell", 'command=["echo", "hi"]')
    subprocess.run(
        [*COORDQ, "worker", "coordq.workers.shell", "--burst"],
        env={**os.environ, **shell.environment, "COORDQ_SHELL_ALLOW": "echo hi"},
        cwd=tmp_path,
        timeout=120,
        check=True,
    )

    assert shell.json("show", task_id)["state"] == "succeeded"


def test_worker_runs_a_task(shell: Shell, tmp_path: Path) -> None:
    """After `init` and `enqueue`."""
    shell("fleet", "init", str(tmp_path))
    task_id = shell.line("enqueue", "echo", "text=hi")
    done = subprocess.run(
        [*COORDQ, "worker", "--burst", "--lease", "6s", "--label", "a=b", "--zone", "rack-1"],
        env={**os.environ, **shell.environment, "COORDQ_DASHBOARD_PORT": "0"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )

    assert done.returncode == 0, done.stderr
    assert shell.line("result", task_id) == "hi"


@pytest.mark.quick
def test_worker_needs_targets(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The default is ./workers."""
    monkeypatch.chdir(tmp_path)
    result = shell("worker")

    assert result.exit_code == 2
    assert "no ./workers here" in result.stderr


@pytest.mark.long
def test_worker_with_broken_targets(shell: Shell, tmp_path: Path) -> None:
    """The exit code is 1, and the traceback begins in the application."""
    (tmp_path / "bad.py").write_text("import no_such_module\n")
    done = subprocess.run(
        [*COORDQ, "worker", "bad.py"],
        env={**os.environ, **shell.environment, "COORDQ_DASHBOARD_PORT": "0"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )

    assert done.returncode == 1
    assert "no_such_module" in done.stderr
    assert 'bad.py", line 1' in done.stderr
    assert "importlib" not in done.stderr


@pytest.mark.long
def test_dev_starts_and_ends_all_processes(shell: Shell, client: Client, tmp_path: Path) -> None:
    """Ctrl-C leaves nothing behind."""
    shell("fleet", "init", str(tmp_path))
    with running(["dev"], shell, tmp_path) as process:
        (worker,) = wait_until(client.workers.list, what="dev's worker")
        (supervisor,) = wait_until(lambda: supervisors(client), what="its supervisor")
        assert shell.line("enqueue", "echo", "text=hi", "--wait", "--wait-timeout", "60s") == "hi"
        os.kill(process.pid, signal.SIGINT)
        assert process.wait(60) == 130

    assert (client.workers.list(), supervisors(client)) == ([], ())
    for info in (worker.info, supervisor.info):
        with pytest.raises(ProcessLookupError):
            os.kill(info["pid"], 0)


def supervisors(client: Client) -> tuple[SupervisorInfo, ...]:
    """The running supervisors."""
    return client.engine.run(get_leader()).supervisors


@pytest.mark.long
def test_dev_reloads_changed_files(shell: Shell, tmp_path: Path) -> None:
    """The next task runs the new code."""
    source = tmp_path / "workers" / "hello.py"
    source.parent.mkdir()
    source.write_text(HELLO.format("old"))
    with running(["dev"], shell, tmp_path):
        assert shell.line("enqueue", "hello", "--wait", "--wait-timeout", "60s") == "old"
        source.write_text(HELLO.format("new"))
        wait_until(
            lambda: shell("enqueue", "hello", "--wait-timeout", "20s").stdout == "new\n", within=120
        )


@pytest.mark.long
def test_dev_reloads_after_an_error(shell: Shell, client: Client, tmp_path: Path) -> None:
    """A broken file does not end it; SIGTERM does."""
    source = tmp_path / "hello.py"
    source.write_text("from coordq import Agnet\n")
    with running(["dev", "hello.py"], shell, tmp_path) as process:
        said = process.stdout
        assert said is not None
        wait_until(lambda: "Agnet" in said.readline())
        source.write_text(HELLO.format("hello"))
        wait_until(lambda: any(w.info["agents"] for w in client.workers.list()))
        process.terminate()
        assert process.wait(60) == 130

    assert client.workers.list() == []


@pytest.mark.quick
def test_dev_refuses_missing_targets(shell: Shell) -> None:
    """A reload cannot help."""
    result = shell("dev", "no_such.py")

    assert result.exit_code == 2
    assert "'no_such.py'" in result.stderr


@pytest.mark.long
def test_dev_shows_a_live_view(
    screen: Callable[..., Screen], shell: Shell, client: Client, tmp_path: Path
) -> None:
    """With the output of the worker above it; q ends it."""
    shell("fleet", "init", str(tmp_path))
    view = screen("dev", str(tmp_path / "workers"), COORDQ_DASHBOARD_PORT="0")
    wait_until(client.workers.list, what="dev's worker")
    shell.line("enqueue", "echo", "text=hi", "--wait")
    view.wait_for("ended:")
    view.wait_for("started: pid")
    view.press("q")

    assert view.wait() == 0
    assert client.workers.list() == []


def test_top_is_live_on_a_terminal(screen: Callable[..., Screen], client: Client) -> None:
    """It shows changes until q."""
    client.tasks.enqueue("echo", {}, queue="mail")
    view = screen("top", "--interval", "100ms")
    view.wait_for("mail")
    client.tasks.enqueue("echo", {}, queue="parcels")
    view.wait_for("parcels")
    view.press("q")

    assert view.wait() == 0


def test_ctrl_c_ends_top(screen: Callable[..., Screen], client: Client) -> None:
    """The exit code is 130, and the cursor is visible again."""
    client.tasks.enqueue("echo", {}, queue="mail")
    view = screen("top")
    view.wait_for("mail")
    view.press("\x03")

    assert view.wait() == 130
    assert "Traceback" not in view.shown
    assert "\x1b[?25h" in view.shown


@pytest.mark.long
@pytest.mark.parametrize(
    ("answer", "left", "code"), [("y\n", 0, 0), ("n\n", 1, 1), ("\x03", 1, 130)]
)
def test_confirmation_on_a_terminal(
    screen: Callable[..., Screen], client: Client, answer: str, left: int, code: int
) -> None:
    """Only yes continues."""
    client.tasks.enqueue("echo", {}, queue="mail")
    view = screen("queue", "purge", "mail")
    view.wait_for("Cancel the 1 ready, scheduled and held")
    view.press(answer)

    assert view.wait() == code
    assert client.queues.get("mail").ready == left


def test_tables_on_a_terminal_have_colours(
    screen: Callable[..., Screen], dead_letter: Callable[..., str]
) -> None:
    """NO_COLOR turns them off. Ids are never cut."""
    task_id = dead_letter()
    coloured, plain = screen("list"), screen("list", columns=40, NO_COLOR="1")

    assert (coloured.wait(), plain.wait()) == (0, 0)
    assert "\x1b[31m" in coloured.shown
    assert "\x1b[31m" not in plain.shown
    assert task_id in plain.shown
    assert task_id in coloured.shown


def test_json_on_a_terminal(screen: Callable[..., Screen], client: Client) -> None:
    """It is indented, but one document."""
    client.tasks.enqueue("echo", {"text": "\x9b31m"})
    view = screen("list", "--json")

    assert view.wait() == 0
    assert json.loads(view.shown)[0]["args"] == {"text": "\x9b31m"}


@pytest.mark.quick
def test_demo_gets_its_options(shell: Shell, tmp_path: Path) -> None:
    """The error is from the demo."""
    result = shell("demo", "--path", str(tmp_path))

    assert result.exit_code == 2
    assert "needs at least 2 Python files" in result.stderr
