"""The built-in tasks, which every worker can run: they expand maps and combine agents' answers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordq.errors import (
    InvalidArguments,
    InvalidInput,
    InvalidOption,
    NoAgreement,
    PayloadTooLarge,
    TooFewAnswers,
)
from coordq.runtime.worker.agent_counters import BUILTIN
from coordq.work.flow.builtin_names import EXPAND, SYNTHESIZE, VERDICT
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.handlers.middleware import Middleware

if TYPE_CHECKING:
    from coordq.runtime.verdicts.verdict_collector import VerdictCollector


class _Collectors(Middleware):
    """Holds a collector for each group of judges, until the worker ends."""

    def __init__(self) -> None:
        self.by_group: dict[str, VerdictCollector] = {}

    async def before_worker_shutdown(self) -> None:
        for collector in self.by_group.values():
            await collector.close()


def builtin() -> Agent:
    """The built-in agent, which every child has beside those it has loaded."""
    collectors = _Collectors()
    agent = Agent(BUILTIN, middleware=[collectors])

    @agent.task(name=EXPAND, no_retry_on=InvalidArguments)
    async def expand(ctx: Context, **args: Any) -> list[str]:
        """Add the tasks of a map to its flow; returns their ids. See work/flow/dynamic_map.py."""
        from coordq.work.flow.dynamic_map import expand

        made = expand(ctx.task_id, args)
        await ctx.add_tasks(made.steps, made.edges)
        return made.result

    @agent.task(name=SYNTHESIZE, no_retry_on=(InvalidInput, TooFewAnswers))
    async def synthesize(**args: Any) -> dict[str, Any]:
        """Group equal answers, as JSON. See work/flow/synthesis_step.py."""
        from coordq.work.flow.synthesis_step import run_synthesis

        return run_synthesis(args)

    # Asking again until the judges agree would bias the verdict.
    @agent.task(name=VERDICT, no_retry_on=(NoAgreement, InvalidOption, PayloadTooLarge))
    async def verdict(ctx: Context, **args: Any) -> dict[str, Any]:
        """Ask judges, and return their verdict as JSON. See runtime/verdicts."""
        from coordq.runtime.verdicts.verdict_collector import collect_verdict

        return await collect_verdict(ctx, args, collectors.by_group)

    return agent
