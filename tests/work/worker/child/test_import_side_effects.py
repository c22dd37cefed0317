"""Tests of applications that change their process while they are imported."""

import subprocess
import sys
from pathlib import Path

import pytest

from coordq import Client, connect
from coordq.base import settings
from tests.fixtures.processes import NewWorker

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


@pytest.mark.long
def test_an_import_may_change_the_working_directory(client: Client, tmp_path: Path) -> None:
    """Isolated attempts still find the application, and run in its new directory."""
    (tmp_path / "data").mkdir()
    handle = client.tasks.enqueue("where")

    burst(tmp_path, client, "os.chdir('data')")

    assert handle.result(timeout=1) == ["data", "where"]


def test_an_import_that_overrides_the_url_ends_the_worker(client: Client, tmp_path: Path) -> None:
    """With `load_dotenv(override=True)`, the application would enqueue on another Redis."""
    done = burst(tmp_path, client, "os.environ.update(COORDQ_URL='redis://:secret@elsewhere')")

    assert done.returncode == 1
    assert "The application sets Redis to redis://:***@elsewhere" in done.stderr
    assert "secret" not in done.stderr


@pytest.mark.long
def test_a_failed_import_logs_its_traceback(client: Client, tmp_path: Path) -> None:
    """The frame that raises is often a helper, and only its caller tells what is wrong."""
    (tmp_path / "helpers.py").write_text("def port(): return int(None)")
    (tmp_path / "mail.py").write_text("import helpers\nPORT = helpers.port()")

    done = burst(tmp_path, client, "import mail")

    assert done.returncode == 1
    assert 'mail.py", line 2' in done.stderr
    assert 'helpers.py", line 1' in done.stderr


@pytest.mark.long
def test_monkey_patching_gets_advice(client: Client, tmp_path: Path) -> None:
    """Without it, the worker says "cannot release un-acquired lock", or hangs."""
    pytest.importorskip("gevent")

    done = burst(tmp_path, client, "from gevent import monkey; monkey.patch_all()")

    assert done.returncode == 1
    assert "Move that call to a module that only your web server imports" in done.stderr


@pytest.mark.long
@pytest.mark.parametrize("isolation", ["none", "process"])
def test_print_reaches_a_log_file_at_once(
    new_worker: NewWorker,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    isolation: str,
) -> None:
    """Python buffers the output to a file, so the line would appear only at the worker's exit."""
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    task = f"@agent.task(isolation={isolation!r})\ndef talk(): print('working'); time.sleep(600)"
    (tmp_path / "tasks.py").write_text(f"import time\n{AGENT}\n{task}")
    worker = new_worker(targets=(str(tmp_path / "tasks.py"),))

    with connect(worker.settings.url, namespace=worker.settings.namespace) as client:
        client.tasks.enqueue("talk")

    worker.wait_for("working\n")


@pytest.mark.long
def test_failed_import_ends_the_worker_despite_its_threads(client: Client, tmp_path: Path) -> None:
    """The worker would stay for ever, serving nothing."""
    done = burst(tmp_path, client, "threading.Timer(150, print).start(); 1 / 0")

    assert done.returncode == 1
    assert "ZeroDivisionError" in done.stderr
