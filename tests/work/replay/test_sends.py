"""A task or message that a step or wait follows is sent once, however often the run is replayed."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest

from coordq import Agent, Backoff, Client, Context, Middleware, SyncContext
from coordq.engine import keys
from coordq.testing import FakeContext, InlineRunner, run_burst
from coordq.work.replay.sends import NOW_MARGIN_S
from tests.waiting import wait_until

NO_DELAY = Backoff.fixed(0)


@pytest.fixture
def agent() -> Agent:
    return Agent("shop")


def mails(client: Client) -> list[Any]:
    """Returns what the tasks in the queue `mail`, which has no worker, were given."""
    tasks = sorted(client.tasks.list(queue="mail"), key=lambda task: task.id)
    return [(client.tasks.get(task.id).args or {})["to"] for task in tasks]


def send_mail(ctx: Any, to: Any) -> Any:
    return ctx.client.tasks.enqueue("mail", {"to": to}, queue="mail")


def approve_all(client: Client, agent: Agent, between: Callable[[], object] = list) -> None:
    """Runs the tasks, and answers each of their requests."""
    run_burst(client, agent)
    while requests := client.tasks.approvals():
        between()
        client.tasks.approve(requests[0].task_id, request=requests[0].id)
        run_burst(client, agent)


def test_two_approvals_do_not_repeat_an_earlier_delay() -> None:
    """The replay gets the first task's handle, and runs no `after_enqueue` hook."""
    handles, hooked, sent = [], [], []

    class Count(Middleware):
        def after_enqueue(self, task: Any, handle: Any) -> None:
            hooked.append(task.name)

    agent = Agent("shop", middleware=[Count()])

    @agent.task
    def mail(text: str) -> None:
        sent.append(text)

    @agent.task
    def refund(ctx: SyncContext) -> None:
        handles.append(mail.delay("we are looking into it").id)
        ctx.wait_approval("clerk")
        mail.delay("we are looking into it")
        ctx.wait_approval("manager")

    with InlineRunner() as runner:
        handle = refund.delay()
        for key in ("clerk", "manager"):
            runner.client.tasks.approve(handle.id, key=key)
            runner.run()
        handle.result(30)

    assert (len(sent), hooked.count("mail")) == (2, 2)
    assert handles == handles[:1] * 3


def test_each_way_to_send_has_one_effect_despite_timestamps(client: Client, agent: Agent) -> None:
    @agent.task
    async def refund(ctx: Context) -> None:
        first = await send_mail(ctx, "one")
        items = [("mail", {"to": [name, time.time()]}) for name in ("ann", "bob")]
        await ctx.client.tasks.enqueue_many(items, queue="mail")
        await ctx.client.tasks.enqueue("mail", {"to": "next"}, queue="mail", depends_on=[first])
        for now in (time.time_ns(), datetime.now(UTC).isoformat(), str(datetime.now())):  # noqa: DTZ005 - a local time
            await ctx.publish("orders", {"at": now})
        await ctx.client.bus.publish("orders", "plain")
        await ctx.client.bus.publish_many([("orders", "many")])
        await asyncio.gather(ctx.publish("orders", ["branch", time.time()]), send_mail(ctx, "two"))
        await ctx.wait_approval("clerk")
        await ctx.wait_approval("manager")

    with client.bus.subscribe("orders", group="audit"):
        handle = refund.enqueue(client)
        approve_all(client, agent)

    handle.result(30)
    assert len(mails(client)) == 5
    assert [group.lag for group in client.bus.groups()] == [6]


@pytest.mark.integration
def test_a_time_that_was_recent_does_not_hide_the_current_time(
    client: Client, agent: Agent
) -> None:
    """The first run takes both times for the current one, but the replay only the second."""
    margin = timedelta(seconds=NOW_MARGIN_S)

    @agent.task
    async def refund(ctx: Context, ordered_at: datetime) -> None:
        await send_mail(ctx, [ordered_at.isoformat(), datetime.now(UTC).isoformat()])
        await ctx.wait_approval("clerk")

    ordered_at = datetime.now(UTC) - margin + timedelta(seconds=2)
    handle = refund.enqueue(client, ordered_at)
    approve_all(client, agent, lambda: wait_until(lambda: datetime.now(UTC) > ordered_at + margin))

    assert (handle.describe().state, len(mails(client))) == ("succeeded", 1)


@pytest.mark.integration
def test_the_order_of_keys_makes_no_difference(client: Client, agent: Agent) -> None:
    names = ["ann", "bob"]

    @agent.task
    def refund(ctx: SyncContext) -> None:
        send_mail(ctx, dict.fromkeys(names))
        ctx.publish("orders", dict.fromkeys(names))
        ctx.wait_approval("clerk")

    with client.bus.subscribe("orders", group="audit"):
        handle = refund.enqueue(client)
        approve_all(client, agent, names.reverse)

    assert (handle.describe().state, len(mails(client))) == ("succeeded", 1)
    assert [group.lag for group in client.bus.groups()] == [1]


def loop_over_rows(client: Client, agent: Agent, before: list[Any], after: list[Any]) -> str:
    """Starts a task that mails each row and waits. The rows change during the wait."""
    rows = [before]

    @agent.task
    def remind(ctx: SyncContext) -> None:
        for row in rows[-1]:
            send_mail(ctx, row)
        ctx.wait_approval("clerk")

    task_id = remind.enqueue(client).id
    run_burst(client, agent)
    rows.append(after)
    client.tasks.approve(task_id)
    return task_id


@pytest.mark.integration
@pytest.mark.parametrize("after", [[1, 2, 3], [2, 1, 3]])
def test_a_row_that_was_added_is_sent_too(client: Client, agent: Agent, after: list[int]) -> None:
    task_id = loop_over_rows(client, agent, [1, 2], after)
    run_burst(client, agent)

    assert (client.tasks.get(task_id).state, mails(client)) == ("succeeded", [1, 2, 3])


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([1, 2], [2, 3]),
        pytest.param([str(UUID(int=1))], [str(UUID(int=2))], marks=pytest.mark.integration),
        pytest.param([19.99], [250.5], marks=pytest.mark.integration),
    ],
)
def test_changed_rows_hold_the_task_until_it_is_resumed(
    client: Client, agent: Agent, before: list[Any], after: list[Any]
) -> None:
    task_id = loop_over_rows(client, agent, before, after)
    run_burst(client, agent)

    assert client.tasks.get(task_id).held
    assert "sends the task 'mail' with other content" in client.tasks.why(task_id)
    assert mails(client) == before

    client.tasks.resume(task_id)
    run_burst(client, agent)
    assert (client.tasks.get(task_id).state, mails(client)) == ("succeeded", [*before, after[-1]])


@pytest.mark.integration
def test_a_task_that_an_older_release_began_is_not_held(client: Client, agent: Agent) -> None:
    task_id = loop_over_rows(client, agent, [1, 2], [2, 3])
    journal = keys.journal(keys.root(client.namespace, 0), task_id)
    answer = client.engine.execute(0, "HGET", journal, 2)
    assert b"tracks_sends" in answer
    client.engine.execute(0, "HSET", journal, 2, answer.replace(b"tracks_sends", b"other"))

    run_burst(client, agent)

    assert (client.tasks.get(task_id).state, mails(client)) == ("succeeded", [1, 2, 3])


@pytest.mark.integration
def test_a_retry_repeats_only_what_no_step_has_followed(client: Client, agent: Agent) -> None:
    @agent.task(backoff=NO_DELAY)
    async def refund(ctx: Context, *, has_step: bool) -> None:
        if has_step:
            await send_mail(ctx, "before")
            await ctx.step("pay", int)
        await send_mail(ctx, "after")
        if ctx.attempt == 1:
            raise ConnectionError

    for has_step in (False, True):
        handle = refund.enqueue(client, has_step=has_step)
        while not handle.describe().state.ended:
            run_burst(client, agent)

    assert mails(client) == ["after", "after", "before", "after", "after"]


@pytest.mark.integration
def test_a_step_does_not_repeat_what_its_inner_step_has_followed(
    client: Client, agent: Agent
) -> None:
    @agent.task(backoff=NO_DELAY)
    async def refund(ctx: Context) -> None:
        async def outer() -> None:
            await send_mail(ctx, "same")
            await ctx.step("inner", int)
            await send_mail(ctx, "same")
            if ctx.attempt == 1:
                raise ConnectionError

        await ctx.step("outer", outer)

    handle = refund.enqueue(client)
    while not handle.describe().state.ended:
        run_burst(client, agent)

    assert mails(client) == ["same"] * 3


@pytest.mark.integration
@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_each_round_of_a_loop_sends_the_same_task_once(
    client: Client, agent: Agent, *, has_checkpoints: bool
) -> None:
    """A run that continues from a checkpoint must not take its call for one that it skips."""

    @agent.task
    async def remind(ctx: Context) -> None:
        await send_mail(ctx, "hello")
        for number in range(ctx.state or 0, 3):
            await send_mail(ctx, "reminder")
            await ctx.wait_approval(f"round {number}")
            if has_checkpoints:
                await ctx.checkpoint(number + 1)

    handle = remind.enqueue(client)
    approve_all(client, agent)

    handle.result(30)
    assert mails(client) == ["hello", "reminder", "reminder", "reminder"]


@pytest.mark.integration
def test_a_rewind_repeats_only_what_came_after_its_step(client: Client, agent: Agent) -> None:
    @agent.task
    async def refund(ctx: Context) -> None:
        await send_mail(ctx, "before")
        await ctx.step("draft", int)
        await send_mail(ctx, "after")
        await ctx.step("pay", int)

    handle = refund.enqueue(client)
    run_burst(client, agent)
    client.tasks.retry(handle.id, from_step="draft")
    run_burst(client, agent)

    assert mails(client) == ["before", "after", "after"]


def test_a_fake_context_publishes_a_timestamp_once(agent: Agent) -> None:
    errors = [ConnectionError()]

    def pay() -> None:
        if errors:
            raise errors.pop()

    @agent.task
    def refund(ctx: SyncContext) -> None:
        ctx.publish("orders", {"at": time.time()})
        ctx.step("pay", pay)

    ctx = FakeContext()
    refund(ctx)

    assert len(ctx.published) == 1
