"""Tests that a worker's files import the application around them, each in a new process."""

import subprocess
import sys
from pathlib import Path

import pytest

from coordq.work.worker.reload import snapshot

TASK = "\nfrom coordq import Agent\nagent = Agent('a')\n@agent.task\ndef go() -> None: ...\n"
FILES = {
    "shop/__init__.py": "",
    "shop/prices.py": "",
    "shop/jobs/tasks.py": "import shop\nfrom .. import prices\nassert shop.prices is prices",
    "jobs/tasks.py": "import shop.prices",
    "tasks.py": "import shop.prices",
    "src/blog/__init__.py": "",
    "src/blog/tasks.py": "import blog",
    "plain/db.py": "",
    "plain/inner/__init__.py": "",
    "plain/inner/tasks.py": "from .. import db",
    "web/http.py": "import http.cookiejar",
    "library/pytest.py": "from pytest import fixture",
    "relative/_shared.py": "",
    "relative/tasks.py": "from . import _shared",
}
LOAD = """
import sys
from coordq.work.worker.child.startup.loader import load
print(load(sys.argv[1:])[0].handlers["go"].fn.__module__)
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text and text + TASK)
    return tmp_path


@pytest.mark.long
@pytest.mark.parametrize(
    ("cwd", "target", "module"),
    [
        (".", "./jobs", "jobs.tasks"),
        (".", "tasks.py", "tasks"),
        (".", "shop/jobs/tasks.py", "shop.jobs.tasks"),
        ("web", "../shop/jobs", "shop.jobs.tasks"),
        (".", "src/blog/tasks.py", "blog.tasks"),
        (".", "plain/inner/tasks.py", "plain.inner.tasks"),
        (".", "./web", "web.http"),
        ("web", ".", "_coordq_app_"),
        ("library", "pytest.py", "_coordq_app_"),
        ("relative", ".", "_coordq_app_"),
    ],
)
def test_file_has_the_name_by_which_its_application_imports_it(
    project: Path, cwd: str, target: str, module: str
) -> None:
    """Under a second name it would run twice; only a name that cannot work is replaced."""
    command = [sys.executable, "-P", "-c", LOAD, target]

    done = subprocess.run(command, cwd=project / cwd, capture_output=True, text=True, check=False)

    assert done.stdout.startswith(module), done.stderr


@pytest.mark.integration
def test_a_file_of_the_application_hides_no_library_of_the_worker(project: Path) -> None:
    """Some libraries are imported only after the application has been loaded."""
    (project / "redis.py").write_text("URL = 'redis://cache'")
    command = [sys.executable, "-P", "-c", LOAD + "import coordq; coordq.Client", "tasks.py"]

    done = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr


def test_reload_watches_the_application(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A change in what the tasks import is a change of the tasks."""
    monkeypatch.chdir(project)

    assert str(project / "shop" / "prices.py") in snapshot(["./jobs"])
