"""Tells the application's code from libraries, and finds the line that has made a call."""

from __future__ import annotations

import ast
import linecache
import re
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from inspect import unwrap
from pathlib import Path
from typing import Any, Final, NamedTuple

from coordq.base.handler_state import claims_of_caller
from coordq.base.source_files import file_of, is_library
from coordq.work.replay.identity import running_task

ACCEPTING_COMMENT: Final = "# coordq: replay-safe"
START_FOLDER: Final = Path.cwd()
_COORDQ: Final = f"{Path(__file__).parents[3]}/"
_own_packages: Final[set[str]] = set()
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
_OWN_STORAGE: Final = (
    "coordq.coordination.",
    "coordq.engine.",
    "coordq.integrations.django.outbox",
    "coordq.work.journal.",
    "coordq.work.tasks.",
)
"""The modules in which coordq uses its Redis, etcd, databases, blob store and workspaces."""
_DISPOSABLE: Final = re.compile(
    r"^/(dev|proc|sys)/|(^|/)logs?/|\.(log(\.[^/]*)?|lock|pid|pyc)$"
    r"|cache(?!.*\.(py|[jt]sx?|go|rs|java|rb|[ch]|cpp)$)",
    re.IGNORECASE,
)
"""Matches the paths of devices, logs, locks and caches, but not source code such as `cache.py`."""
_BACKGROUND: Final = frozenset({"importlib._bootstrap", "logging"})


class Place(NamedTuple):
    """A line of source code."""

    path: str
    line: int

    @property
    def is_accepted(self) -> bool:
        """Whether the line or its statement has the comment that allows it to be repeated."""
        return self.line in _accepted_lines(self.path)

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
            is_first_library = not self.library and not _passes_calls_on(module)
            # coordq's own traffic may pass through any library, such as a backend of Django.
            if not self.places and (is_first_library or module.startswith(_OWN_STORAGE)):
                self.library = module

    @property
    def is_harmless(self) -> bool:
        """Whether the call is accepted, or is part of an import, a log or coordq's storage."""
        is_background = not _BACKGROUND.isdisjoint(self.modules)
        is_accepted = any(place.is_accepted for place in self.places)
        is_telemetry = bool(_TELEMETRY.search(self.library))
        return is_background or is_accepted or is_telemetry or self.library.startswith(_OWN_STORAGE)

    @property
    def is_in_library_thread(self) -> bool:
        """Whether a library has started this thread for itself, as an exporter of traces does."""
        return not self.places and not running_task() and not claims_of_caller()

    def describe(self, action: str) -> str:
        """Adds the line's caller to an action, since a helper may also be called in steps."""
        return f"{action}, called from {self.places[1]}," if len(self.places) > 1 else action

    def has_package(self, *names: str) -> bool:
        """Returns whether the call comes through one of these top-level packages."""
        return any(module.partition(".")[0] in names for module in self.modules)


def _passes_calls_on(module: str) -> bool:
    package = module.partition(".")[0]
    is_neutral = package in sys.stdlib_module_names or package in {"coordq", "__main__"}
    return is_neutral or package in _CLIENTS or bool(_INSTRUMENTATION.search(module))


@cache
def _accepted_lines(path: str) -> set[int]:
    lines = linecache.getlines(path)
    accepted = {number for number, line in enumerate(lines, 1) if ACCEPTING_COMMENT in line}
    with suppress(SyntaxError):
        # A formatter that wraps a statement moves its comment to the last line.
        for node in ast.walk(ast.parse("".join(lines))) if accepted else ():
            if isinstance(node, ast.stmt) and not hasattr(node, "body"):
                statement = range(node.lineno, (node.end_lineno or 0) + 1)
                if not accepted.isdisjoint(statement):
                    accepted.update(statement)
    return accepted


def definition_of(function: Callable[..., Any]) -> Place:
    """Returns the line at which a handler's function is defined."""
    code = getattr(unwrap(function), "__code__", None)
    return Place(code.co_filename, code.co_firstlineno) if code else Place("the handler", 0)


def add_own_package(module: str) -> None:
    """Counts the package of a handler's module as the application's."""
    package = sys.modules.get(module.partition(".")[0])
    path = file_of(package).removesuffix("__init__.py")
    if path and path not in _own_packages:
        _own_packages.add(path)
        is_own.cache_clear()


@cache
def is_own(path: str) -> bool:
    """Returns whether a source file belongs to the application."""
    if not path.startswith("/") or path.startswith(_COORDQ):
        return False
    return not is_library(path) or path.startswith(tuple(_own_packages))


def is_disposable(path: str) -> bool:
    """Returns whether a file is a log, a cache or a part of a library."""
    return is_library(path) or bool(_DISPOSABLE.search(shown_path(path)))


def shown_path(path: str | Path) -> str:
    """Returns an absolute path as the user would type it in the folder where coordq was started."""
    return str(path).removeprefix(f"{START_FOLDER}/")
