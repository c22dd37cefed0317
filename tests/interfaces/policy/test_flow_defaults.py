"""The policy checks the options that a node of a caller's flow really gets."""

from __future__ import annotations

import coordq
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.flows import run_flow
from coordq.interfaces.policy.tokens import Caller
from coordq.testing import InProcessWorker
from tests.raising import raises_code


async def test_the_headers_of_a_node_do_not_hide_those_of_its_flow(
    client: coordq.Client, redis_url: str
) -> None:
    """Headers are merged by name, so the node would get a header that handlers trust."""
    agent = coordq.Agent("office")

    @agent.task
    async def job() -> None: ...

    flow = {
        "name": "forged",
        "options": {"headers": {"a2a-caller": "globex"}},
        "tasks": {"job": {"headers": {"team": "post"}}},
    }
    async with await coordq.connect_async(redis_url, namespace=client.namespace) as async_client:
        with InProcessWorker(client, agent):
            policy = CallerPolicy(async_client, Caller("ada", can_write=True))
            with raises_code("permission-denied", match="a2a-caller"):
                await run_flow(policy, flow)
