"""The programs that a task starts get Redis's password only if the worker's environment has it."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from coordq import connect
from coordq.base import settings
from tests.servers import Server

pytestmark = pytest.mark.integration

PASSWORD = "open-sesame"
APPLICATION = """
import subprocess, sys
import coordq

agent = coordq.Agent("commands")

def environment() -> str:
    assert coordq.connect().queues.list()
    return subprocess.check_output(["env"], text=True)

agent.task(environment)
agent.task(name="isolated", isolation="process")(environment)

@agent.task
def python(words: list[str]) -> str:
    return subprocess.run([sys.executable, *words], capture_output=True, text=True).stderr
"""
LOAD_DOTENV = "import os; os.environ.setdefault('COORDQ_URL', {url!r})"
WORKER = ("worker", "application.py", "--burst", "--processes", "1")


@pytest.mark.parametrize("source", ["environment", "dotenv", "option", "configure", "django"])
def test_a_command_gets_only_a_password_from_the_environment(
    tmp_path: Path, new_server: Callable[..., Server], source: str
) -> None:
    server = new_server()
    server.config(requirepass=PASSWORD)
    url = f"redis://:{PASSWORD}@{server.address}?ns=shop"
    (tmp_path / "application.py").write_text(APPLICATION)
    env = {name: value for name, value in settings.variables().items() if "COORDQ_" not in name}
    words = ["-m", "coordq", *WORKER]
    if source == "environment":
        env["COORDQ_URL"] = url
    elif source == "dotenv":
        (tmp_path / "application.py").write_text(LOAD_DOTENV.format(url=url) + APPLICATION)
    elif source == "option":
        words += ["--url", url]
    elif source == "configure":
        start = "coordq.run_worker('application.py', burst=True, processes=1)"
        words = ["-c", f"import coordq; coordq.configure({url!r}); {start}"]
    else:
        pytest.importorskip("django")
        lines = (
            f"INSTALLED_APPS = ['coordq.integrations.django']\nCOORDQ = {json.dumps({'URL': url})}"
        )
        (tmp_path / "site_settings.py").write_text(lines)
        env["DJANGO_SETTINGS_MODULE"] = "site_settings"
        words = ["-m", "django", "coordq", *WORKER]

    with connect(url) as client:
        handles = [client.tasks.enqueue(name) for name in ("environment", "isolated")]
        command = client.tasks.enqueue("python", {"words": ["-m", "coordq", "list"]})
        manage = client.tasks.enqueue("python", {"words": ["-m", "django", "coordq", "list"]})
        subprocess.run([sys.executable, *words], cwd=tmp_path, env=env, check=True, timeout=240)

        is_passed_on = source in {"environment", "dotenv"}
        for handle in handles:
            assert (PASSWORD in handle.result(0)) == is_passed_on
            assert f"@{server.address}" in handle.result(0)
        assert ("with the password in COORDQ_URL" in command.result(0)) != is_passed_on
        if source == "django":  # It finds the password in the settings.
            assert "password" not in manage.result(0)
