"""The agent under test: its handlers record when they begin and how they end."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections.abc import Awaitable
from functools import cached_property
from pathlib import Path
from threading import Lock
from typing import Any

from chaos.history.journal import Journal, monotonic_ms
from chaos.workload.fenced_resource import FencedResource
from coordq import Agent, Middleware, Snooze, Task
from coordq.work.handlers.context import Context


class Recorder:
    """Writes the journal of one process, which it opens with the first task."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._opening = Lock()

    @cached_property
    def _files(self) -> tuple[Journal, FencedResource]:
        """The journal of this process, and the fenced resource."""
        journal = Journal(self._folder / f"run-{os.getpid()}-{monotonic_ms()}.journal")
        journal.write("process-began", os.getpid(), os.getsid(0))  # a worker leads its session
        return journal, FencedResource(self._folder / "resource")

    @property
    def journal(self) -> Journal:
        """The journal; the first handlers may ask for it from several threads at once."""
        with self._opening:
            return self._files[0]

    @property
    def resource(self) -> FencedResource:
        """The fenced resource."""
        with self._opening:
            return self._files[1]

    def marker(self, name: str) -> Path:
        """Returns a file by which a run can tell later runs that something has happened."""
        return self._folder / name

    def run_began(self, ctx: Context) -> None:
        """Records that a run begins."""
        self.journal.write("run-began", ctx.task_id, ctx.fence, ctx.attempt, monotonic_ms())

    async def wait(self, ctx: Context, wait: Awaitable[Any]) -> Any:
        """Awaits a wait. If the handler goes on in memory, its new claim counts as a run."""
        fence = ctx.fence
        answer = await wait
        if ctx.fence != fence:
            self.run_began(ctx)
        return answer

    def run_ended(self, ctx: Context, outcome: str = "done") -> None:
        """Records that a run is about to end."""
        self.journal.write("run-ended", ctx.task_id, ctx.fence, outcome, monotonic_ms())

    def write(self, ctx: Context, step: str, row: int) -> None:
        """Shows the fence to the resource, or writes to it. Raises PermissionError when refused."""
        answer: str = getattr(self.resource, step)(row, ctx.fence)
        self.journal.write("resource-answer", ctx.task_id, ctx.fence, answer)
        if answer == "refused":
            self.run_ended(ctx, "refused")
            raise PermissionError("the resource has seen a newer fence")


def recording_agent(recorder: Recorder) -> Agent:
    """Returns an agent with the handlers that succeed."""
    agent = Agent("chaos")
    _add_reliable_tasks(agent, recorder)
    return agent


def tracked_agent(recorder: Recorder) -> Agent:
    """Returns an agent with an `on_end` hook. The other has none, so that fast paths are tested."""

    class Track(Middleware):
        def on_end(self, task: Task) -> None:
            recorder.journal.write("end-reported", task.id, task.version, task.state)

    agent = Agent("tracked", middleware=[Track()])
    _add_unreliable_tasks(agent, recorder)
    _add_flow_tasks(agent, recorder)
    return agent


def _add_reliable_tasks(agent: Agent, recorder: Recorder) -> None:
    """Adds handlers that succeed."""

    @agent.task
    async def quick(ctx: Context, load: str = "") -> int:
        """Does nothing."""
        recorder.run_began(ctx)
        recorder.run_ended(ctx)
        return len(load)

    @agent.task
    async def nap(ctx: Context, seconds: float) -> None:
        """Waits without a slot."""
        recorder.run_began(ctx)
        await recorder.wait(ctx, ctx.sleep(seconds))
        recorder.run_ended(ctx)

    @agent.task
    def blocking(ctx: Context, seconds: float) -> None:
        """Blocks a thread."""
        recorder.run_began(ctx)
        time.sleep(seconds)
        recorder.run_ended(ctx)

    @agent.task
    async def fenced(ctx: Context, row: int, seconds: float) -> None:
        """Writes to the fenced resource."""
        recorder.run_began(ctx)
        recorder.write(ctx, "announce", row)
        await asyncio.sleep(seconds)
        recorder.write(ctx, "apply", row)
        recorder.run_ended(ctx)


def _add_flow_tasks(agent: Agent, recorder: Recorder) -> None:
    """Adds the handlers of flows."""

    @agent.task
    async def part(ctx: Context, value: int) -> int:
        """Returns a number."""
        recorder.run_began(ctx)
        recorder.run_ended(ctx)
        return value

    @agent.task
    async def join(ctx: Context, results: list[int]) -> dict[str, int]:
        """Records the results of the parents."""
        recorder.run_began(ctx)
        recorder.journal.write("parent-results", ctx.task_id, ctx.fence, json.dumps(results))
        recorder.run_ended(ctx)
        return {"value": len(results)}

    @agent.task
    async def spawner(ctx: Context) -> list[int]:
        """Adds two tasks and waits for them without a slot; resumes from a checkpoint."""
        recorder.run_began(ctx)
        ids = ctx.state or [await ctx.spawn("part", {"value": n}, key=f"{n}") for n in range(2)]
        for task_id in ids:
            recorder.journal.write("child-added", task_id)
        if ctx.state is None:
            await ctx.checkpoint(ids)
        answers: list[int] = await recorder.wait(ctx, ctx.wait_for(ids))
        recorder.run_ended(ctx)
        return answers


def _add_unreliable_tasks(agent: Agent, recorder: Recorder) -> None:
    """Adds handlers that may not succeed at once."""

    @agent.task
    async def sleep(ctx: Context, seconds: float) -> None:
        """Waits without blocking the event loop, and may be cancelled or time out."""
        recorder.run_began(ctx)
        await asyncio.sleep(seconds)
        recorder.run_ended(ctx)

    @agent.task
    async def flaky(ctx: Context, failures: int) -> None:
        """Fails so often, then succeeds."""
        recorder.run_began(ctx)
        if ctx.attempt <= failures:
            recorder.run_ended(ctx, "failed")
            raise ValueError(f"attempt {ctx.attempt} of {failures} that fail")
        recorder.run_ended(ctx)

    @agent.task
    async def failing(ctx: Context) -> None:
        """Always fails."""
        recorder.run_began(ctx)
        recorder.run_ended(ctx, "failed")
        raise ValueError("as always")

    @agent.task
    async def snoozer(ctx: Context) -> None:
        """Snoozes most of the time."""
        recorder.run_began(ctx)
        if ctx.fence % 3:
            recorder.run_ended(ctx, "snoozed")
            raise Snooze(0.3)
        recorder.run_ended(ctx)
