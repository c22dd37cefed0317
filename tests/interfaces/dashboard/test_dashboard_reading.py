"""What a page lists can be read: whole words, names instead of keys, and all kinds of messages."""

from __future__ import annotations

import re

import pytest

from coordq import Agent, Client, ConsumerGroup, Context, current_context
from coordq.integrations.any_agent import durable_tool
from coordq.testing import run_burst
from tests.fleet.bus.api.test_recent_messages import ask_ada
from tests.interfaces.dashboard.browsing import Tab, expect
from tests.interfaces.dashboard.test_dashboard_states import page

pytestmark = pytest.mark.integration


def test_an_agents_page_has_its_answers_and_topics(client: Client) -> None:
    client.agents.register("ada")
    client.bus.add_group(ConsumerGroup("readers", ("news.*",)))
    page(client, "/agents/agent", name="ada")

    ask_ada(client, "prices.asked")
    client.bus.publish("news.today", {"password": "hunter2"}, sender="ada")
    client.bus.publish("news.long", {"password": "hunter2", "text": "word " * 999}, sender="ada")

    text = page(client, "/agents/agent", name="ada")
    assert re.search(r"ada to the topic news.today .* ada answers a question \S+ ago answer ", text)
    assert "word word" in text
    assert "hunter2" not in text


def test_the_explanation_of_a_held_task_is_not_cut_in_a_word(client: Client) -> None:
    wording = " ".join(["compliance"] * 16)

    def release(*keys: str) -> Agent:
        agent = Agent("shop")

        @agent.task
        async def job(ctx: Context) -> None:
            for key in keys:
                await ctx.wait_approval(key)
            await ctx.step(f"pay {wording}", str)

        return agent

    handle = client.tasks.enqueue("job")
    run_burst(client, release(f"ask {wording}"))
    client.tasks.reject(handle.id, by="ann", note=wording)
    run_burst(client, release())
    task = handle.describe()
    assert task.error
    problem = task.error["problem"]
    assert len(problem) > 450

    listed = page(client, "/tasks", state="held")

    start = re.search(f"({re.escape(problem[:20])}.*?)\\.\\.\\.", listed)
    assert start, listed
    assert problem.startswith(start[1] + " ")
    assert problem in page(client, "/tasks/show", id=handle.id)
    assert "more characters" not in listed + page(client, "/")


def test_the_queues_page_counts_suspended_tasks(client: Client) -> None:
    agent = Agent("shop")

    @agent.task
    async def job(ctx: Context) -> None:
        await ctx.wait_approval("pay")

    client.tasks.enqueue("job")
    run_burst(client, agent)

    assert re.search("Waiting Suspended .* default 0 0 0 0 1 ", page(client, "/queues"))


def test_a_tools_output_has_the_heading_of_its_row(client: Client, tab: Tab) -> None:
    agent = Agent("shop")

    @durable_tool
    def refund(order: int) -> None:
        current_context().emit(f"paid {order}")

    @agent.task
    def job() -> None:
        refund(7)

    handle = client.tasks.enqueue("job")
    run_burst(client, agent)

    tab.open(f"/tasks/show?id={handle.id}")

    expect(tab.page.get_by_label("Output").locator("b")).to_have_text("tool refund")


def test_an_explanation_masks_the_reason_of_a_dead_message(client: Client) -> None:
    agent = Agent("shop")

    @agent.task
    async def job(ctx: Context) -> None:
        await ctx.client.bus.publish("user.added", {"password": "hunter2hunter2"})
        await ctx.wait_approval("pay")

    with client.bus.subscribe("user.*", group="users") as inbox:
        handle = client.tasks.enqueue("job")
        run_burst(client, agent)
        delivery = inbox.receive(60)
        assert delivery
        delivery.reject("cannot use hunter2hunter2")

    text = page(client, "/tasks/show", id=handle.id)

    assert "is a dead letter (cannot use " in text
    assert "hunter2" not in text
