"""Chapter 8. Roles and capabilities.

An agent can declare a role and capabilities, and a task can require them.
"""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Client
from tests.waiting import wait_until

AGENTS = """
from coordq import Agent

agent = Agent("scraper", role="reader", capabilities={"http", "pdf"})


@agent.task
async def read(url: str) -> str:
    return f"read {url}"
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def test_a_task_may_require_a_role_and_capabilities(client: Client) -> None:
    """Only an agent with this role and all these capabilities receives the task."""
    required: dict[str, Any] = {"role": "reader", "capabilities": {"pdf"}}

    assert client.tasks.run("read", {"url": "a.pdf"}, wait_timeout=60, **required) == "read a.pdf"


def test_a_task_without_a_matching_agent_stays_ready(client: Client) -> None:
    """It waits for a matching agent, and does not block the tasks behind it."""
    handle = client.tasks.enqueue("read", {"url": "a.mp4"}, capabilities={"video"})
    client.tasks.run("read", {"url": "b.pdf"}, wait_timeout=60)

    assert handle.get().state == "ready"


def test_why_explains_why_a_task_is_not_running(client: Client) -> None:
    """`client.tasks.why` and `coordq why` give the reason in one sentence."""
    wait_until(lambda: client.workers.list()[0].info["agents"])
    unable = client.tasks.enqueue("read", {"url": "a.mp4"}, capabilities={"video"})
    unknown = client.tasks.enqueue("write", {"url": "a.pdf"})
    elsewhere = client.tasks.enqueue("read", {"url": "a.pdf"}, queue="archive")
    later = client.tasks.enqueue("read", {"url": "a.pdf"}, delay=3600)

    assert "capabilities video" in client.tasks.why(unable.id)
    assert "knows a task named 'write'" in client.tasks.why(unknown.id)
    assert "serves queue 'archive'" in client.tasks.why(elsewhere.id)
    assert "becomes ready in" in client.tasks.why(later.id)
