"""The built-in tasks, which every worker can run.

They create the tasks of a flow's map node, and combine the answers of several agents.
"""

from __future__ import annotations

from typing import Any

from coordq.base import features
from coordq.errors import InvalidInput, TooFewAnswers
from coordq.work.handlers import run_control
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.handlers.middleware import Middleware
from coordq.work.tasks.options.builtin_names import EXPAND, SYNTHESIZE
from coordq.work.worker.agent_counters import BUILTIN


class BuiltinTasks(Middleware):
    """Base class for the tasks that a feature adds to every worker.

    Each instance is also installed as middleware of the built-in agent.
    """

    def add_to(self, agent: Agent) -> None:
        """Defines the tasks on the built-in agent."""
        raise NotImplementedError


def builtin() -> Agent:
    """Returns the built-in agent, which every child runs in addition to the user's agents."""
    feature_tasks: list[BuiltinTasks] = [tasks() for tasks in features.builtin_tasks()]
    agent = Agent(BUILTIN, middleware=feature_tasks)
    for tasks in feature_tasks:
        tasks.add_to(agent)

    @agent.task(name=EXPAND, no_retry_on=InvalidInput)
    async def expand(ctx: Context, **args: Any) -> list[str]:
        """Adds the tasks of a map node to its flow, and returns their IDs.

        See work/flows/dynamic_map.py.
        """
        from coordq.work.flows.dynamic_map import expand

        expansion = expand(ctx.task_id, args, ctx.tenant or "")
        await run_control.add_tasks(ctx, expansion.nodes, expansion.edges)
        return expansion.result

    @agent.task(name=SYNTHESIZE, no_retry_on=(InvalidInput, TooFewAnswers))
    async def synthesize(**args: Any) -> dict[str, Any]:
        """Groups equal answers, and returns the groups as JSON.

        See work/flows/synthesis_node.py.
        """
        from coordq.work.flows.synthesis_node import run_synthesis

        return run_synthesis(args)

    return agent
