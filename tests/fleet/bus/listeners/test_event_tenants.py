"""A listener of a task's events works for the tenant of that task."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Agent, Client, Context, Flow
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


def test_the_event_of_a_flow_has_the_tenant_that_its_tasks_share(client: Client) -> None:
    """What its listener remembers would otherwise be visible to every tenant."""
    watcher = Agent("watcher")
    seen: dict[str, str] = {}

    @watcher.on("flow.started")
    async def note(ctx: Context, body: dict[str, Any]) -> None:
        seen[body["id"]] = ctx.tenant or ""

    def start(tenant: str | None, of_last_task: str | None) -> str:
        flow = Flow("report", tenant=tenant)
        flow.timer(3600)
        flow.map("work", over=flow.task("list"), into="item")
        flow.task("work", tenant=of_last_task)
        return client.flows.run(flow).id

    with InProcessWorker(client, watcher):
        pass
    ids = [start("acme", "acme"), start("acme", "globex"), start(None, None), start("acme", "acme")]
    client.flows.cancel(ids[-1])
    client.flows.delete(ids[-1])

    with InProcessWorker(client, watcher):
        wait_until(lambda: len(seen) == len(ids))

    assert [seen[one] for one in ids] == ["acme", "", "", "_unknown"]
