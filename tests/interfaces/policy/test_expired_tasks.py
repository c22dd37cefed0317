"""What the callers of the servers are told about a task whose result has expired."""

from __future__ import annotations

import pytest

from coordq import Client, connect_async
from coordq.errors import TaskNotFound
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.flows import get_task_or_flow
from coordq.interfaces.policy.tokens import Caller
from tests.work.shard_client import ShardClient
from tests.work.tasks.history.test_history import end, expire

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("caller", "told"),
    [
        (Caller("ada", can_write=False), "has ended as succeeded"),
        (Caller("shop", can_write=False, tenant="acme"), "has ended as succeeded"),
        (Caller("rival", can_write=False, tenant="other"), "never existed"),
        (Caller("narrow", can_write=False, tasks=["other"]), "never existed"),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
async def test_only_those_who_may_see_a_task_learn_how_it_has_ended(
    client: Client, redis_url: str, caller: Caller, told: str
) -> None:
    """An agent that hears "never existed" enqueues the work again."""
    shard = ShardClient(client.engine)
    task_id = shard.enqueue("job", tenant="acme")
    end(shard, shard.claim_only(), "succeeded")
    expire(shard, task_id)

    async with await connect_async(redis_url, namespace=client.namespace) as async_client:
        policy = CallerPolicy(async_client, caller)
        with pytest.raises(TaskNotFound, match=told):
            await policy.get_task(task_id)
        with pytest.raises(TaskNotFound, match=told):
            await get_task_or_flow(policy, task_id)
