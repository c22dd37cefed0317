"""The memory shows a tenant nothing of the tasks of another one."""

from __future__ import annotations

import pytest

import coordq
from coordq import Client
from coordq.coordination.memory.api import RECORDS_PAGE
from coordq.testing import InProcessWorker
from tests.coordination.memory.test_tiers import Tiers, each_store
from tests.coordination.memory.test_tiers import store as store  # noqa: PLC0414 - a fixture
from tests.coordination.memory.test_tiers import tiers as tiers  # noqa: PLC0414 - a fixture
from tests.coordination.memory.work_history_support import claim, record_all, root
from tests.coordination.memory.work_history_support import client_fixture as client_fixture  # noqa: PLC0414 - a fixture
from tests.raising import raises_code

pytestmark = pytest.mark.integration

TENANTS = ("acme", "globex", None)


def fail_for_each_tenant(client: Client) -> list[str]:
    """The same agent fails at the same task; returns the ids."""
    ids = []
    for tenant in TENANTS:
        ids.append(client.tasks.enqueue("bill", tenant=tenant).id)
        claim(client, "bob").fail(f"the card of {tenant} is blocked", retry=False)
    return ids


@pytest.mark.quick
@pytest.mark.parametrize("source", ["record", "summary", "rule"])
def test_past_work_is_that_of_one_tenant(client: Client, source: str) -> None:
    """One tenant's summary does not replace another's, and searches respect tenants too."""
    if source == "rule":
        client.memory.set_rule("all", payloads=True)
    ids = fail_for_each_tenant(client)
    if source != "record":
        record_all(client)
        client.engine.execute(0, "DEL", *(f"{root(client)}t:{one}" for one in ids))

    for tenant, task_id in zip(TENANTS, ids, strict=True):
        memory = client.memory.using(tenant=tenant)
        assert [one.data["task_id"] for one in memory.past_work("card")] == [task_id]
        assert {one.data["task_id"] for one in memory.search("card")} <= {task_id, ids[-1]}
    assert len(client.memory.using(tenant="*").past_work()) == len(ids)

    client.memory.forget_scope("tenant:acme")
    left = client.memory.using(tenant="*").past_work()
    assert {one.data["task_id"] for one in left} == set(ids[1:])


def test_a_task_whose_record_is_gone_is_shown_to_no_tenant(client: Client) -> None:
    """Its event does not say whose it was."""
    client.memory.set_rule("all")
    ids = fail_for_each_tenant(client)
    client.engine.execute(0, "DEL", *(f"{root(client)}t:{one}" for one in ids))
    record_all(client)

    assert client.memory.past_work() == client.memory.using(tenant="acme").search() == []
    assert len(client.memory.using(tenant="*").past_work()) == len(ids)


def test_claims_and_handlers_have_the_tenant_of_their_task(client: Client) -> None:
    """They need not name it, for past and for running work."""
    ids = fail_for_each_tenant(client)
    agent = coordq.Agent("biller")

    @agent.task
    async def recall(ctx: coordq.Context) -> list[str]:
        return [one.id for one in await ctx.memory.past_work("card")]

    for tenant in TENANTS:
        client.tasks.enqueue("review", tenant=tenant)
    for task in [claim(client, "ada") for _ in TENANTS]:
        assert [one.task_id for one in task.memory.assignments(limit=1)] == [task.id]
    with InProcessWorker(client, agent):
        assert client.tasks.enqueue("recall", tenant="globex").result(60) == [ids[1]]


def test_a_tenant_exports_its_own_entries(client: Client) -> None:
    """A handler that answers a request for a customer's data must not hand out everybody's."""
    for tenant in ("acme", "globex"):
        client.memory.add(f"A secret of {tenant}", scope=f"tenant:{tenant}")

    (line,) = client.memory.using(tenant="acme").export()
    assert "of acme" in line
    assert len(list(client.memory.export())) == 2


def test_past_work_is_found_behind_the_tasks_of_others(client: Client) -> None:
    """No leader has summarized it, and more than a page of tasks has failed since."""
    ids = fail_for_each_tenant(client)
    for _ in range(RECORDS_PAGE):
        client.tasks.enqueue("ping", tenant="globex")
        claim(client, "bob").fail("no answer", retry=False)

    assert [one.id for one in client.memory.using(tenant="acme").past_work()] == [ids[0]]
    globex = client.memory.using(tenant="globex")
    assert [one.id for one in globex.past_work("card")] == [ids[1]]
    assert len(globex.past_work(limit=1000)) == RECORDS_PAGE + 1
    globex.forget_scope("tenant")
    assert globex.past_work() == []


@each_store
def test_the_view_of_all_tenants_finds_their_entries(tiers: Tiers) -> None:
    """In each tier. It does not see the notes of other agents, and cannot write to all tenants."""
    memory = tiers.memory.using(tenant="*")
    for scope in ("global", "tenant:acme", "agent:eve"):
        memory.add("note", scope=scope)
    tiers.maintain(warm=0)
    memory.add("note", scope="tenant:globex")

    for found in (memory.search("note"), memory.list().entries):
        assert sorted(one.scope for one in found) == ["global", "tenant:acme", "tenant:globex"]
    assert len(memory.search(scope="tenant")) == 2
    with raises_code("invalid-option", match="needs a name"):
        memory.forget_scope("tenant")


def test_what_a_tenant_adds_is_its_own_by_default(client: Client) -> None:
    """A global entry would be shown to all others."""
    scopes = [
        client.memory.using(tenant=one).add("note").entry.scope for one in ("acme", "*", None)
    ]

    assert scopes == ["tenant:acme", "global", "global"]


def test_running_tasks_are_filtered_before_the_limit_on_all_shards(sharded_url: str) -> None:
    """Each is listed once, and an agent's task is found behind those of others."""
    with coordq.connect(sharded_url) as client:
        agents = ["ada", "bob", "cy", "dee"]
        for agent in agents:
            client.tasks.enqueue("bill", tenant="acme")
            claim(client, agent)
        memory = client.memory.using(tenant="*")

        assert sorted(one.worker for one in memory.assignments()) == agents
        assert [memory.assignments(agent, limit=1)[0].worker for agent in agents] == agents
