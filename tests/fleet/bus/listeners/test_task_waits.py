"""A task suspends for an answer or for the end of a session, and its cancel ends both."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Client, Context, SyncContext
from coordq.errors import AskFailed, TaskFailed, WaitTimeout
from coordq.testing import InProcessWorker
from coordq.work.tasks.audit._sync.api import Audit
from tests.waiting import wait_until

lead, oracle, bull, bear = map(Agent, ["lead", "oracle", "bull", "bear"])
happened: list[Any] = []
AT_ONCE = Backoff(base=0.01, max=0.01)


async def until_cancelled(name: str) -> None:
    happened.append(f"{name} began")
    try:
        await asyncio.Event().wait()
    finally:
        happened.append(f"{name} stopped")


@oracle.on(max_deliveries=1)
async def answer(body: str) -> str:
    if body == "endless":
        await until_cancelled("plain")
    if body == "stuck" and "plain began" not in happened:
        await until_cancelled("plain")
    happened.append(body)
    if body == "broken" or (body == "flaky" and happened.count(body) == 1):
        raise ValueError("no idea")
    return body.upper()


@oracle.on("oracle.slow", durable=True)
async def ponder(ctx: Context, body: str) -> str:
    if body == "endless" or (body == "stuck" and "durable began" not in happened):
        await until_cancelled("durable")
    if body == "stuck":
        return "STUCK"
    return str((await ctx.wait_approval("say")).value)


async def speak(ctx: Context, body: str) -> None:
    happened.append(ctx.agent)
    if body == "broken":
        raise coordq.Reject("no opinion")
    if body == "endless":
        await until_cancelled("speaker")
    if body == f"{ctx.agent} fails" + "!" * (ctx.agent == "bear") and "failed" not in happened:
        happened.append("failed")
        raise coordq.Reject("not yet")
    if (
        body == f"{ctx.agent} hangs" + "!" * (ctx.agent == "bear")
        and "speaker began" not in happened
    ):
        await until_cancelled("speaker")
    await ctx.session.say(f"{body}!", close=body.endswith("!!"))


bull.on(kind="your-turn", durable=True)(speak)
bear.on(kind="your-turn")(speak)


@lead.task(backoff=AT_ONCE, max_attempts=2)
def ask(ctx: SyncContext, to: str, body: str, seconds: float = 60) -> Any:
    ctx.step("prepare", int)
    answer = ctx.ask(to, body, timeout=seconds)
    ctx.sleep(0.01)  # A sync handler is replayed after this.
    return answer


@lead.task(max_attempts=1)
async def only_ask(ctx: Context, to: str, body: str) -> Any:
    return await ctx.ask(to, body, timeout=60)


@lead.task
def ask_without_steps(ctx: SyncContext) -> Any:
    happened.append("ran")
    return ctx.ask("oracle", "once")


@lead.task
def carry_on(ctx: SyncContext) -> list[str]:
    ctx.step("prepare", int)
    errors = []
    for to, body, seconds in [("oracle", "broken", 60), ("oracle.slow", "", 0.05)]:
        try:
            ctx.ask(to, body, timeout=seconds)
        except (AskFailed, WaitTimeout) as error:
            errors.append(type(error).__name__)
        ctx.sleep(0.01)
    return errors


@lead.task
async def ask_in_all_ways(ctx: Context) -> list[str]:
    async def in_branch(body: str) -> Any:
        return await ctx.ask("oracle", body)

    answers = [await ctx.step("ask", ctx.ask, "oracle", "a")]
    answers += await asyncio.gather(ctx.ask("oracle", "b"), ctx.ask("oracle", "c"))
    answers += await asyncio.gather(in_branch("d"), in_branch("e"))
    async with asyncio.timeout(60):
        answers.append(await ctx.ask("oracle", "f"))
    await ctx.step("fail once", fail_once, [])  # A mutable argument makes the retry a replay.
    return answers


async def fail_once(_: list[None]) -> None:
    if coordq.current_context().attempt == 1:
        raise coordq.Retry(0.01)


@lead.task(max_attempts=1, timeout=1)
async def ask_in_step(ctx: Context, to: str) -> None:
    await ctx.step("ask", ctx.ask, to, "endless", timeout=600)


@lead.task
def debate(ctx: SyncContext, thesis: str, options: dict[str, Any]) -> list[list[str]]:
    rules = {"order": "round-robin", "first_turn": thesis, **options}
    session = ctx.client.sessions.open(participants=["bull", "bear"], **rules)
    turns = ctx.wait_for(session)
    ctx.sleep(0.01)
    return [[turn.speaker, turn.body] for turn in turns]


@lead.task
async def open_and_return(ctx: Context) -> str:
    return (await ctx.client.sessions.open(participants=["bull"])).id


@pytest.fixture(params=[1, 4], ids=["one shard", "four shards"])
def client(request: pytest.FixtureRequest, url: str) -> Iterator[Client]:
    happened.clear()
    with coordq.connect(f"{url}&shards={request.param}") as client:
        yield client


@pytest.fixture
def team(client: Client) -> Iterator[Client]:
    with InProcessWorker(client, lead, oracle, bull, bear):
        yield client
    assert Audit(client.engine).run().findings == []


def test_a_task_is_suspended_until_its_answer_comes(team: Client) -> None:
    handle = ask.enqueue(team, "oracle.slow", "")
    (request,) = wait_until(team.tasks.approvals, what="the oracle")
    wait_until(lambda: handle.describe().state == "suspended", what="the suspension")
    assert "the answer to a question" in team.tasks.why(handle.id)

    team.tasks.approve(request.task_id, value=42)

    assert handle.result(30) == "42"


def test_replays_ask_each_question_once(team: Client) -> None:
    assert ask_in_all_ways.enqueue(team).result(30) == [*"ABCDEF"]
    assert sorted(happened) == [*"abcdef"]


def test_a_handler_that_is_not_written_for_replays_is_not_replayed(team: Client) -> None:
    assert ask_without_steps.enqueue(team).result(30) == "ONCE"
    assert happened == ["ran", "once"]


def test_the_next_attempt_asks_again_after_an_error(team: Client) -> None:
    assert ask.enqueue(team, "oracle", "flaky").result(30) == "FLAKY"
    assert happened == ["flaky", "flaky"]


def test_a_replay_gets_the_errors_that_the_handler_has_caught(team: Client) -> None:
    assert carry_on.enqueue(team).result(30) == ["AskFailed", "WaitTimeout"]
    assert happened == ["broken"]


def test_a_journal_without_the_answer_continues(client: Client) -> None:
    """An older journal has nothing for `ctx.ask`, like `client.bus.ask`."""
    old, new = Agent("old"), Agent("old")

    @old.task(name="work")
    def before(ctx: SyncContext) -> Any:
        return [ctx.client.bus.ask("oracle", "first"), ctx.wait_approval("go")]

    @new.task(name="work")
    def after(ctx: SyncContext) -> Any:
        first = ctx.ask("oracle", "first")
        ctx.wait_approval("go")
        return [first, ctx.ask("oracle", "second")]

    with InProcessWorker(client, old, oracle):
        handle = before.enqueue(client)
        wait_until(client.tasks.approvals, what="the approval")
    client.tasks.approve(handle.id)
    with InProcessWorker(client, new, oracle):
        assert client.tasks.result(handle.id, timeout=30) == ["FIRST", "SECOND"]


@pytest.mark.parametrize(("to", "listener"), [("oracle", "plain"), ("oracle.slow", "durable")])
@pytest.mark.parametrize("has_timed_out", [False, True])
def test_a_cancel_stops_the_listener_that_works_on_a_question(
    team: Client, to: str, listener: str, *, has_timed_out: bool
) -> None:
    handle = ask_in_step.enqueue(team, to) if has_timed_out else ask.enqueue(team, to, "endless")
    wait_until(lambda: f"{listener} began" in happened, what="the listener")
    if has_timed_out:
        wait_until(lambda: handle.describe().state == "failed", what="the timeout")

    handle.cancel()

    wait_until(lambda: f"{listener} stopped" in happened, what="the listener to stop")
    wait_until(lambda: not any(group.lag for group in team.bus.groups()), what="the settlement")
    assert team.bus.dead_letters.list() == []


def test_the_question_of_a_cancelled_task_is_not_delivered(client: Client) -> None:
    with InProcessWorker(client, oracle):
        pass
    with InProcessWorker(client, lead):
        handle = ask.enqueue(client, "oracle", "withdrawn")
        wait_until(lambda: handle.describe().state == "suspended", what="the question")
        handle.cancel()
        wait_until(lambda: handle.describe().state == "cancelled", what="the cancel")

    with InProcessWorker(client, oracle):
        wait_until(lambda: not client.bus.group("@oracle").lag, what="the settlement")

    assert happened == []


def test_a_task_holds_a_debate_once_and_gets_its_turns(team: Client) -> None:
    turns = debate.enqueue(team, "Buy", {}).result(30)

    assert turns == [["", "Buy"], ["bull", "Buy!"], ["bear", "Buy!!"], ["bull", "Buy!!!"]]
    assert happened == ["bull", "bear", "bull"]
    assert len(team.sessions.list()) == 1


def test_nobody_is_asked_to_answer_the_last_turn(team: Client) -> None:
    assert len(debate.enqueue(team, "Buy", {"max_turns": 2}).result(30)) == 2
    wait_until(lambda: not any(group.lag for group in team.bus.groups()), what="all deliveries")
    assert happened == ["bull"]


def test_the_wait_ends_with_an_idle_session(team: Client) -> None:
    assert debate.enqueue(team, "", {"first_turn": None, "idle_timeout": 0.3}).result(30) == []


@pytest.mark.parametrize(
    ("order", "reason"), [("round-robin", "no opinion"), ("free", "unhandled")]
)
def test_the_wait_raises_if_a_speaker_has_failed(team: Client, order: str, reason: str) -> None:
    with pytest.raises(TaskFailed, match=f"has failed in session .*{reason}"):
        debate.enqueue(team, "broken", {"order": order}).result(30)


def test_a_cancel_closes_the_session_and_stops_its_speaker(team: Client) -> None:
    handle = debate.options(tenant="acme").enqueue(team, "endless", {})
    wait_until(lambda: "speaker began" in happened, what="the speaker")
    wait_until(lambda: handle.describe().state == "suspended", what="the suspension")
    assert Audit(team.engine).run().findings == []

    handle.cancel()

    wait_until(lambda: "speaker stopped" in happened, what="the speaker to stop")
    wait_until(lambda: team.sessions.list()[0].state == "closed", what="the close")
    (view,) = team.sessions.list()
    assert (view.close_reason, view.job_id, view.tenant) == ("cancelled", handle.id, "acme")


def test_the_cancel_of_a_job_closes_the_sessions_of_its_ended_tasks(team: Client) -> None:
    handle = open_and_return.enqueue(team)
    session = team.sessions.get(handle.result(30))

    team.jobs.get(handle.id).cancel()

    wait_until(lambda: session.get().close_reason == "cancelled", what="the close")


def retry_when(client: Client, task_id: str, state: str) -> None:
    wait_until(lambda: client.tasks.get(task_id).state == state, what=f"the state {state}")
    client.tasks.retry(task_id)


@pytest.mark.parametrize("speaker", ["bull", "bear"])
def test_a_retry_gives_a_failed_speaker_its_turn_again(team: Client, speaker: str) -> None:
    handle = debate.enqueue(team, f"{speaker} fails", {"max_turns": 4})

    retry_when(team, handle.id, "failed")

    assert [name for name, _ in handle.result(30)] == ["", "bull", "bear", "bull"]
    assert len(happened) == len(["bull", "bear", "bull", speaker, "failed"])
    (view,) = team.sessions.list()
    assert [turn.body for turn in team.sessions.get(view.id).follow()][-2].endswith("!!!")


@pytest.mark.parametrize("speaker", ["bull", "bear"])
@pytest.mark.parametrize("whole_job", [False, True])
@pytest.mark.parametrize("at_once", [False, True])
def test_a_retry_after_a_cancel_continues_the_session(
    team: Client, speaker: str, *, whole_job: bool, at_once: bool
) -> None:
    handle = debate.enqueue(team, f"{speaker} hangs", {})
    wait_until(lambda: "speaker began" in happened, what="the speaker")
    (team.jobs.get(handle.id) if whole_job else handle).cancel()
    is_plain_and_unaware = at_once and speaker == "bear"  # It would never notice the cancel.
    if is_plain_and_unaware:
        wait_until(lambda: "speaker stopped" in happened, what="the speaker to stop")
    if not at_once:
        wait_until(lambda: not any(group.lag for group in team.bus.groups()), what="the settlement")
        wait_until(lambda: "speaker stopped" in happened, what="the speaker to stop")

    retry_when(team, handle.id, "cancelled")

    assert [name for name, _ in handle.result(30)] == ["", "bull", "bear", "bull"]
    assert happened.count("bull") + happened.count("bear") == 4


def test_a_retry_after_a_failure_asks_again(team: Client) -> None:
    handle = only_ask.enqueue(team, "oracle", "flaky")

    retry_when(team, handle.id, "failed")

    assert handle.result(30) == "FLAKY"


@pytest.mark.parametrize(("to", "listener"), [("oracle", "plain"), ("oracle.slow", "durable")])
def test_a_retry_after_a_cancel_asks_again(team: Client, to: str, listener: str) -> None:
    handle = ask.enqueue(team, to, "stuck")
    wait_until(lambda: f"{listener} began" in happened, what="the listener")
    wait_until(lambda: handle.describe().state == "suspended", what="the suspension")
    handle.cancel()
    wait_until(lambda: f"{listener} stopped" in happened, what="the listener to stop")

    retry_when(team, handle.id, "cancelled")

    assert handle.result(30) == "STUCK"
