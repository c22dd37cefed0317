"""Benchmarks what a workspace of 5,000 files adds to a tool's step and to a model call.

The figures are compared within one task, on the embedded server and a worker in another process.
It needs the package `openai`.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks.provider import LocalProvider
from benchmarks.state.steps import time_each
from benchmarks.tasks import Figures
from benchmarks.workers import RunTimesFile, worker
from coordq import Agent, SyncContext, connect
from coordq.engine.embedded.data_dir import temporary_url
from coordq.integrations.any_agent import durable_models, durable_tool

FOLDERS: Final = 250
FILES_PER_FOLDER: Final = 20
ROUNDS: Final = 60
agent = Agent("workspace")


def walk(folder: str | Path) -> None:
    """Calls `stat` for everything below a folder, which is the least that any scan has to do."""
    for entry in os.scandir(folder):
        entry.stat(follow_symlinks=False)
        if entry.is_dir(follow_symlinks=False):
            walk(entry.path)


@durable_tool
def read_file(path: str) -> str:
    """A tool that changes nothing."""
    return Path(path).read_text()


@durable_tool
def write_file(path: str) -> None:
    """A tool that changes one file of 1 kB."""
    Path(path).write_text("y" * 1_000)


def create_files(root: Path) -> str:
    """Fills a folder like a checkout, and returns the path of one file."""
    for number in range(FOLDERS):
        folder = root / f"package{number % 10}" / f"module{number}"
        folder.mkdir(parents=True)
        for name in range(FILES_PER_FOLDER):
            (folder / f"file{name}.py").write_text("x" * 1_000)
    return str(root / "package0" / "module0" / "file0.py")


@agent.task
def measure(ctx: SyncContext, model_url: str) -> dict[str, float]:
    """Returns the median milliseconds of each kind of call."""
    from openai import OpenAI

    create = OpenAI(api_key="none", base_url=model_url).chat.completions.create
    ask = partial(create, model="m", messages=[{"role": "user", "content": "Hello"}])
    with durable_models():
        took = {"model without": time_each(ask, ROUNDS)}
        with ctx.workspace(exclude=["node_modules", "*.pyc"]) as folder:
            path = create_files(folder)
            took["model"] = time_each(ask, ROUNDS)
            calls: dict[str, Callable[[], object]] = {
                "walk": partial(walk, folder),
                "read": partial(read_file, path),
                "write": partial(write_file, path),
            }
            for _ in range(ROUNDS):  # They take turns, so that a busy moment affects them all.
                for name, call in calls.items():
                    took.setdefault(name, []).extend(time_each(call, 1))
    return {name: median(times) for name, times in took.items()}


def workspace() -> Figures:
    """Measures tools and model calls in a workspace, beside a bare walk of its files."""
    with (
        TemporaryDirectory() as folder,
        closing(RunTimesFile(1)) as unused,
        LocalProvider() as provider,
    ):
        url = temporary_url(f"{folder}/redis")
        with connect(url) as client, worker(url, unused, agents=Path(__file__)):
            ms = client.tasks.run("measure", {"model_url": provider.url}, wait_timeout=600)
    return {
        "workspace: bare walk of 5,000 files, p50, ms": ms["walk"],
        "workspace: tool that changes one file, p50, ms": ms["write"],
        "workspace: tool that changes one file : bare walk": ms["write"] / ms["walk"],
        "workspace: tool that changes nothing : bare walk": ms["read"] / ms["walk"],
        "workspace: model call, with : without": ms["model"] / ms["model without"],
    }
