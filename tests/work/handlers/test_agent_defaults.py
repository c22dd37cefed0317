"""The defaults that an agent gives its tasks, and names that include the module."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from coordq import Agent, Client, Flow, connect
from coordq.testing import InProcessWorker
from tests.raising import raises_code

pytestmark = pytest.mark.integration


def plain() -> int:
    return 1


def test_a_decorator_overrides_the_defaults_of_its_agent() -> None:
    """Also with a value that means "none", and headers are merged."""
    agent = Agent(
        "a",
        task_defaults={
            "queue": "mail",
            "timeout": 30,
            "headers": {"team": "a", "app": "shop"},
            "retry_on": OSError,
            "isolation": "process",
        },
    )
    usual = agent.task(plain)
    own = agent.task(
        name="own", timeout=0, headers={"team": "b"}, retry_on=Exception, isolation="none"
    )(plain)

    assert usual.item()[2] == {
        "queue": "mail",
        "timeout": 30,
        "headers": {"team": "a", "app": "shop"},
    }
    assert own.item()[2] == {"queue": "mail", "timeout": 0, "headers": {"team": "b", "app": "shop"}}
    assert not usual.handler.may_retry(ValueError())
    assert own.handler.may_retry(ValueError())
    assert (usual.handler.isolation, own.handler.isolation) == ("process", "none")


def test_a_task_that_is_enqueued_by_its_path_gets_the_defaults(
    redis_url: str, namespace: str
) -> None:
    """They are in the catalog, as if the decorator had named them."""
    agent = Agent("a", task_defaults={"queue": "mail", "max_attempts": 2}, qualified_names=True)
    task = agent.task(plain)
    name = f"{__name__}.plain"
    flow = Flow("f")
    flow.returns(flow.task(name))
    client: Client

    with connect(redis_url, namespace=namespace) as client, InProcessWorker(client, agent):
        handle = client.tasks.enqueue(name)

        assert task.name == name
        assert handle.result(30) == 1
        assert (handle.describe().queue, handle.describe().max_attempts) == ("mail", 2)
        assert client.flows.run(flow).result(30) == 1


def test_a_path_that_is_too_long_asks_for_a_name() -> None:
    """Cutting it could give two tasks the same name. An explicit name has no path."""
    agent = Agent("a", qualified_names=True)

    def job() -> None: ...

    job.__module__ = "shop." * 20 + "jobs"

    with raises_code("invalid-agent", match="Give the task a name="):
        agent.task(job)
    assert agent.task(name="job")(job).name == "job"


JOBS = """
import coordq
agent = coordq.Agent("a", qualified_names=True)

@agent.task
def start(): ...

print(start.name)
"""
LOAD = "import sys; from coordq.work.worker.child.startup.loader import load; load(sys.argv[1:])"


@pytest.mark.long
@pytest.mark.parametrize("is_package", [True, False])
def test_a_file_has_one_path_however_it_is_loaded(tmp_path: Path, *, is_package: bool) -> None:
    """Otherwise no worker would run the tasks that a script enqueues."""
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "jobs.py").write_text(JOBS)
    if is_package:
        (tmp_path / "shop" / "__init__.py").touch()
    ways = (
        ["shop/jobs.py"],
        ["-m", "shop.jobs"],
        ["-c", "import shop.jobs"],
        ["-c", LOAD, "shop/jobs.py"],
        ["-c", LOAD, "./shop"],
    )

    assert {run_python(tmp_path, *way) for way in ways} == {"shop.jobs.start"}


def test_the_private_package_of_a_worker_is_not_part_of_the_path(tmp_path: Path) -> None:
    """A file gets one if a library has its name. Its digest differs between machines."""
    (tmp_path / "mailbox.py").write_text(JOBS)
    (tmp_path / "other.py").write_text("from . import mailbox")

    assert run_python(tmp_path, "-c", LOAD, "mailbox.py") == "mailbox.start"
    assert run_python(tmp_path, "mailbox.py") == "mailbox.start"


def run_python(folder: Path, *arguments: str) -> str:
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=folder, text=True, timeout=60).strip()
