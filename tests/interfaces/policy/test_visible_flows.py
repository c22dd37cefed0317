"""Which flows a caller can read. It needs none of the servers' packages."""

from __future__ import annotations

import pytest

from coordq import Flow, connect_async
from coordq.errors import TaskNotFound
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.flows import get_task_or_flow
from coordq.interfaces.policy.tokens import Caller

CALLERS = (
    Caller("admin", can_write=False),
    Caller("acme", can_write=False, tenant="acme"),
    Caller("rival", can_write=False, tenant="rival"),
    Caller("narrow", can_write=False, tasks=["scan"]),
)


@pytest.mark.parametrize(
    ("tasks", "readers"),
    [
        ({"scan": "acme"}, "admin acme narrow"),
        ({"scan": "acme", "pay": "acme"}, "admin acme"),
        ({"scan": "acme", "pay": "rival"}, "admin"),
        ({"scan": "acme", "pay": ""}, "admin"),
        ({"scan": ""}, "admin narrow"),
    ],
    ids=str,
)
async def test_a_flow_is_visible_only_to_those_who_may_see_all_its_tasks(
    url: str, tasks: dict[str, str], readers: str
) -> None:
    """A flow's result has those of its tasks, and who sees it can cancel them all."""
    flow = Flow("mixed")
    for name, tenant in tasks.items():
        flow.task(name, tenant=tenant or None)

    async with connect_async(url) as client:
        flow_id = (await client.flows.run(flow)).id
        for caller in CALLERS:
            read = get_task_or_flow(CallerPolicy(client, caller), flow_id)
            if caller.name in readers.split():
                assert (await read).id == flow_id
            else:
                with pytest.raises(TaskNotFound, match="never existed"):
                    await read
