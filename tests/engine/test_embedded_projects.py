"""Each project has its own embedded server, and commands say which server they use."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import coordq
from coordq.base import settings
from coordq.engine.redis_url import parse

pytestmark = pytest.mark.integration

AGENT = """
import coordq, os
agent = coordq.Agent("a")

@agent.task(isolation="process")
def server() -> str:
    os.chdir("/")
    with coordq.connect() as client:
        return client.engine.address.url
"""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A home under version control, with two folders of the same name."""
    for folder in (".git", "one/shop/src", "two/shop"):
        (tmp_path / folder).mkdir(parents=True)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    return tmp_path


def url_in(folder: Path) -> str:
    """The default URL of a process that runs in `folder`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        return parse().url


def test_projects_share_a_server_only_on_request(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the worker of one project runs the tasks of the other."""
    one = url_in(home / "one/shop")
    assert url_in(home / "two/shop") != one

    monkeypatch.setenv("COORDQ_PROJECT", str(home / "one/shop"))
    assert url_in(home / "two/shop") == one


def test_the_worktrees_of_a_repository_share_a_server(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Coding agents work in a worktree each, and have to find each other's plans."""

    def git(folder: str, command: str) -> None:
        options = ["-c", "user.name=a", "-c", "user.email=a@b", "-c", "protocol.file.allow=always"]
        words = ["git", *options, *command.split()]
        subprocess.run(words, cwd=home / folder, check=True, capture_output=True)

    (home / "one/shop/pyproject.toml").touch()
    for command in ("init", "add .", "commit -m first", "worktree add ../ada", "worktree add bob"):
        git("one", command)
    git(".", "clone --bare one bare.git")
    git("bare.git", "worktree add ../cy")
    git("bare.git", "worktree add ../dan")
    git("two", "init")
    git("two", "submodule add ../one part")
    git("two/part", "worktree add ../../eve")

    assert url_in(home / "ada") == url_in(home / "one/bob") == url_in(home / "one")
    assert url_in(home / "ada/shop") == url_in(home / "one/shop") != url_in(home / "one")
    assert url_in(home / "cy") == url_in(home / "dan") != url_in(home / "one")
    assert url_in(home / "eve") == url_in(home / "two/part") != url_in(home / "two")
    shared = url_in(home / "ada")
    monkeypatch.setenv("COORDQ_PROJECT", ".")
    assert url_in(home / "ada") != shared


@pytest.mark.parametrize("file", settings.PROJECT_FILES)
def test_subfolders_belong_to_their_project(home: Path, file: str) -> None:
    """A `cd src` must not hide the tasks, and a `git init` must not lose them."""
    before = url_in(home / "one/shop")
    (home / "one/shop" / file).touch()

    assert url_in(home / "one/shop/src") == url_in(home / "one/shop") == before


@pytest.mark.long
def test_producer_worker_and_handler_name_the_same_server(home: Path) -> None:
    """The printed URL works from any folder, and a handler's `chdir` does not leave the project."""
    project = home / "one/shop"
    (project / "tasks.py").write_text(AGENT)
    url = url_in(project)

    def run(*words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "coordq", *words]
        return subprocess.run(command, cwd=project, capture_output=True, text=True, check=True)

    with coordq.connect(url) as client:
        enqueued = run("enqueue", "server")
        worker = run("worker", "tasks.py", "--burst", "--processes", "1")

        assert client.tasks.result(enqueued.stdout.strip(), timeout=60) == url
    assert f"Redis {url}, namespace main" in enqueued.stderr
    assert f"Redis {url}, namespace main" in worker.stderr


def test_a_checkout_of_coordq_hides_no_folder_of_the_project(home: Path) -> None:
    """Both have a folder `workers`, and only that of coordq has an `__init__.py`."""
    project = home / "one/shop"
    (project / "workers").mkdir()
    (project / "workers/mine.py").write_text(AGENT)
    command = [sys.executable, "-m", "coordq", "worker", "workers.mine", "--burst"]

    done = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
