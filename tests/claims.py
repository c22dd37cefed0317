"""Builds claims without Redis, for tests of what happens between a claim and its outcome."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

from coordq.base.ids import new_id
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.options.spec import TaskSpec
from coordq.work.tasks.progress import Progress
from coordq.work.worker.child.running.executor import Executor


def claim_of(task: Any, *, attempt: int = 1, args: bytes | None = None, **given: Any) -> Claim:
    """A claim of a task, with the options of a TaskSpec and the task's arguments as keywords."""
    name = task.name if isinstance(task, TaskFunction) else task
    spec = {key: given.pop(key) for key in list(given) if key in TaskSpec.__slots__}
    body = json.dumps(given).encode() if args is None else args
    task_id = new_id()
    return Claim(
        task_id,
        7,
        1,
        attempt,
        0,
        TaskSpec(**{"queue": "default", "name": name, **spec}),
        body,
        f"{task_id}|7",
    )


def executed(agent: Agent, steps: Callable[[Executor], Awaitable[Any]], **settings: Any) -> Any:
    """Runs `steps` with a started executor of one agent, and returns its result."""

    async def run() -> Any:
        executor = Executor([agent], **settings)
        await executor.boot()
        try:
            return await asyncio.wait_for(steps(executor), 200)
        finally:
            await executor.close()

    return asyncio.run(run())


def outcome_of(agent: Agent, claim: Claim, **settings: Any) -> TaskOutcome:
    """The outcome of a claim."""
    outcome = executed(agent, lambda executor: executor.run(claim), **settings)
    assert isinstance(outcome, TaskOutcome)
    return outcome


def error_of(outcome: TaskOutcome | None) -> dict[str, str]:
    """The error of a failed, retried or cancelled outcome."""
    assert outcome is not None
    error = json.loads(outcome.body)
    assert set(error) - {"code"} == {"type", "message", "traceback", "reason"}
    return dict(error)


def agent_of(fn: Callable[..., Any], **options: Any) -> tuple[Agent, Any]:
    """An agent with one task."""
    agent = Agent("a")
    return agent, agent.task(**options)(fn)


def end_of(fn: Callable[..., Any], *, attempt: int = 1, **given: Any) -> TaskOutcome:
    """The outcome of one run of `fn`, as the only task of an agent."""
    agent, task = agent_of(fn)
    return outcome_of(agent, claim_of(task, attempt=attempt, **given), chance=lambda: 0.5)


class RecordingReporter:
    """Records progress reports and log lines."""

    def __init__(self) -> None:
        self.reports: list[Any] = []

    def progress(self, claim: ClaimLike, progress: Progress, /) -> None:
        self.reports.append((claim.id, progress))

    def log(self, claim: ClaimLike, line: str, /) -> None:
        self.reports.append((claim.id, line))
