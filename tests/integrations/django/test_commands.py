"""Ways to start coordq in a Django project, and what they say about wrong settings."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from coordq import Agent, Client
from coordq.testing import run_burst
from tests.integrations.django.support import Project

pytestmark = pytest.mark.integration

PLAIN = ("-m", "coordq", "worker", "--burst")
CHECKS = """
from django.core.checks import run_checks
from django.test import override_settings
for wrong in [
    "redis://", {"ULR": ""}, {"IMPORTS": "a"}, {"URL": "http://a"}, {"NAMESPACE": "a b"},
    {"URL": "redis://a?ns=b", "NAMESPACE": "c"},
]:
    with override_settings(COORDQ=wrong):
        print(*run_checks())
"""


@pytest.fixture(autouse=True)
def _django() -> None:
    pytest.importorskip("django")


def test_the_system_check_explains_wrong_settings(tmp_path: Path) -> None:
    """A misspelt key would otherwise send tasks to the embedded server."""
    lines = Project(tmp_path).shell(CHECKS).splitlines()

    expected = ["must be a dict", "did you mean 'URL'", "a list of modules", "redis://", "'a b'"]
    for line, text in zip(lines, [*expected, "both set"], strict=True):
        assert "(coordq.E001)" in line
        assert text in line


def test_django_reaches_its_checks_with_a_setting_that_is_no_dict(tmp_path: Path) -> None:
    """The app reads the setting before they run, and a traceback would hide their advice."""
    assert "(coordq.E001)" in Project(tmp_path, COORDQ="redis://").manage("check", code=1)


@pytest.mark.long
def test_commands_use_the_settings_and_keep_their_exit_codes(
    tmp_path: Path, client: Client, redis_url: str
) -> None:
    """Django's own options and coordq's can be mixed."""
    project = Project(tmp_path, COORDQ={"URL": redis_url, "NAMESPACE": client.namespace})
    task = client.tasks.enqueue("job")

    listed = project.manage("coordq", "--json", "list", "--settings", "mysite.settings")

    assert [one["id"] for one in json.loads(listed)] == [task.id]
    assert "There is no command" in project.manage("coordq", "lsit", code=2)


@pytest.mark.long
@pytest.mark.parametrize(
    "targets", [(), pytest.param(("probes/tasks.py",), marks=pytest.mark.long)]
)
def test_the_plain_worker_sets_django_up(
    tmp_path: Path, client: Client, url: str, targets: tuple[str, ...]
) -> None:
    """The variable is all that it needs, also in a project that has not installed the app."""
    project = Project(tmp_path, INSTALLED_APPS=["shop", "probes"])
    task = client.tasks.enqueue("count", {"emails": []})

    project.run(*PLAIN, *targets, DJANGO_SETTINGS_MODULE="mysite.settings", COORDQ_URL=url)

    assert task.result(60) == 0


@pytest.mark.long
def test_the_plain_worker_refuses_another_redis_than_that_of_the_settings(
    tmp_path: Path, url: str
) -> None:
    """It would wait for ever for tasks that go elsewhere."""
    project = Project(tmp_path, COORDQ={"URL": "redis://127.0.0.1:1"})

    output = project.run(*PLAIN, "--url", url, code=1, DJANGO_SETTINGS_MODULE="mysite.settings")

    assert "manage.py coordq" in output


@pytest.mark.long
def test_the_worker_suggests_commands_with_manage_py(
    tmp_path: Path, client: Client, url: str
) -> None:
    """Plain `coordq` does not read the settings, so it would delete nothing."""
    before = Agent("shop")
    before.task(name="removed", schedule="1h")(print_nothing)
    run_burst(client, before)

    with Project(tmp_path, COORDQ={"URL": url}).worker(
        ready_text="run: manage.py coordq schedule delete removed"
    ):
        pass


def print_nothing() -> None:
    """A task that a later version of the project does not have."""


@pytest.mark.long
def test_logging_applies_to_parent_and_children(tmp_path: Path, client: Client, url: str) -> None:
    """LOGGING disables existing loggers unless it says otherwise."""
    log = tmp_path / "app.log"
    handlers = {"file": {"class": "logging.FileHandler", "filename": str(log)}}
    logging = {"version": 1, "handlers": handlers, "root": {"handlers": ["file"], "level": "INFO"}}
    project = Project(tmp_path, COORDQ={"URL": url}, LOGGING=logging)
    client.tasks.enqueue("fails", max_attempts=1)

    assert project.manage("coordq", "worker", "--burst") == ""

    assert log.read_text().count("serves:") == 1
    assert log.read_text().count("no retry: ValueError: out of stock") == 1


@pytest.mark.long
def test_reload_finds_new_tasks(tmp_path: Path, client: Client, url: str) -> None:
    """The whole project is watched, wherever the command was started."""
    project = Project(tmp_path, COORDQ={"URL": url})

    with project.worker("--reload"):
        with (project.folder / "shop/tasks.py").open("a") as file:
            file.write("@agent.task\ndef added() -> int:\n    return 7\n")

        assert client.tasks.run("added", wait_timeout=60) == 7


WITH_FIXTURE = """
import django, pytest
django.setup()
from coordq import get_client

@pytest.fixture
def coordq_url(): return "fake://"

def test_before(): assert get_client().namespace == "real"
def test_during(coordq_client):
    assert coordq_client.tasks.get(get_client().tasks.enqueue("mail").id)
def test_after(): assert get_client().namespace == "real"
"""


@pytest.mark.long
def test_the_pytest_fixture_redirects_the_client(tmp_path: Path, redis_url: str) -> None:
    """Otherwise the tests of a project enqueue to the Redis of its settings."""
    project = Project(tmp_path, COORDQ={"URL": redis_url, "NAMESPACE": "real"})
    (project.folder / "test_it.py").write_text(WITH_FIXTURE)
    words = ("-m", "pytest", "--disable-plugin-autoload", "-pcoordq.pytest_plugin", "test_it.py")

    assert "3 passed" in project.run(*words, DJANGO_SETTINGS_MODULE="mysite.settings")


VIEW_MODULE = """
import coordq
from django.core.signals import request_finished

urlpatterns = []
request_finished.connect(lambda **_: "received", weak=False)

@coordq.Agent("beside-a-view").task
def receivers() -> list[str]:
    return [answer for _, answer in request_finished.send(None) if answer]
"""


@pytest.mark.long
def test_the_worker_imports_what_the_views_import(tmp_path: Path, client: Client, url: str) -> None:
    """Projects rely on that for tasks and signal receivers, since Celery's worker does it."""
    project = Project(tmp_path, COORDQ={"URL": url}, ROOT_URLCONF="mysite.urls")
    (project.folder / "mysite/urls.py").write_text(VIEW_MODULE)
    task = client.tasks.enqueue("receivers")

    project.manage("coordq", "worker", "--burst")

    assert task.result(0) == ["received"]


STARTS_MANAGE_PY = """
import subprocess, sys, coordq
agent = coordq.Agent("starter")

@agent.task(isolation="process", max_attempts=1)
def ask_subprocess(manage_py: str) -> str:
    program = "import coordq; print(coordq.get_client().namespace)"
    command = [sys.executable, manage_py, "shell", "--no-imports", "-c", program]
    return subprocess.check_output(command, text=True).strip()
"""


@pytest.mark.long
def test_the_options_of_a_worker_replace_the_settings_in_its_subprocesses(
    tmp_path: Path, client: Client
) -> None:
    """Otherwise a handler's management command would enqueue where this worker does not look."""
    values = {"URL": "redis://127.0.0.1:1", "NAMESPACE": "shop", "IMPORTS": ["mysite.starter"]}
    project = Project(tmp_path, COORDQ=values)
    (project.folder / "mysite/starter.py").write_text(STARTS_MANAGE_PY)
    task = client.tasks.enqueue("ask_subprocess", {"manage_py": str(project.folder / "manage.py")})

    address = ("--url", client.engine.address.url, "--namespace", client.namespace)
    project.manage("coordq", "worker", "--burst", *address)

    assert task.result(0) == client.namespace


DELAY_IN_TRANSACTION = """
from django.db import transaction
from probes.tasks import in_thread
with transaction.atomic():
    in_thread.delay()
"""


def test_a_task_in_a_transaction_warns_of_a_private_redis(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With ATOMIC_REQUESTS, every task of a site takes this way."""
    monkeypatch.delenv("COORDQ_URL", raising=False)
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))

    assert "COORDQ_URL is not set" in Project(tmp_path).shell(DELAY_IN_TRANSACTION)


@pytest.mark.long
def test_the_plain_command_says_that_it_ignores_the_settings(
    tmp_path: Path, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise `coordq enqueue` would seem to work, and no worker would ever get the task."""
    project = Project(tmp_path, COORDQ={"URL": url})
    monkeypatch.delenv("COORDQ_URL", raising=False)
    monkeypatch.setenv("COORDQ_PROJECT", str(project.folder))

    plain = project.run("-m", "coordq", "list", code=4, COORDQ_REDIS_BINARY="/starts/no/server")

    assert "manage.py coordq" in plain
    assert "private Redis" not in project.manage("coordq", "list")
