"""A pytest plugin that runs each test with the marker `forks` in a new interpreter.

A fork inherits what thousands of earlier tests have left behind: the locks of their threads, their
garbage, and the fork hooks of libraries such as OpenTelemetry. Any of these can make it hang.
"""

from __future__ import annotations

import multiprocessing
import subprocess
import sys
import tempfile

import pytest

TIMEOUT_S = 200
"""Shorter than the timeout of the outer test, so that the inner report is shown."""


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    is_only_test = len(pyfuncitem.session.items) == 1
    if is_only_test or pyfuncitem.get_closest_marker("forks") is None:
        return None
    command = [sys.executable, "-m", "pytest", "-q", f"--timeout={TIMEOUT_S}", pyfuncitem.nodeid]
    # Not a pipe, which a hanging fork would keep open.
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryDirectory() as folder:
        run = subprocess.run(
            [*command, f"--basetemp={folder}"],
            cwd=pyfuncitem.config.rootpath,
            stdout=output,
            stderr=output,
            check=False,
        )
        output.seek(0)
        if run.returncode:
            pytest.fail(output.read(), pytrace=False)
    return True


def pytest_sessionfinish() -> None:
    """Kills the processes of failed tests, for which Python would wait forever at its exit."""
    for process in multiprocessing.active_children():
        process.kill()
