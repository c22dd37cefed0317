"""Tells the application's code from libraries, and finds the line that has made a call."""

from __future__ import annotations

import re
import sys
import traceback
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import coordq
from coordq.testing.rehearsal.source import source_file
from coordq.work.worker.child.startup.release_hash import is_library

START_FOLDER: Final = Path.cwd()
own_packages: Final[set[str]] = set()
"""The paths of the packages that define tasks. They are the application, even if installed."""

_CLIENTS: Final = frozenset(
    "aiohttp aiosqlite anyio asgiref asyncpg django httpcore httpcore2 httplib2 httpx httpx2 "  # noqa: SIM905
    "pandas peewee psycopg psycopg2 pymysql redis requests sqlalchemy sqlmodel urllib3".split()
)
"""The libraries that only pass on a call of the code that uses them."""
_INSTRUMENTATION: Final = re.compile(r"\.instrumentation|sentry_sdk\.integrations|^wrapt|^ddtrace")
"""Matches the modules that wrap the functions of clients, in order to trace their calls."""
_TELEMETRY: Final = re.compile(
    r"telemetry|analytics|agno\.api|^(langfuse|langsmith|logfire|loguru|mlflow|posthog|sentry_sdk"
    r"|structlog|wandb|agentops|datadog|statsd)\b"
)
_OWN_STORAGE: Final = "coordq.engine.", "coordq.work.tasks."
"""The modules in which coordq uses its Redis, its blob store and the files of workspaces."""
_BACKGROUND: Final = frozenset({"importlib._bootstrap", "logging"})


class Place(NamedTuple):
    """A line of source code."""

    path: str
    line: int

    @property
    def is_accepted(self) -> bool:
        """Whether the line or its statement has the comment that accepts findings."""
        return self.line in source_file(self.path).accepted_lines

    def __str__(self) -> str:
        return f"{shown_path(self.path)}:{self.line}"


class CallStack:
    """Describes the code that is calling, in the current thread."""

    def __init__(self) -> None:
        self.places: list[Place] = []
        """The application's lines, the innermost first."""
        self.modules: list[str] = []
        """The modules of all other frames, the innermost first."""
        self.library = ""
        """The module that makes the call for a library, or "" if the application makes it."""
        for frame, line in traceback.walk_stack(sys._getframe()):  # noqa: SLF001 - documented API
            if is_own(frame.f_code.co_filename):
                self.places.append(Place(frame.f_code.co_filename, line))
                continue
            module = str(frame.f_globals.get("__name__"))
            self.modules.append(module)
            if not self.places and not self.library and not _passes_calls_on(module):
                self.library = module

    @property
    def is_harmless(self) -> bool:
        """Whether the call is accepted, or is part of an import, a log or coordq's storage."""
        is_background = not _BACKGROUND.isdisjoint(self.modules)
        is_accepted = any(place.is_accepted for place in self.places)
        is_telemetry = bool(_TELEMETRY.search(self.library))
        return is_background or is_accepted or is_telemetry or self.library.startswith(_OWN_STORAGE)

    def has_package(self, *names: str) -> bool:
        """Returns whether the call comes through one of these top-level packages."""
        return any(module.partition(".")[0] in names for module in self.modules)


def _passes_calls_on(module: str) -> bool:
    if module.startswith(_OWN_STORAGE):
        return False
    package = module.partition(".")[0]
    is_neutral = package in sys.stdlib_module_names or package in {"coordq", "__main__"}
    return is_neutral or package in _CLIENTS or bool(_INSTRUMENTATION.search(module))


@cache
def is_own(path: str) -> bool:
    """Returns whether a source file belongs to the application."""
    if not path.startswith("/") or path.startswith(f"{coordq.__path__[0]}/"):
        return False
    return not is_library(path) or path.startswith(tuple(own_packages))


def shown_path(path: str | Path) -> str:
    """Returns an absolute path as the user would type it in the folder of the rehearsal."""
    return str(path).removeprefix(f"{START_FOLDER}/")
