"""Finds the handler of a task in a worker, also when several of its agents have the task's name."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from coordq.work.tasks.calls.claim import choose_agent

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.handler import Handler
    from coordq.work.tasks.calls.claim import Claim


class HandlerTable(dict[str, "Handler"]):
    """Handlers by key. That is their name, or `<name> <agent>` if several agents have the name."""

    def __init__(self, handlers: Iterable[Handler]) -> None:
        super().__init__()
        by_name: dict[str, dict[str, Handler]] = {}
        for handler in handlers:
            by_name.setdefault(handler.name, {})[handler.agent.name] = handler
        self.shared: dict[str, list[Agent]] = {
            name: [handler.agent for handler in by_agent.values()]
            for name, by_agent in by_name.items()
            if len(by_agent) > 1
        }
        """The agents of each name that several have."""
        for name, by_agent in by_name.items():
            for agent, handler in by_agent.items():
                self[f"{name} {agent}" if name in self.shared else name] = handler

    def key_of(self, claim: Claim) -> str:
        """Returns the key of a claim's handler. The table lacks it if no agent fits."""
        name = claim.handler_name
        if name not in self.shared:
            return name
        return f"{name} {choose_agent(self.shared[name], claim.id, claim.spec)}"

    def keys_of(self, agent: Agent) -> list[str]:
        """Returns the keys of an agent's tasks."""
        return [f"{name} {agent.name}" if name in self.shared else name for name in agent.handlers]
