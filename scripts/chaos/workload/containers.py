"""A task that gets its whole container killed, and healthy tasks that run beside it."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from typing import Final

from chaos.workload.handlers import Recorder
from coordq import Agent
from coordq.base.process_table import in_session, signal_each
from coordq.work.handlers.context import Context

HOG: Final = "hog"
NEIGHBOUR: Final = "neighbour"
KILLED: Final = "killed"
"""The outcome of a run that has killed its worker."""
HOG_S: Final = 0.3
NEIGHBOUR_S: Final = 0.8


def kill_note(folder: Path, pid: int) -> Path:
    """The file that says that a hog has killed the worker with this pid."""
    return folder / f"killed-by-hog-{pid}"


def add_container_tasks(agent: Agent, recorder: Recorder, folder: Path) -> None:
    """Adds both handlers."""

    @agent.task(name=HOG)
    async def hog(ctx: Context) -> None:
        """Kills the parent and all children at once: they are one session."""
        recorder.run_began(ctx)
        await asyncio.sleep(HOG_S)
        kill_note(folder, os.getsid(0)).touch()
        recorder.run_ended(ctx, KILLED)
        others = [one.pid for one in in_session(os.getsid(0)) if one.pid != os.getpid()]
        signal_each(others, signal.SIGSTOP)
        signal_each([*reversed(others), os.getpid()], signal.SIGKILL)

    @agent.task(name=NEIGHBOUR)
    async def neighbour(ctx: Context) -> None:
        """Takes longer than a hog needs."""
        recorder.run_began(ctx)
        await asyncio.sleep(NEIGHBOUR_S)
        recorder.run_ended(ctx)
