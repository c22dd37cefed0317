"""A copy of the Django project in `project/`, with the examples of the guide in it."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks.state.postgres_server import PostgresServer
from coordq.base import settings
from tests.pages import read_page
from tests.work.worker.process_tree import ProcessTree

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}


def postgres_settings(postgres: PostgresServer, **more: Any) -> dict[str, Any]:
    """Returns an entry of `DATABASES`."""
    host = postgres.url.partition("host=")[2]
    engine = "django.db.backends.postgresql"
    return {"ENGINE": engine, "NAME": "postgres", "USER": "coordq", "HOST": host, **more}


class Command(ProcessTree):
    """A command that runs until the block ends."""

    def __init__(self, folder: Path, *words: str, ready_text: str = "serves:") -> None:
        super().__init__(folder)
        self._words = words
        self.ready_text = ready_text

    def command(self) -> list[str]:
        return list(self._words)


class Project:
    """The project in `folder`. Its commands run in another folder, as they do under systemd."""

    def __init__(self, folder: Path, python: str = sys.executable, **values: Any) -> None:
        self.folder = folder / "project"
        self._python = python
        shutil.copytree(Path(__file__).with_name("project"), self.folder)
        examples = re.findall(
            r'```python title="(\S+)"\n(.*?)```', read_page("guides/django"), re.DOTALL
        )
        for name, code in examples:
            (self.folder / name).write_text(code)
        values = {"DATABASES": {"default": SQLITE}} | values
        (self.folder / "mysite/settings.json").write_text(json.dumps(values))

    def manage(self, *words: str, code: int = 0) -> str:
        """Runs manage.py, checks its exit code, and returns all that it printed."""
        return self.run(str(self.folder / "manage.py"), *words, code=code, cwd=self.folder.parent)

    def run(self, *words: str, code: int = 0, cwd: Path | None = None, **variables: str) -> str:
        """Runs Python, by default in the project's folder."""
        done = subprocess.run(
            [self._python, *words],
            cwd=cwd or self.folder,
            env=settings.environment(**variables),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=120,
        )
        assert done.returncode == code, done.stdout
        return done.stdout

    def shell(self, program: str, code: int = 0) -> str:
        """Runs a program with Django set up."""
        return self.manage("shell", "--no-imports", "-c", program, code=code)

    def worker(self, *options: str, ready_text: str = "serves:") -> Command:
        """`manage.py coordq worker`, for a `with` block."""
        manage = (self._python, str(self.folder / "manage.py"))
        return Command(self.folder, *manage, "coordq", "worker", *options, ready_text=ready_text)
