"""Loads the files of workers/ as a worker does, and makes contexts for their tasks."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from coordq import Context
from coordq.base.ids import new_id
from coordq.base.module_paths import APP
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.tasks.options.spec import TaskSpec
from coordq.work.tasks.progress import Progress
from coordq.work.worker.child.startup.loader import builtin_workers, load


class LogRecorder:
    """A reporter that keeps the lines that a handler logs."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def progress(self, claim: ClaimLike, progress: Progress, /) -> None:
        """Ignore progress."""

    def log(self, _claim: ClaimLike, line: str, /) -> None:
        """Keep the line."""
        self.lines.append(line)


def worker_module(name: str) -> ModuleType:
    """The module that a worker makes of workers/<name>.py."""
    file = str((builtin_workers() / f"{name}.py").resolve())
    load([file])
    return next(  # other tests of this process may have loaded files of the same name
        module
        for full, module in list(sys.modules.items())
        if full.startswith(APP) and module.__file__ == file
    )


@pytest.fixture
def log() -> LogRecorder:
    """The log of the handler under test."""
    return LogRecorder()


@pytest.fixture
def ctx(log: LogRecorder) -> Context:
    """The context of a first attempt without a time limit."""
    return make_context(log)


@pytest.fixture
def worker() -> Callable[[str], ModuleType]:
    """Loads one file of workers/."""
    return worker_module


def make_context(log: LogRecorder, **options: Any) -> Context:
    """A context that writes to this log."""
    task_id = new_id()
    claim = Claim(
        id=task_id,
        fence=1,
        version=2,
        attempt=1,
        crashes=0,
        spec=TaskSpec(queue="default", name="test"),
        args=b"{}",
        key=f"{task_id}|1",
    )
    return Context(claim, reporter=log, **options)
