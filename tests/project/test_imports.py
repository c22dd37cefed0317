"""A process imports only what it uses."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

import coordq
from coordq.base import features

pytestmark = pytest.mark.integration

MODULES_MAX: Final = 116
"""Modules and packages of coordq for `connect()` and one enqueue."""
UNUSED_BY_WORKERS: Final = (
    "cachetools",
    "coordq.fleet.bus",
    "coordq.fleet.supervisor",
    "coordq.integrations",
    "coordq.testing",
    "coordq.work.explain",
    "coordq.work.flows.calls",
    "coordq.work.schedules",
    "cronsim",
    "humanize",
    "multiprocessing",
    "numpy",
    "pydantic",
    "rich",
    "tenacity",
    "yaml",
)
UNUSED_BY_PARENT: Final = (
    "coordq.coordination",
    "coordq.work.handlers",
    "coordq.work.replay",
    "pydantic_core",
)
UNUSED_BY_CHILD: Final = ("click", "coordq.fleet", "coordq.interfaces")

ENQUEUE: Final = """
import sys, coordq
with coordq.connect(sys.argv[1]) as client:
    client.tasks.enqueue("add", {"a": 1})
print(*sys.modules)
"""
WORKER: Final = """
import sys
from coordq.interfaces.cli.root import cli
cli.main(["worker", "agents.py", "--burst", "--url", sys.argv[1]], standalone_mode=False)
print(*sys.modules)
"""
PLAIN_AGENT: Final = """
import sys, coordq
agent = coordq.Agent("plain")

@agent.task
def modules(prefix: str = "") -> list[str]:
    return [name for name in sys.modules if name.startswith(prefix)]
"""


def python(folder: Path, *words: str) -> str:
    """Runs Python in a folder, and returns what it prints."""
    command = [sys.executable, *words]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def within(modules: list[str], packages: tuple[str, ...]) -> list[str]:
    """The modules that are one of the packages, or a part of one."""
    prefixes = tuple(f"{package}." for package in packages)
    return [name for name in modules if f"{name}.".startswith(prefixes)]


def test_one_enqueue_imports_few_modules(url: str, tmp_path: Path) -> None:
    """Every web process and script that only enqueues pays for each of them at its start."""
    modules = python(tmp_path, "-c", ENQUEUE, url).split()

    assert len(within(modules, ("coordq",))) <= MODULES_MAX
    assert not within(modules, ("coordq.fleet", "coordq.coordination", "coordq.integrations"))


def test_a_plain_worker_imports_no_unused_feature(
    client: coordq.Client, url: str, tmp_path: Path
) -> None:
    """Imports are most of a worker's memory, and of the time until its first task."""
    (tmp_path / "agents.py").write_text(PLAIN_AGENT)
    task = client.tasks.enqueue("modules")

    parent = python(tmp_path, "-c", WORKER, url).split()

    assert "coordq.work.worker.worker" in parent
    assert not within(parent, UNUSED_BY_WORKERS + UNUSED_BY_PARENT)
    assert not within(task.result(timeout=60), UNUSED_BY_WORKERS + UNUSED_BY_CHILD)


def test_defining_an_agent_does_not_import_redis_py(tmp_path: Path) -> None:
    """Importing it takes longer than the rest of a module of tasks."""
    modules = python(tmp_path, "-c", PLAIN_AGENT + "print(*sys.modules)").split()

    assert not within(modules, ("redis",))


@pytest.mark.parametrize("name", features.FEATURES)
def test_every_path_of_a_feature_loads(name: str) -> None:
    """The table names objects as text, which neither a linter nor a type checker follows."""
    feature = features.FEATURES[name]
    for path in (*feature.leader_services, *feature.builtin_tasks):
        features.load(path)
    for path in feature.client.values():
        features.load_api_async(path)
        features.load_api(path)
    for attribute, method in feature.on_close.items():
        for load in (features.load_api_async, features.load_api):
            assert callable(getattr(load(feature.client[attribute]), method))
    assert set(feature.result_readers.values()) <= set(features.CLIENT_ATTRIBUTES)


def test_the_errors_need_no_import_of_their_own(tmp_path: Path) -> None:
    """A web application registers its handlers for them before it has connected."""
    program = "import coordq; print(coordq.errors.QueueFull.__name__)"

    assert python(tmp_path, "-c", program) == "QueueFull\n"


def test_a_misplaced_error_class_says_where_it_is() -> None:
    """`except coordq.TaskFailed` is what people try first."""
    with pytest.raises(AttributeError, match=r"from coordq\.errors import TaskFailed"):
        _ = coordq.TaskFailed
