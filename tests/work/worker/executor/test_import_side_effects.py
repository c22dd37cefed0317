"""Tests of applications that change their process while they are imported."""

import subprocess
import sys
from pathlib import Path

import pytest

from coordq import Client
from coordq.base import settings

pytestmark = pytest.mark.integration


AGENT = """
import os, threading
from coordq import Agent, Context

agent = Agent("tester")

@agent.task(isolation="process", max_attempts=1)
def where(ctx: Context) -> list[str]:
    return [os.path.basename(os.getcwd()), ctx.client.tasks.get(ctx.task_id).name]
"""


def burst(folder: Path, client: Client, at_import: str) -> subprocess.CompletedProcess[str]:
    (folder / "tasks.py").write_text(AGENT + at_import)
    return subprocess.run(
        [sys.executable, "-m", "coordq", "worker", "tasks.py", "--burst", "--processes", "1"],
        cwd=folder,
        env=settings.environment(
            COORDQ_URL=client.engine.address.url, COORDQ_NAMESPACE=client.namespace
        ),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


def test_children_use_the_redis_of_their_parent(client: Client, tmp_path: Path) -> None:
    """With `load_dotenv()` they would claim in one Redis, and their leases be kept in another."""
    (tmp_path / "data").mkdir()
    handle = client.tasks.enqueue("where")
    changes = "os.environ.update(COORDQ_URL='fake://', COORDQ_NAMESPACE='x'); os.chdir('data')"

    done = burst(tmp_path, client, changes)

    assert handle.result(timeout=1) == ["data", "where"]
    assert "sets COORDQ_URL when it is imported" in done.stderr


def test_failed_import_ends_the_worker_despite_its_threads(client: Client, tmp_path: Path) -> None:
    """The worker would stay for ever, serving nothing."""
    done = burst(tmp_path, client, "threading.Timer(150, print).start(); 1 / 0")

    assert done.returncode == 1
    assert "ZeroDivisionError" in done.stderr
