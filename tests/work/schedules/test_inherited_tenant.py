"""The tenant of a schedule that a handler adds."""

from __future__ import annotations

import pytest

from coordq import Agent, Client, Context
from coordq.errors import Conflict
from coordq.testing import run_burst

pytestmark = pytest.mark.integration


def test_a_schedule_has_the_tenant_of_its_handler_unless_it_names_one(client: Client) -> None:
    """Without it, the runs would escape the tenant's limits."""
    agent = Agent("reports")

    @agent.task
    def report() -> None: ...

    @agent.task(tenant="system")
    def tidy() -> None: ...

    @agent.task(tenant="acme")
    async def subscribe(ctx: Context) -> None:
        await ctx.client.schedules.add("a", report, every="1d")
        await ctx.client.schedules.add("b", "report", every="1d")
        await ctx.client.schedules.add("c", report, every="1d", tenant="system")
        await ctx.client.schedules.add("d", tidy, every="1d")
        await ctx.client.schedules.add("e", "tidy", every="1d")

    subscribe.enqueue(client)
    run_burst(client, agent)
    runs = [client.schedules.trigger(name) for name in "abcde"]
    run_burst(client, agent)

    assert [run.describe().spec.tenant for run in runs] == ["acme"] * 2 + ["system"] * 3


def test_a_tenant_does_not_replace_the_schedule_of_another(client: Client) -> None:
    """Their handlers run the same code, and so choose the same name."""
    client.schedules.add("digest", "report", every="1d", tenant="acme")

    with pytest.raises(Conflict, match="belongs to another tenant"):
        client.schedules.add("digest", "report", every="1d", tenant="globex")
    assert client.schedules.add("digest", "report", every="2d", tenant="acme").change == "replaced"
