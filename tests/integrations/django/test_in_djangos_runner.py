"""Transactions and the InlineRunner, in test suites that run inside a Django project."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integrations.django.support import SQLITE, Project
from tests.servers import Server

pytestmark = pytest.mark.integration

BACKEND = "coordq.integrations.django.backend.CoordqBackend"
NO_SERVER = "redis://127.0.0.1:1"


def test_tasks_are_enqueued_on_commit_only(tmp_path: Path, redis_url: str) -> None:
    """The cases are in `project/checks/on_commit.py` and `outbox.py`."""
    databases = {"default": SQLITE, "other": SQLITE}
    project = Project(tmp_path, COORDQ={"URL": redis_url}, DATABASES=databases)

    assert "Ran 25 tests" in project.manage("test", "checks.on_commit", "checks.outbox")


@pytest.mark.long
def test_the_inline_runner_shares_the_transaction_of_a_test(tmp_path: Path) -> None:
    """The cases are in `project/checks/inline.py`, and in the guide."""
    tasks = {"default": {"BACKEND": BACKEND}}
    project = Project(tmp_path, COORDQ={"URL": NO_SERVER, "EAGER": True}, TASKS=tasks)

    assert "Ran 10 tests" in project.manage("test", "checks.inline", "shop.tests")


@pytest.mark.long
def test_the_fixture_works_with_pytest_django(tmp_path: Path) -> None:
    """It is the example of the guide."""
    project = Project(tmp_path, COORDQ={"URL": NO_SERVER})
    plugins = ("--disable-plugin-autoload", "-pcoordq.pytest_plugin", "-ppytest_django.plugin")

    output = project.run("-m", "pytest", *plugins, "--ds=mysite.settings", "shop/test_orders.py")

    assert "1 passed" in output


OUTAGE = """
import os, signal
from django.db import transaction
from shop.tasks import confirm_order

with transaction.atomic():
    for number in range(30):
        confirm_order.delay(number)
    os.kill({pid}, signal.SIGKILL)
"""


@pytest.mark.long
def test_a_commit_waits_for_a_missing_redis_only_once(
    tmp_path: Path, new_server: Callable[..., Server]
) -> None:
    """Thirty such waits would outlast the command's time limit. Each failure is logged."""
    server = new_server()
    project = Project(tmp_path, COORDQ={"URL": server.url})

    output = project.shell(OUTAGE.format(pid=server.pid), code=1)

    assert output.count("could not be enqueued after its transaction had committed") == 30


@pytest.mark.long
def test_the_fixtures_for_a_real_worker_override_eager(tmp_path: Path) -> None:
    """The cases are in `project/checks/fixtures.py`."""
    project = Project(tmp_path, COORDQ={"URL": NO_SERVER, "EAGER": True})
    plugins = ("--disable-plugin-autoload", "-pcoordq.pytest_plugin", "-ppytest_django.plugin")
    # In the shared folder, it would also have to delete what earlier runs of pytest have left.
    options = ("--ds=mysite.settings", f"--basetemp={tmp_path / 'inner'}")

    output = project.run("-m", "pytest", *plugins, *options, "checks/fixtures.py")

    assert "6 passed" in output
