"""Waits for agents: they are registered a moment after their worker has started."""

from __future__ import annotations

from coordq import Client
from tests.waiting import wait_until


def state(client: Client, name: str) -> str:
    """Return the state of an agent; an empty string before it is registered."""
    return next((view.state for view in client.agents.list() if view.name == name), "")


def wait_until_hosted(client: Client, *names: str) -> None:
    """Wait until all these agents have a worker, and are in the registry."""

    def is_hosted(name: str) -> bool:
        # A heartbeat may show the agent before its worker has registered it.
        return state(client, name) == "hosted" and client.agents.directory.entry(name) is not None

    wait_until(lambda: all(map(is_hosted, names)), what="the agents")
