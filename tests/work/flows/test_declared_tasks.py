"""A task in a flow is the same whether it is given by name, and whichever worker creates it."""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Flow
from coordq.testing import run_burst

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("given_as", ["function", "declared name", "undeclared name"])
def test_a_node_overrides_the_decorator_and_that_the_flow(client: Client, given_as: str) -> None:
    """That holds for each header, and for the unique key, which a node can only release."""
    agent = Agent("jobs")
    seen = {}

    @agent.task(unique="n:{number}", headers={"b": "task", "c": "task"})
    async def job(ctx: Context, number: int) -> None:
        seen[number] = [ctx.headers[name] for name in "abc"]

    if given_as == "declared name":
        run_burst(client, agent)
    task: Any = job if given_as == "function" else "job"
    no_key: dict[str, Any] = {"unique": None}
    flow = Flow("two", headers=dict.fromkeys("abc", "flow"))
    flow.task(task, {"number": 1}, key="plain", **no_key)
    flow.task(task, {"number": 2}, key="own", headers={"c": "flow"}, **no_key)
    client.flows.run(flow)
    run_burst(client, agent)

    assert seen == {1: ["flow", "task", "task"], 2: ["flow", "task", "flow"]}


def test_a_map_waits_for_a_worker_that_has_its_after_enqueue_hook(client: Client) -> None:
    """The worker of the first task would create the others without their rows."""
    rows = []

    class Table(coordq.Middleware):
        def after_enqueue(self, task: coordq.OutgoingTask, handle: Any) -> None:
            rows.append((task.arguments["page"], handle.created))

    lister, reader = Agent("lister"), Agent("reader", middleware=[Table()])

    @lister.task
    async def pages() -> list[int]:
        return [1, 2]

    @reader.task
    async def read(page: int) -> int:
        return page

    flow = Flow("site")
    flow.map(read, flow.task(pages), into="page")
    handle = client.flows.run(flow)
    run_burst(client, lister)
    run_burst(client, reader)

    assert rows == [(1, True), (2, True)]
    assert client.flows.get(handle.id).state == "succeeded"
