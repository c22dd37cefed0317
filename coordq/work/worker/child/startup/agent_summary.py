"""Describes a worker's agents as JSON, for processes that do not load the application."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordq.engine.codes import END_NOTICE
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.catalog_entry import module_of
from coordq.work.tasks.queues.worker_info import AgentInfo


def describe_agents(agents: Sequence[Agent]) -> list[dict[str, Any]]:
    """Returns each agent's name, role, capabilities and tasks, for the worker registry."""
    return [_describe(agent).to_json() for agent in agents]


def _describe(agent: Agent) -> AgentInfo:
    return AgentInfo(
        name=agent.name,
        role=agent.role or "",
        capabilities=sorted(agent.capabilities),
        tasks=_task_names(agent),
    )


def _task_names(agent: Agent) -> list[str]:
    names = sorted(agent.handlers)
    if agent.hooks.has_end_hooks:
        names.append(END_NOTICE.NAME)
    return names


def task_modules(agents: Sequence[Agent]) -> dict[str, dict[str, str]]:
    """Returns each task's module name, keyed by agent name and then by task name."""
    return {
        agent.name: {name: module_of(handler) for name, handler in agent.handlers.items()}
        for agent in agents
    }


def task_queues(agents: Sequence[Agent]) -> list[str]:
    """Returns the queues that the agents and their tasks declare."""
    queues = [handler.options.queue for agent in agents for handler in agent.handlers.values()]
    for agent in agents:
        queues.extend(agent.more_queues)
    return queues
