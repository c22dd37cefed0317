"""What the policy adds to a task that no worker has declared yet."""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.tokens import Caller
from coordq.testing import run_burst

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("declared", "given", "expected"),
    [
        ({"result_ttl": 60}, {}, 60),
        ({"result_ttl": 60}, {"result_ttl": 30}, 30),
        ({"priority": "high"}, {}, 86_400),
    ],
)
async def test_the_servers_result_ttl_gives_way_to_a_later_declaration(
    url: str, declared: Any, given: dict[str, Any], expected: int
) -> None:
    """A task may declare a short time because its result is large or confidential."""
    agent = coordq.Agent("reporter", task_defaults=declared)

    @agent.task
    async def report() -> None: ...

    async with coordq.connect_async(url) as client:
        policy = CallerPolicy(client, Caller("ada", can_write=True), serves_outside_agents=True)
        handle = await policy.enqueue("report", {}, given)
        run_burst(client, agent)

        task = await handle.describe()
    assert (task.state, task.spec.result_ttl) == ("succeeded", expected)
