"""The recipes of from-celery.md make the same calls and have the same outcomes as with Celery.

They are read from the page: each block that begins with `# Celery` or `# coordq`. Producers and
workers are processes of their own, since Celery needs an older python-dateutil than ours.
"""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests import pages
from tests.integrations.rq.rq_sources import ROOT, installed, python_path
from tests.integrations.rq.test_line_by_line import ShellLine
from tests.servers import Server, dying_with_parent
from tests.waiting import wait_until

pytestmark = pytest.mark.long

PRELUDES = {
    "Celery": """
import os, celery
from celery.exceptions import SoftTimeLimitExceeded
app = celery.Celery("shop", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
def outcome(result):
    value = result.get(propagate=False)
    return value if result.successful() else "failed"
""",
    "coordq": """
from coordq.errors import TaskFailed
def outcome(handle):
    try:
        return handle.result()
    except TaskFailed:
        return "failed"
""",
}
WORKERS = {
    "Celery": "celery -A recipes worker -c 4",
    "coordq": "coordq worker recipes.py --processes 1 --drain-timeout 0.1",
}
OUTCOMES = {
    "notify.delay('notify-flaky')": "sent",
    "notify.delay('notify-down')": "failed",
    "notify.delay('notify-bug')": "failed",
    "ping.delay('ping-flaky')": "sent",
    "ping.delay('ping-down')": "failed",
    "ping.delay('ping-bug')": "failed",
    "index.delay(0)": "complete",
    "index.delay(1_000_000)": "partial",
    "convert.delay('endless')": "failed",
    "export.delay(job_id='export-flaky')": "sent",
    "export.delay(job_id='export-bug')": "failed",
    "export.delay(job_id='export-not-json')": "failed",
}
CALLS = {
    "notify-flaky": ["call"] * 2,
    "notify-down": ["call"] * 4,
    "notify-bug": ["call"],
    "ping-flaky": ["call"] * 2,
    "ping-down": ["call"] * 3,
    "ping-bug": ["call"],
    "export-flaky": ["call", "call", "succeeded"],
    "export-bug": ["call", "failed"],
    "export-not-json": ["call", "failed"],
}


@pytest.fixture(params=list(WORKERS))
def library(
    request: pytest.FixtureRequest,
    server_binary: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[str]:
    """Writes one side of the page into the working directory, and starts a Redis for it."""
    name = request.param
    recipes = pages.read_page("start/from-celery").partition("## Row by row")[0]
    blocks = re.findall(rf"(?s)```python\n# {name}\n(.*?)```", recipes)
    (tmp_path / "recipes.py").write_text("\n".join(["from shop import *", PRELUDES[name], *blocks]))
    shutil.copy(Path(__file__).with_name("celery_shop.py"), tmp_path / "shop.py")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", python_path(installed("celery") if name == "Celery" else ROOT))
    with Server(server_binary) as server:
        monkeypatch.setenv("REDIS_URL", server.url)
        monkeypatch.setenv("COORDQ_URL", server.url)
        yield name


def evaluate(expression: str) -> Any:
    code = f"import json; from recipes import *; print(json.dumps({expression}))"
    return json.loads(subprocess.check_output(dying_with_parent(sys.executable, "-c", code)))


def calls() -> dict[str, list[str]]:
    return {path.stem: path.read_text().split() for path in Path().glob("*.calls")}


def statuses() -> list[str]:
    return [line for lines in calls().values() for line in lines if line != "call"]


def test_the_recipes_give_the_same_calls_and_outcomes(library: str, tmp_path: Path) -> None:
    """A bug must not send a webhook again, and a retry is no failure."""
    with ShellLine(tmp_path, WORKERS[library]):
        outcomes = evaluate(f"[outcome(task) for task in [{', '.join(OUTCOMES)}]]")
        wait_until(lambda: len(statuses()) >= 3, what="the status of each export")
    assert dict(zip(OUTCOMES, outcomes, strict=True)) == OUTCOMES
    assert calls() == CALLS


def test_a_deploy_is_not_recorded_as_a_failure(library: str, tmp_path: Path) -> None:
    """The application would tell its user that the export had failed."""
    evaluate("export.delay(job_id='export-deploy').id")
    with ShellLine(tmp_path, WORKERS[library]) as old:
        wait_until(calls, within=60, what="the start of the export")
        old.signal(signal.SIGTERM)
        if library == "coordq":  # Celery has no drain timeout, and waits for the task
            old.wait()
        (tmp_path / "deployed").touch()
        with ShellLine(tmp_path, WORKERS[library]):
            wait_until(statuses, within=60, what="the status of the export")
    assert statuses() == ["succeeded"]
