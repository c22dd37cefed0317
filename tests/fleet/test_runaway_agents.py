"""Agents that keep replying or delegating are stopped, but crawlers and fan-outs are not."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coordq import Agent, Client, Context
from coordq.errors import TaskFailed
from coordq.testing import InProcessWorker
from tests.forms import by_form
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def chatty_agent(name: str, replies: list[str], *, answers_itself: bool, **options: Any) -> Agent:
    agent = Agent(name)

    @agent.on("room")
    async def answer(ctx: Context, body: str) -> None:
        if answers_itself:
            await ctx.client.bus.publish_many([("room", name)], **options)
        elif body != name:
            await ctx.publish("room", name, **options)
        else:
            return
        replies.append(name)

    return agent


def publish_and_drain(client: Client, topic: str, body: object) -> None:
    client.bus.publish(topic, body)
    wait_until(lambda: not any(channel.entries for channel in client.bus.channels()), within=240)


@pytest.mark.long
@pytest.mark.parametrize(("answers_itself", "expected"), [(False, 93), (True, 648)])
def test_agents_that_always_reply_are_stopped(
    client: Client, caplog: pytest.LogCaptureFixture, *, answers_itself: bool, expected: int
) -> None:
    """Their messages multiply, so they would never reach 100 hops."""
    replies: list[str] = []
    names = "ada", "bo", "cy"
    team = [chatty_agent(name, replies, answers_itself=answers_itself) for name in names]

    with InProcessWorker(client, *team):
        publish_and_drain(client, "room", "Any thoughts?")

    assert len(replies) == expected
    assert "keep replying to each other on the topic 'room'" in caplog.text
    assert "Use a session" in caplog.text


@pytest.mark.quick
def test_max_hops_lets_agents_reply_for_longer(client: Client) -> None:
    """Each of the two agents begins a chain."""
    replies: list[str] = []
    team = [chatty_agent(name, replies, answers_itself=False, max_hops=8) for name in ("ada", "bo")]

    with InProcessWorker(client, *team):
        publish_and_drain(client, "room", "Any thoughts?")

    assert len(replies) == 2 * 8


def test_crawlers_that_share_a_group_are_not_stopped(client: Client) -> None:
    """The second agent continues the chain of the first."""
    visitors: dict[int, str] = {}

    def crawler(name: str, last_page: int) -> Agent:
        agent = Agent(name)

        @agent.on("pages", group="crawlers")
        async def visit(ctx: Context, body: int) -> None:
            visitors.setdefault(body, name)
            if body == last_page:
                await asyncio.Event().wait()
            await ctx.publish("pages", body + 1)

        return agent

    with InProcessWorker(client, crawler("ada", last_page=2), drain_timeout=0):
        client.bus.publish("pages", 0)
        wait_until(lambda: 2 in visitors)
    with InProcessWorker(client, crawler("bo", last_page=10), drain_timeout=0):
        wait_until(lambda: 10 in visitors)

    assert set(visitors.values()) == {"ada", "bo"}


@pytest.mark.quick
def test_replies_are_counted_through_the_tasks_that_listeners_enqueue(client: Client) -> None:
    """The guides recommend a task for each paid model call."""
    helpers = Agent("helpers")

    @helpers.task
    async def think(ctx: Context, name: str) -> None:
        await ctx.spawn("speak", {"name": name})

    @helpers.task
    async def speak(ctx: Context, name: str) -> None:
        await ctx.publish("room", name)

    def member(name: str) -> Agent:
        agent = Agent(name)

        @agent.on("room")
        async def hear(body: str) -> None:
            if body != name:
                await think.delay_async(name)

        return agent

    with InProcessWorker(client, helpers, member("ada"), member("bo")):
        client.bus.publish("room", "ada")
        (failed,) = wait_until(lambda: client.tasks.list(state="failed"))

    assert "ada, bo keep replying" in str(client.tasks.get(failed.id).error)
    assert client.queues.get("default").enqueued == 2 * 6


@pytest.mark.has_long_form
def test_a_listener_fans_out_beyond_the_capacity_of_its_own_topic(client: Client) -> None:
    """It waits for room, while other calls of the same listener make room."""
    crawler = Agent("crawler")
    amount = by_form(short=300, long=10_000)
    seen: set[int] = set()

    @crawler.on("pages")
    async def visit(ctx: Context, body: int) -> None:
        seen.add(body)
        for page in range(amount if body < 0 else 0):
            await ctx.publish("pages", page, timeout=600)

    client.bus.set_channel_capacity("pages", max_entries=50)
    with InProcessWorker(client, crawler):
        publish_and_drain(client, "pages", -1)

    assert len(seen) == amount + 1


@pytest.mark.quick
def test_a_session_closes_when_its_speaker_fails_to_answer(client: Client) -> None:
    """A failure on another turn does not matter, since the speaker can still answer."""
    agent = Agent("ada")

    @agent.on(max_deliveries=1)
    async def speak(ctx: Context, body: str) -> None:
        if body != "easy":
            raise RuntimeError(body)
        await ctx.session.say("an answer")

    with InProcessWorker(client, agent):
        pass  # creates the mailbox
    session = client.sessions.open("debate", participants=["ada"], agent="me", order="round-robin")
    session.say("an aside", to=["ada"])
    session.say("easy")
    with InProcessWorker(client, agent):
        wait_until(lambda: session.get().next_speaker == "me")
        session.say("hard")
        *_, last = session.follow()

    assert (last.kind, last.body) == ("closed", {"why": "speaker-failed"})
    assert session.get().next_speaker == "ada"


delegator = Agent("delegator")


@delegator.task
async def delegate(ctx: Context, left: int, detached_at: int = -1, rounds: int = 0) -> str:
    if rounds:
        await ctx.continue_as_new({"left": left, "detached_at": detached_at, "rounds": rounds - 1})
    if not left:
        return "answer"
    args = {"left": left - 1, "detached_at": detached_at, "rounds": 2}
    answer: str = await ctx.wait_for(
        await ctx.spawn("delegate", args, detached=left == detached_at)
    )
    return answer


@pytest.mark.quick
def test_children_have_a_maximum_depth(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A detached child starts again at zero, and `continue_as_new` keeps the depth."""
    monkeypatch.setenv("COORDQ_MAX_DEPTH", "2")

    with InProcessWorker(client, delegator):
        assert delegate.run(client, 2) == "answer"
        assert delegate.run(client, 5, detached_at=3) == "answer"
        with pytest.raises(TaskFailed, match="already 2 children deep"):
            delegate.run(client, 3)


@pytest.mark.long
def test_the_first_task_of_an_endless_chain_says_why_it_has_failed(client: Client) -> None:
    """The error passes through a hundred parents."""
    with InProcessWorker(client, delegator), pytest.raises(TaskFailed, match="100 children deep"):
        delegate.run(client, 101)
