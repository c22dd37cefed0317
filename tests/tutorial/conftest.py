"""Fixtures of the tutorial: Redis, a client, and a real worker for the agents of each chapter.

A chapter defines its agents in `AGENTS`, as you would in a file of your own. The fixture
`worker` runs `coordq worker agents.py` on them, and `agents` is that file as a module, for
producers that have the code.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from click.testing import CliRunner

import coordq
from coordq import Client
from coordq.interfaces.cli.root import cli
from tests.coordination.consensus.stores import require_etcd
from tests.waiting import wait_until

collect_ignore = ["example_app"]  # a project of its own: chapter 38 runs its tests


class Shell:
    """Runs `coordq ...` as a shell would."""

    def __init__(self, url: str, folder: Path) -> None:
        self.folder = folder
        self.environment = {**os.environ, "COORDQ_URL": url, "COLUMNS": "100"}
        self.stderr = ""
        """The hints and errors of the last command."""

    def start(self, *args: str, stderr: int = subprocess.STDOUT) -> subprocess.Popen[str]:
        """Starts a command in the background."""
        return subprocess.Popen(
            [sys.executable, "-m", "coordq", *args],
            env=self.environment,
            cwd=self.folder,
            text=True,
            stdout=subprocess.PIPE,
            stderr=stderr,
        )

    def __call__(self, *args: str, code: int = 0) -> str:
        """Runs a command, and checks that it exits with `code`.

        Returns what a pipe would get, without the hints on stderr. If the command is expected to
        fail, returns its error instead.
        """
        run = self._in_new_process if args[0] == "worker" else self._in_this_process
        exit_code, stdout, self.stderr = run(args)
        assert exit_code == code, stdout + self.stderr
        return (self.stderr if code else stdout).strip()

    def _in_new_process(self, args: tuple[str, ...]) -> tuple[int, str, str]:
        process = self.start(*args, stderr=subprocess.PIPE)
        stdout, stderr = process.communicate(timeout=120)
        return process.returncode, stdout, stderr

    def _in_this_process(self, args: tuple[str, ...]) -> tuple[int, str, str]:
        with contextlib.chdir(self.folder):
            result = CliRunner(env=self.environment, catch_exceptions=False).invoke(cli, args)
        return result.exit_code, result.stdout, result.stderr


@pytest.fixture(scope="module")
def folder(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project folder that holds the chapter's agents."""
    folder = tmp_path_factory.mktemp("project")
    (folder / "agents.py").write_text(getattr(request.module, "AGENTS", ""))
    return folder


@pytest.fixture(scope="module")
def url(redis_url: str) -> str:
    """The URL of Redis, with a separate namespace for this chapter."""
    return f"{redis_url}?ns=tutorial-{secrets.token_hex(4)}"


@pytest.fixture(scope="module")
def shell(url: str, folder: Path) -> Shell:
    """The command line: `shell("list", "--json")` runs `coordq list --json`."""
    return Shell(url, folder)


@pytest.fixture(scope="module")
def client(url: str) -> Iterator[Client]:
    """A client, as `coordq.connect()` gives it."""
    with coordq.connect(url) as client:
        yield client


@pytest.fixture(scope="module")
def worker(client: Client, shell: Shell) -> Iterator[subprocess.Popen[str]]:
    """A running worker for the chapter's agents, stopped with SIGTERM when the chapter ends."""
    with shell.start("worker", "agents.py", "--drain-timeout", "5s") as process:
        try:
            wait_until(lambda: client.workers.list() or process.poll() is not None)
            assert process.poll() is None, process.communicate()[0]
            yield process
        finally:
            process.terminate()
            process.communicate(timeout=60)


@pytest.fixture(scope="module")
def agents(folder: Path) -> Any:
    """The chapter's agents, imported as a producer would import them."""
    spec = importlib.util.spec_from_file_location("tutorial_agents", folder / "agents.py")
    assert spec is not None
    assert spec.loader is not None
    module: ModuleType = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def embedded(tmp_path: Path) -> str:
    """A new embedded server, like the one that `coordq.connect()` starts without arguments."""
    return f"embedded://{tmp_path}"


@pytest.fixture(scope="module")
def voters(shell: Shell) -> Iterator[str]:
    """The address that `coordq consensus dev` prints; it runs until the chapter ends."""
    require_etcd()
    with shell.start("consensus", "dev", "--port", "0", "--data-dir", "voters") as process:
        try:
            assert process.stdout
            address = process.stdout.readline().strip()
            assert address.startswith("etcd://"), address
            yield address
        finally:
            process.terminate()
            process.communicate(timeout=60)
