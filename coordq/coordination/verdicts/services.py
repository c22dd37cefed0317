"""Adds the task `coordq.verdict` to every worker. The collector is imported on first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordq.errors import InvalidArguments, InvalidOption, NoAgreement, PayloadTooLarge
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.tasks.options.builtin_names import VERDICT
from coordq.work.worker.child.startup.builtin_tasks import BuiltinTasks

if TYPE_CHECKING:
    from coordq.coordination.verdicts.collector import VerdictCollector


class VerdictTask(BuiltinTasks):
    """Provides the built-in task that asks judges for a verdict.

    Keeps one `VerdictCollector` for each group of judges until the worker stops.
    """

    def __init__(self) -> None:
        self._collectors: dict[str, VerdictCollector] = {}

    def add_to(self, agent: Agent) -> None:
        # NoAgreement is not retried, because asking until the judges agree would bias the verdict.
        @agent.task(
            name=VERDICT,
            no_retry_on=(NoAgreement, InvalidArguments, InvalidOption, PayloadTooLarge),
        )
        async def verdict(ctx: Context, **args: Any) -> dict[str, Any]:
            """Ask judges, and return their verdict as JSON."""
            from coordq.coordination.verdicts.collector import collect_verdict

            return await collect_verdict(ctx, args, self._collectors)

    async def before_worker_shutdown(self) -> None:
        for collector in self._collectors.values():
            await collector.close()
