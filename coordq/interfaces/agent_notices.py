"""Sentences that both the commands and the MCP tools add to their answers."""

from __future__ import annotations

from collections.abc import Sequence

from coordq.base.wording import join_names
from coordq.fleet.agents.directory import OFFLINE, AgentView


def offline_notice(receiver: AgentView) -> str:
    """Returns a notice for the sender of a message, or "" if the receiver is online."""
    if receiver.state != OFFLINE:
        return ""
    return f"Agent {receiver.name} is offline. The message waits in its mailbox."


def not_repeated_notice(items: Sequence[str]) -> str:
    """Returns a notice about the started dependents of reopened items, or "" if there are none."""
    if not items:
        return ""
    return (
        f"These items have used the earlier result, and will not be repeated: "
        f"{join_names(items, 20)}. To repeat them, reopen them too. If an agent holds one, that "
        "agent can reopen it, or it can be reopened when it has ended."
    )
