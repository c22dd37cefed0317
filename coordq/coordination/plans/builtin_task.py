"""Registers the built-in task `coordq.plan` on every worker, and imports its code on first use."""

from __future__ import annotations

from typing import Any

from coordq.errors import Conflict, InvalidInput, NotFound
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.tasks.options.builtin_names import PLAN
from coordq.work.worker.child.startup.builtin_tasks import BuiltinTasks


class PlanTask(BuiltinTasks):
    """Registers `coordq.plan`. It is kept out of `services.py`, which is slow to import."""

    def add_to(self, agent: Agent) -> None:
        @agent.task(name=PLAN, no_retry_on=(Conflict, InvalidInput, NotFound))
        async def plan(ctx: Context, **args: Any) -> dict[str, Any]:
            """Starts the items of a plan as they become ready, and returns their task IDs."""
            from coordq.coordination.plans.tasks.driver import drive_plan

            return await drive_plan(ctx, args["plan"], again=bool(args.get("again")))
