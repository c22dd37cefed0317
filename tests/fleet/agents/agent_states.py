"""Waits for agents: they are registered a moment after their worker has started."""

from __future__ import annotations

from coordq import Client
from tests.waiting import wait_until


def state(client: Client, name: str) -> str:
    """Return the state of an agent; an empty string before it is registered."""
    return next((view.state for view in client.agents.list() if view.name == name), "")


def wait_until_hosted(client: Client, *names: str) -> None:
    """Wait until all these agents have a worker."""
    wait_until(lambda: {state(client, name) for name in names} == {"hosted"}, what="the agents")
