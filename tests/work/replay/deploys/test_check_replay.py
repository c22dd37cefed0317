"""`check_replay` says of a saved journal what a worker would find, and has no effect."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from pydantic import SecretStr

import coordq
from coordq import Agent, Client, Context, Middleware, Snooze, SyncContext
from coordq.errors import InvalidInput, InvalidOption, Refused
from coordq.testing import SavedJournal, check_replay, check_replay_async, run_burst
from tests.work.replay.deploys.releases import begin, problem_of, release, run
from tests.work.replay.generated_handlers import run_to_end


def following(calls: str, done: list[str], *, is_sync: bool = False) -> Callable[..., Any]:
    """Returns a handler that makes calls such as "step:draft approval:send effect:mail"."""

    async def make_calls(ctx: Any) -> None:
        for call in calls.split():
            kind, _, key = call.partition(":")
            if kind == "effect":
                done.append(key)
                continue
            result = {
                "step": lambda key: ctx.step(key, done.append, key),
                "approval": ctx.wait_approval,
                "signal": ctx.wait_signal,
                "spawn": lambda key: ctx.spawn("other", {"text": key}, key="child"),
            }[kind](key)
            if not is_sync:
                await result

    def sync_handler(ctx: SyncContext) -> None:
        run_to_end(make_calls(ctx))

    async def async_handler(ctx: Context) -> None:
        await make_calls(ctx)

    return sync_handler if is_sync else async_handler


def journal_of(client: Client, handler: Callable[..., Any]) -> SavedJournal:
    """Returns the journal of a task that waits."""
    return client.tasks.journal(begin(client, handler).id)


def refusal(journal: SavedJournal, handler: Callable[..., Any], **options: Any) -> str:
    """Returns the code and the message of the error that the check raises."""
    with pytest.raises(Refused) as caught:
        check_replay(journal, release(handler), **options)
    return f"{caught.value.code}: {caught.value.message}"


@pytest.mark.integration
@pytest.mark.parametrize("is_sync", [False, True])
def test_changes_before_an_open_wait_are_found_and_those_after_it_are_free(
    client: Client, *, is_sync: bool
) -> None:
    """The wait has no entry yet, but will have one when its answer comes."""
    journal = journal_of(client, following("step:a spawn:x signal:paid", []))
    done: list[str] = []
    problems = {
        "step:b": "The journal has the step 'a' next, but the handler asked for the step 'b'",
        "step:a spawn:y": "The journal has the child 'child' with another task or other arguments",
        "step:a spawn:x step:b signal:paid": "waits at the signal 'paid', but the handler asked",
        "step:a spawn:x signal:payment": "but the handler asked for the signal 'payment'",
        "step:a spawn:x": "The task waits at the signal 'paid', but the handler returned",
    }

    for calls, problem in problems.items():
        message = refusal(journal, following(calls, done, is_sync=is_sync))
        assert message.startswith("journal-mismatch: Task 'job' does not match its journal.")
        assert problem in message
    free = following("step:a spawn:x signal:paid step:new", done, is_sync=is_sync)
    check_replay(journal, release(free))
    assert done == []


@pytest.mark.integration
def test_the_problem_is_that_of_the_held_task(client: Client) -> None:
    """A held task can be checked too, to learn whether a fix will let it go on."""
    old = following("step:a approval:ok", [])
    new = following("step:b approval:ok", [])
    handle = begin(client, old)
    client.tasks.approve(handle.id)
    problem = problem_of(run(client, handle, new))
    journal = client.tasks.journal(handle.id)

    assert problem in refusal(journal, new)
    check_replay(journal, release(old))


@pytest.mark.integration
@pytest.mark.parametrize("is_sync", [False, True])
@pytest.mark.parametrize("last", ["", "step:a", "spawn:x"])
def test_the_code_after_the_last_outcome_does_not_run(
    client: Client, last: str, *, is_sync: bool
) -> None:
    """A payment after an approval needs no step, so the check must not be the one to make it."""
    done: list[str] = []
    calls = f"approval:ok {last} effect:pay"
    handle = begin(client, following(calls, []))
    client.tasks.approve(handle.id)
    if last:
        assert run(client, handle, following(calls, [])).state == "succeeded"

    check_replay(client.tasks.journal(handle.id), release(following(calls, done, is_sync=is_sync)))
    assert done == []


def test_a_patch_before_an_open_wait_is_false(client: Client) -> None:
    """Otherwise the check would refuse the very remedy that it recommends."""
    journal = journal_of(client, following("approval:ok", []))

    async def patched(ctx: Context) -> None:
        if await ctx.patched("review"):
            await ctx.step("review", print)
        await ctx.wait_approval("ok")

    check_replay(journal, release(patched))


@pytest.mark.usefixtures("impatient")
def test_each_parallel_wait_and_result_is_checked(client: Client) -> None:
    """The replay ends only when the last of the branches has been looked at."""

    def version(second: Callable[[], Any], *signals: str) -> Callable[..., Any]:
        async def handler(ctx: Context) -> None:
            await asyncio.gather(ctx.step("a", int), ctx.step("b", second))
            await asyncio.gather(*map(ctx.wait_signal, signals))

        return handler

    async def text() -> str:
        return "x"

    async def number() -> int:
        return 1

    journal = journal_of(client, version(text, "left", "right"))
    handle = client.tasks.enqueue("job")
    run(client, handle, version(text))
    finished = client.tasks.journal(handle.id)

    check_replay(journal, release(version(text, "right", "left", "third")))
    assert "waits at the signal 'right'" in refusal(journal, version(text, "left"))
    assert "the step 'b' does not match" in refusal(finished, version(number))


def test_a_checkpoint_lets_the_handler_skip_and_is_not_worked_on(client: Client) -> None:
    """The work after a checkpoint needs no steps, so it must not begin."""
    done: list[str] = []

    async def handler(ctx: Context) -> None:
        if not ctx.state:
            await ctx.step("prepare", int)
            await ctx.checkpoint({"next": 1})
            raise Snooze(3600)
        done.append("work")

    handle = client.tasks.enqueue("job")
    run(client, handle, handler)

    check_replay(client.tasks.journal(handle.id), release(handler))
    assert done == []


def test_what_a_handler_sends_in_each_run_is_dropped(client: Client) -> None:
    """Such handlers are common, and must not be reported."""

    @Agent("mail").task
    def notify() -> None: ...

    async def handler(ctx: Context) -> None:
        ctx.progress(1, 2)
        ctx.spend(1)
        await ctx.emit("hello")
        await ctx.publish("orders", {})
        await ctx.client.tasks.enqueue("audit", unique="once")
        await ctx.client.tasks.enqueue_many([("audit", {})])
        await notify.delay_async()
        await ctx.checkpoint(1)
        await ctx.wait_approval("ok")

    check_replay(journal_of(client, handler), release(handler))


@pytest.mark.integration
def test_a_replay_that_cannot_be_completed_never_fits(client: Client) -> None:
    """The reason may lie in the machine of the test, so it is no mismatch either."""
    journal = journal_of(client, following("approval:ok", []))
    may_end = threading.Event()

    async def raises() -> None:
        raise KeyError("region")

    async def snoozes() -> None:
        raise Snooze(5)

    async def hides_refusal(ctx: Context) -> None:
        with suppress(Refused):
            await ctx.client.tasks.signal("started")
        await ctx.wait_approval("ok")

    async def asks(ctx: Context) -> None:
        await ctx.ask("oracle", {})

    async def waits_for_enqueued(ctx: Context) -> None:
        await ctx.wait_for(await ctx.client.tasks.enqueue("other", unique="once"))

    async def hangs() -> None:
        await asyncio.Event().wait()

    def blocks() -> None:
        may_end.wait()

    problems: dict[Callable[..., Any], str] = {
        raises: "The handler raised KeyError ('region') before it came to the approval 'ok'",
        snoozes: "The handler raised Snooze",
        hides_refusal: "A request to Redis outside steps was refused",
        asks: "A question to another agent outside steps was refused",
        waits_for_enqueued: "waits for a task that it has enqueued outside steps",
    }
    for handler, problem in problems.items():
        message = refusal(journal, handler)
        assert message.startswith("not-checked: Task 'job' could not be checked.")
        assert problem in message
    assert "not-checked" in refusal(journal, hangs, timeout=0.01)
    try:
        assert "ran for" in refusal(journal, blocks, timeout=0.01)
    finally:
        may_end.set()
    with pytest.raises(Refused, match="no handler"):
        check_replay(journal, Agent("other"))


def test_an_unfinished_step_is_not_entered(client: Client) -> None:
    """Its inner steps may not fit, but only running it would show that."""
    entered = []

    async def handler(ctx: Context) -> None:
        async def outer() -> None:
            entered.append(1)
            await ctx.step("inner", int)
            raise Snooze(3600)

        await ctx.step("outer", outer)

    handle = client.tasks.enqueue("job")
    run(client, handle, handler)

    assert "inside the step 'outer'" in refusal(client.tasks.journal(handle.id), handler)
    assert entered == [1]


def test_only_the_hooks_around_the_handler_are_called(client: Client) -> None:
    """Middleware may have steps, but nobody must be paged about a check."""
    journal = journal_of(client, following("step:audit approval:ok", []))
    called: list[str] = []

    class Audit(Middleware):
        async def wrap_run(self, ctx: Context, call_next: Any) -> Any:
            await ctx.step("audit", called.append, "step")
            return await call_next()

        def on_suspend(self, ctx: Context, *, wait: Any) -> None:
            called.append("on_suspend")

        def on_error(self, ctx: Context, *, error: Any, will_retry: bool) -> None:
            called.append("on_error")

    async def raises() -> None:
        raise KeyError

    def needs_order(order: int) -> int:
        return order

    def agent_with(handler: Callable[..., Any]) -> Agent:
        agent = Agent("shop", middleware=[Audit()])
        agent.task(name="job", max_attempts=1)(handler)
        return agent

    check_replay(journal, agent_with(following("approval:ok", [])))
    with pytest.raises(Refused, match="KeyError"):
        check_replay(journal, agent_with(raises))
    with pytest.raises(Refused, match=r"does not match its journal.*order"):
        check_replay(journal, agent_with(needs_order))
    assert called == []


@pytest.mark.integration
def test_a_validation_is_no_part_of_the_handler(client: Client) -> None:
    """Its spawn and its wait are in the journal, both while it waits and afterwards."""
    agent = release(following("step:a", []), validate_by="reviewer")
    reviewer = Agent("critic", role="reviewer")

    @reviewer.task
    def validate(**_question: Any) -> bool:
        return True

    handle = client.tasks.enqueue("job")
    run_burst(client, agent)
    check_replay(client.tasks.journal(handle.id), agent)

    run_burst(client, agent, reviewer)
    assert handle.describe().state == "succeeded"
    check_replay(client.tasks.journal(handle.id), agent)


def test_secrets_are_masked_in_step_keys_and_result_keys(client: Client) -> None:
    """An exported journal is meant to be committed as a test file."""
    agent = Agent("shop")

    @agent.task
    async def job(ctx: Context, login: SecretStr) -> None:
        secret = login.get_secret_value()
        try:
            await ctx.step.options(max_attempts=1)(f"check-{secret}", lambda: int("no"))
        except ValueError:
            await ctx.step("report", lambda: [{secret: "invalid"}])

    handle = client.tasks.enqueue("job", {"login": SecretStr("hunter22")})
    run_burst(client, agent)

    assert handle.describe().state == "succeeded"
    journal = client.tasks.journal(handle.id)
    assert "hunter22" not in str(journal.to_json())
    check_replay(journal, agent)


def test_a_file_has_large_values_and_no_secrets(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It goes into a repository, and has to work without the blob store and the children."""
    monkeypatch.setenv("COORDQ_BLOB_URL", str(tmp_path / "blobs"))
    agent = Agent("shop")
    seen = []

    @agent.task
    def child() -> str:
        return "y" * 300_000

    @agent.task
    async def job(ctx: Context, login: SecretStr, text: str) -> None:
        page = await ctx.step("fetch", lambda: login.get_secret_value() + "x" * 1_100_000)
        result = await ctx.wait_for(await ctx.spawn(child))
        seen.append((page.count("x"), len(result), len(text)))
        await ctx.wait_approval("ok")

    with coordq.connect(url) as client:
        args = {"login": SecretStr("hunter22"), "text": "z" * 1_100_000}
        handle = client.tasks.enqueue("job", args, headers={"authorization": "Bearer 1234"})
        run_burst(client, agent)
        client.tasks.journal(handle.id).save(tmp_path / "job.json")
        assert "hunter22" in str(client.tasks.journal(handle.id, show_secrets=True).to_json())
    seen.clear()

    check_replay(tmp_path / "job.json", agent)
    assert seen == [(1_100_000, 300_000, 1_100_000)]
    assert "hunter22" not in (tmp_path / "job.json").read_text()
    assert "Bearer" not in (tmp_path / "job.json").read_text()


async def test_an_async_test_uses_its_own_event_loop(client: Client) -> None:
    """So handlers can share what the test has opened."""
    journal = journal_of(client, following("approval:ok", []))
    loops = []

    async def handler(ctx: Context) -> None:
        loops.append(asyncio.get_running_loop())
        await ctx.wait_approval("ok")

    await check_replay_async(journal, release(handler))
    assert loops == [asyncio.get_running_loop()]
    with pytest.raises(InvalidOption, match="check_replay_async"):
        check_replay(journal, release(handler))
    client.tasks.enqueue("job")  # the test itself may write again


def test_another_file_is_refused(tmp_path: Path) -> None:
    """The output of `coordq show` is easily mistaken for a journal."""
    (tmp_path / "task.json").write_text('{"id": "x"}')
    with pytest.raises(InvalidInput, match="coordq task journal"):
        SavedJournal.load(tmp_path / "task.json")
