"""from-rq.md and from-celery.md are true: each side of each row gives the value that the row names.

The files, the commands and the values are read from the pages. The rows of a column run in order,
and build on one another.
"""

from __future__ import annotations

import ast
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import rq

from coordq.work.handlers.default_client import forget_clients
from tests import pages
from tests.integrations.rq.rq_sources import ROOT, installed, python_path
from tests.servers import Server, dying_with_parent
from tests.waiting import wait_until
from tests.work.worker.process_tree import ProcessTree

pytestmark = pytest.mark.integration


COMMON = """
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
"""
IMPORTS = {
    "rq": """
from fakeredis import FakeRedis
from rq import *
from rq.command import send_stop_job_command
from rq.cron import CronScheduler
from rq.exceptions import DuplicateJobError
from rq.group import Group
from rq.job import Job
""",
    "celery": "from celery import chain, chord",
    "coordq": """
import coordq
from coordq import Backoff, Flow
from coordq.testing import InlineRunner
client = coordq.get_client()
""",
}
MODULES = {"rq": "rq.cli", "celery": "celery", "coordq": "coordq"}
COLUMNS = [("RQ", "rq"), ("RQ", "coordq"), ("CELERY", "coordq")]


class Cell(NamedTuple):
    claim: str
    lines: list[str]


def read_page(page: str) -> str:
    return pages.read_page(f"start/from-{page.lower()}")


def cells(page: str, library: str) -> list[Cell]:
    """One side of each row."""
    table = read_page(page).split("## Row by row")[1].split("\n## ")[0]
    if page == "CELERY":
        return _snippets(table, library)
    rows = [line[2:-2].split(" | ") for line in table.splitlines() if line.startswith("| ")][1:]
    side = 2 if library == "coordq" else 1
    assert len(rows) >= 10
    return [Cell(row[0], [one.strip("`") for one in row[side].split("<br>")]) for row in rows]


def _snippets(section: str, library: str) -> list[Cell]:
    """One side of each block of code. An indented line belongs to the line before it."""
    blocks = re.findall(
        r"(?s)\*\*([^\n]+)\*\*\n\n```\w+\n# Celery\n(.*?)\n\n# coordq\n(.*?)\n```", section
    )
    side = 2 if library == "coordq" else 1
    assert len(blocks) >= 10
    return [Cell(block[0], re.split(r"\n(?! )", block[side])) for block in blocks]


class ShellLine(ProcessTree):
    """A line of a page that begins with `$`."""

    ready_text = ""

    def __init__(self, folder: Path, line: str) -> None:
        super().__init__(folder)
        self._words = shlex.split(line.strip("$& "))

    def command(self) -> list[str]:
        return [sys.executable, "-m", MODULES[self._words[0]], *self._words[1:]]


class Column:
    """The variables and the processes of one side of a page."""

    def __init__(self, folder: Path, stack: ExitStack, library: str) -> None:
        self._folder, self._stack = folder, stack
        self.names: dict[str, Any] = {}
        self.run(f"{COMMON}\n{IMPORTS[library]}\nfrom {library}_app import *")

    def run(self, line: str) -> None:
        """The end of a command is not awaited: `rq worker` now and then needs a minute for it."""
        if line.startswith("$"):
            self._stack.enter_context(ShellLine(self._folder, line))
        else:
            exec(line, self.names)  # noqa: S102 - our own page

    def wait_for(self, expression: str, expected: object) -> None:
        """Until the workers are done, the expression may have another value, or none."""
        seen: list[object] = [None]

        def has_value() -> bool:
            try:
                seen[0] = eval(expression, self.names)  # noqa: S307 - our own page
            except (TypeError, KeyError, FileNotFoundError) as error:
                seen[0] = error
            return seen[0] == expected

        try:
            wait_until(has_value, what=expression)
        except AssertionError:
            pytest.fail(f"{expression} is {seen[0]!r}, and the page says {expected!r}")


@contextmanager
def open_column(page: str, library: str, folder: Path, url: str) -> Iterator[Column]:
    """Write the files of a page, and go to their folder."""
    for name, code in re.findall(r"(?s)`(\w+\.py)`[^`]*```python\n(.*?)```", read_page(page)):
        (folder / name).write_text(code)
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.chdir(folder)
        patch.syspath_prepend(folder)
        patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        for variable in ("RQ_REDIS_URL", "REDIS_URL", "COORDQ_URL"):
            patch.setenv(variable, url)
        stack.callback(sys.modules.pop, f"{library}_app", None)
        forget_clients()  # each column has a server of its own
        stack.callback(forget_clients)
        column = Column(folder, stack, library)
        yield column
        column.names.clear()


def check_column(page: str, library: str, folder: Path, url: str) -> None:
    with open_column(page, library, folder, url) as side:
        for claim, lines in cells(page, library):
            if library == "rq" and "(rq 3)" in claim and not hasattr(rq, "RateLimit"):
                continue
            value = re.search(r": `(.*)`$", claim)
            assert value or all(line.startswith("$") for line in lines), claim
            for line in lines[:-1] if value else lines:
                side.run(line)
            if value:
                side.wait_for(lines[-1], ast.literal_eval(value[1]))


@pytest.mark.long
@pytest.mark.parametrize(("page", "library"), COLUMNS)
def test_each_row_gives_the_value_that_it_names(
    page: str, library: str, server_binary: Path, tmp_path: Path
) -> None:
    """People copy these lines, and rely on both sides doing the same."""
    with Server(server_binary) as server:
        check_column(page, library, tmp_path, server.url)


@pytest.mark.long
def test_each_row_of_celery_gives_the_value_that_it_names(
    server_binary: Path, tmp_path: Path
) -> None:
    """In a process of its own, since Celery needs an older python-dateutil than this one has."""
    env = os.environ | {"PYTHONPATH": python_path(installed("celery"), ROOT, ROOT / "scripts")}
    with Server(server_binary) as server:
        command = dying_with_parent(sys.executable, __file__, str(tmp_path), server.url)
        subprocess.run(command, env=env, check=True)


if __name__ == "__main__":
    check_column("CELERY", "celery", Path(sys.argv[1]), sys.argv[2])
