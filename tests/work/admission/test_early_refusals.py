"""Calls that are refused before anything is stored."""

from __future__ import annotations

import pytest

import coordq
from coordq import Agent, Client
from coordq.errors import Conflict, InvalidInput
from coordq.testing import FakeContext, run_burst

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("name", ["coordq.on_end", "coordq.expand", "coordq.mine"])
def test_the_names_of_built_in_tasks_cannot_be_enqueued(client: Client, name: str) -> None:
    """Such a task would wait for ever, or pass for one that coordq has made."""
    with pytest.raises(InvalidInput, match="coordq's own"):
        client.tasks.enqueue(name)
    with pytest.raises(InvalidInput, match="coordq's own"):
        client.tasks.enqueue_many([("job", {}), (name, {})])
    with pytest.raises(InvalidInput, match="coordq's own"):
        client.schedules.add("daily", name, every=60)

    assert client.tasks.list() == []


def test_a_run_whose_wait_is_refused_enqueues_nothing(client: Client) -> None:
    """With an id, it takes another path than usual."""
    client.limits.set("tenant:acme", concurrency=1)
    agent = Agent("jobs")

    @agent.task(tenant="acme")
    def outer() -> None:
        with coordq.allow_blocking_waits():
            client.tasks.run("inner", id=coordq.new_id())

    outer.enqueue(client)
    run_burst(client, agent)

    assert [task.reason for task in client.tasks.list()] == ["blocking-wait"]


def test_a_refused_retry_keeps_the_old_budget(client: Client) -> None:
    """The task never started, and its parent has not succeeded."""
    parent = client.tasks.enqueue("first")
    child = client.tasks.enqueue("second", budget=5, depends_on=[parent])
    parent.cancel()

    with pytest.raises(Conflict):
        client.tasks.retry(child.id, budget=50)

    assert [budget.cap for budget in client.tasks.budgets(child.id)] == [5]


def test_a_fake_context_refuses_a_tenant_that_no_task_could_have() -> None:
    """The test would pass with a number, and the real enqueue fail."""
    with pytest.raises(InvalidInput, match="tenant"):
        FakeContext(tenant=7)  # type: ignore[arg-type]
