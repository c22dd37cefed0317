"""Worker processes for tests: a parent and its children on a real Redis."""

from __future__ import annotations

import json
import re
import sys
import textwrap
from pathlib import Path
from typing import Any

from coordq.work.worker.settings import WorkerSettings
from tests.work.worker.process_tree import ProcessTree

_RUN = """
import json, sys
from coordq.work.worker.worker import run_until_stopped
from coordq.work.worker.settings import WorkerSettings
sys.exit(run_until_stopped(WorkerSettings.from_dict(json.loads(sys.argv[1]))))
"""

AGENT = """
    import asyncio
    import os
    import signal
    import time
    from pathlib import Path
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.context import Context

    agent = Agent("tester")

    @agent.task
    async def echo(text: str) -> str:
        return text

    @agent.task
    async def pid() -> int:
        return os.getpid()

    @agent.task(max_attempts=1)
    async def gated(ctx: Context, path: str) -> int:
        '''Writes down that it has started, and waits until the file `path` exists.'''
        with open(path + ".started", "a") as started:
            started.write(f"{os.getpid()} {ctx.attempt} {ctx.fence}\\n")
        while not Path(path).exists():
            await asyncio.sleep(0.02)
        return ctx.attempt

    @agent.task
    def blocking(path: str) -> str:
        '''Does the same in a thread.'''
        with open(path + ".started", "a") as started:
            started.write(f"{os.getpid()} 0 0\\n")
        while not Path(path).exists():
            time.sleep(0.02)
        return "done"

    @agent.task
    async def rude(path: str, seconds: float) -> str:
        '''Blocks the event loop for that many seconds, or until the file `path` exists.'''
        with open(path + ".started", "a") as started:
            started.write(f"{os.getpid()} 0 0\\n")
        until = time.monotonic() + seconds
        while time.monotonic() < until and not Path(path).exists():
            time.sleep(0.02)
        return "done"

    @agent.task
    async def talkative(ctx: Context, lines: int) -> None:
        '''Logs many lines and ends at once.'''
        for number in range(lines):
            ctx.log(f"line {number}")
            ctx.progress(number + 1, lines)

    @agent.task
    def delegating(ctx: Context, text: str) -> str:
        '''Enqueues a task from a thread.'''
        return ctx.client.tasks.enqueue("echo", {"text": text}).id

    @agent.task
    async def deadly() -> None:
        '''Kills its process.'''
        os.kill(os.getpid(), signal.SIGKILL)
"""


class WorkerProcess(ProcessTree):
    """A worker with the `tester` agent. Use it as a context manager."""

    ready_text = "serves:"

    def __init__(self, folder: Path, url: str, namespace: str, **settings: Any) -> None:
        super().__init__(folder)
        self.file = folder / "tester.py"
        if not self.file.exists():
            self.file.write_text(textwrap.dedent(AGENT))
        chosen: dict[str, Any] = {"targets": (str(self.file),), "url": url, "namespace": namespace}
        self.settings = WorkerSettings(**chosen | settings)
        self.ready_count = self.settings.processes

    def command(self) -> list[str]:
        return [sys.executable, "-c", _RUN, json.dumps(self.settings.to_dict())]

    def children(self) -> list[int]:
        """Return the process ids of all children that ever served, in order."""
        return [int(pid) for pid in re.findall(r"child \d+ \(pid (\d+)\) serves", self.log())]


def started(path: Path) -> list[list[int]]:
    """Return what handlers wrote when they started: pid, attempt and fence of each run."""
    file = Path(f"{path}.started")
    text = file.read_text() if file.exists() else ""
    return [[int(word) for word in line.split()] for line in text.splitlines()]
