"""Runs the tests of RQ's source package, unchanged, with `coordq_plugin`."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from tests.integrations.rq.rq_sources import PytestRun, installed, python_path, run_pytest
from tests.integrations.rq.rq_suite.left_out import LEFT_OUT
from tests.servers import Server

HERE = Path(__file__).parent


class RQSuite:
    """The tests of one major, on a server that they may empty."""

    def __init__(self, major: int, server: Server, folder: Path) -> None:
        self._source, self._folder = installed(f"{major}-source"), folder
        self._claims = folder / "claims"
        self._claims.touch()
        self._server = server
        self._env = {
            "PATH": f"{HERE}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": python_path(installed(str(major)), installed("tools"), HERE),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "RQ_SUITE_CLAIMS": str(self._claims),
            "RQ_SUITE_PORT": str(server.port),
            "RQ_SUITE_PYTHON": sys.executable,
            "RUN_SLOW_TESTS_TOO": "1",
        }

    def run(self, *arguments: str, bug: bool = False) -> PytestRun:
        """Run the tests that these arguments of pytest choose, but for those that are left out."""
        self._server.ask("FLUSHALL")
        left_out = [f"--deselect=tests/{name}" for name in LEFT_OUT]
        env = self._env | {"RQ_SUITE_BUG": "1" if bug else ""}
        options = ["-p", "redirect_port", "-p", "coordq_plugin", *left_out]
        return run_pytest(*options, *arguments, cwd=self._source, folder=self._folder, env=env)

    def check(self, *arguments: str) -> int:
        """Fail unless the tests pass, and return how many they are.

        Some of them wait for a fixed time, so those that fail are run once more.
        """
        first = self.run(*arguments)
        sys.stdout.write(first.output)
        if first.failed:
            second = self.run("--last-failed", *arguments)
            assert not second.failed, second.output
        return len(first.passed) + len(first.failed)

    def claims(self) -> list[str]:
        """For each job that a worker got from coordq, the name of its test."""
        return self._claims.read_text().splitlines()
