"""A listener of a task's events works for the tenant of that task."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Agent, Client, Context
from coordq.testing import InProcessWorker
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def test_what_a_listener_enqueues_has_the_tenant_of_the_event(client: Client) -> None:
    """A task that is gone may have had a tenant, so its event is not global."""
    agent = Agent("shop")
    followers: dict[str, str] = {}

    @agent.task
    async def work() -> None:
        raise ValueError

    watcher = Agent("watcher")

    @watcher.on("task.failed")
    def follow_up(ctx: Context[Client], body: dict[str, Any]) -> None:
        followers[body["id"]] = ctx.client.tasks.enqueue("work", delay="1h").id

    with InProcessWorker(client, watcher):
        pass
    ids = [
        client.tasks.enqueue("work", tenant=tenant, max_attempts=1).id
        for tenant in ("acme", "globex", None, "acme")
    ]
    with InProcessWorker(client, agent):
        wait_until(lambda: all(client.tasks.get(one).state.ended for one in ids))
    client.dead_letters.purge(ids[-1])

    with InProcessWorker(client, watcher):
        wait_until(lambda: len(followers) == len(ids))

    tenants = [client.tasks.get(followers[one]).spec.tenant for one in ids]
    assert tenants == ["acme", "globex", "", "_unknown"]
