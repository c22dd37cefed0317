"""Reports run outcomes to the circuit breakers of agents declared with `Agent(breaker=True)`.

A claimed task always runs, even if the breaker is open. The breaker only affects which agent gets
future work through recommendations, load balancing and routing. To avoid delaying a run, the
breaker's state is read while the task runs, and the outcome is reported afterwards.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.base.json_fields import read_json
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError
from coordq.fleet.breakers.api import AsyncBreakersAPI
from coordq.work.handlers.handler import HandlerTable
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.child.running.task_runner import TaskExecutorProtocol

BLAMELESS: Final = (
    "rejected",
    "invalid-arguments",
    "input-not-found",
    "cancelled",
    "deadline",
)
"""Failure reasons (the part before any colon) that do not count against the agent's breaker."""


class BreakerReporter:
    """Wraps a worker's task executor, and reports run outcomes to the agents' breakers."""

    def __init__(
        self,
        executor: TaskExecutorProtocol,
        handlers: HandlerTable,
        engine: AsyncEngine,
    ) -> None:
        self._executor = executor
        self._breakers = AsyncBreakersAPI(engine)
        self._handlers = handlers
        self._subjects = {
            key: f"agent:{handler.agent.name}"
            for key, handler in handlers.items()
            if handler.agent.breaker
        }
        """The breaker name for each handler whose agent has a circuit breaker."""
        self._reports = BackgroundTasks()

    async def run(self, claim: ClaimLike, /) -> TaskOutcome | None:
        """Runs a claim with the wrapped executor, and reports the outcome to the breaker."""
        subject = self._subjects.get(self._handlers.key_of(claim))
        if subject is None:
            return await self._executor.run(claim)
        refreshing = None
        if self._breakers._needs_refresh(subject):  # noqa: SLF001
            refreshing = self._reports.start(self._breakers._refresh(subject))  # noqa: SLF001
        outcome = None
        try:
            outcome = await self._executor.run(claim)
        finally:
            self._reports.start(self._report(subject, refreshing, counts_as_failure(outcome)))
        return outcome

    def cancel(self, claim_key: str, reason: Any, /) -> Any:
        """Forwards a cancellation to the wrapped executor."""
        return self._executor.cancel(claim_key, reason)

    async def refuse(self, claim: Claim, error: CoordqError, /) -> TaskOutcome:
        """Fails a task whose arguments cannot be loaded, or whose result cannot be stored.

        This is not reported to the circuit breaker, because the handler did not fail.
        """
        return await self._executor.refuse(claim, error)

    async def close(self) -> None:
        """Waits until all run outcomes are reported. Call this after the last run has ended."""
        await self._reports.wait()
        await self._breakers.flush()

    async def _report(
        self,
        subject: str,
        refreshing: asyncio.Task[str] | None,
        has_failed: bool | None,  # noqa: FBT001 - as `_end_call` takes it
    ) -> None:
        token = "" if refreshing is None else await refreshing
        await self._breakers._end_call(subject, has_failed, token)  # noqa: SLF001


def counts_as_failure(outcome: TaskOutcome | None) -> bool | None:
    """Returns whether a run's outcome counts as a failure for the agent's circuit breaker.

    Returns None if the outcome counts as neither failure nor success, such as a cancellation.
    """
    if outcome is None:
        return None
    if outcome.kind == "succeeded":
        return False
    if outcome.kind not in {"failed", "retry"}:
        return None
    reason = read_json(outcome.body).get("reason", "").partition(":")[0]
    return None if reason in BLAMELESS else True
