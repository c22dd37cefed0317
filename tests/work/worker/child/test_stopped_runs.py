"""What a run with steps may still do when it is stopped, or when its claim is gone."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

import pytest

from coordq import Client, Context, Middleware, SyncContext
from coordq.engine.async_engine import open_async_engine
from coordq.work.handlers.agent import Agent
from coordq.work.journal.model import STEP, SUCCEEDED, Entry
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.replay.errors import cancellation
from coordq.work.replay.writer import BUFFER_BYTES
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.child.running.executor import Executor
from tests.claims import agent_of
from tests.waiting import wait_until, wait_until_async
from tests.work.manual_worker import claim_task, succeed


@dataclass
class Run:
    """A run that has begun."""

    executor: Executor
    claim: Claim
    outcome: asyncio.Task[Any]

    def stop(self, reason: str = "cancelled") -> None:
        assert self.executor.cancel(self.claim.key, reason)


@asynccontextmanager
async def running(client: Client, agent: Agent, **claim_fields: Any) -> AsyncIterator[Run]:
    """Enqueues and claims the only task of an agent, and runs it to its first `await`."""
    (name,) = agent.handlers
    client.tasks.enqueue(name, **agent.handlers[name].declared_options)
    claim = replace(claim_task(client, name), **claim_fields)
    url = client.engine.address.url
    async with await open_async_engine(url, namespace=client.namespace) as engine:
        executor = Executor([agent], engine=lambda: engine, grace_s=60)
        outcome = asyncio.create_task(executor.run(claim))
        await asyncio.sleep(0)
        yield Run(executor, claim, outcome)
        await executor.close()


async def end_of(client: Client, handler: Callable[..., Any], **options: Any) -> TaskOutcome:
    """The outcome of a run that nobody stops."""
    async with running(client, agent_of(handler, **options)[0]) as run:
        outcome: TaskOutcome = await run.outcome
    return outcome


async def forever() -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("second_reason", "kind", "is_finished"),
    [("deadline", "cancelled", True), ("shutdown", "release", False)],
)
async def test_only_giving_the_task_back_interrupts_its_clean_up(
    client: Client, second_reason: str, kind: str, *, is_finished: bool
) -> None:
    """Another worker then does the rest. Meanwhile the step sees its own time, and no cancel."""
    seen: list[Any] = []
    may_end = asyncio.Event()

    async def delete(ctx: Context) -> None:
        seen.extend([ctx.cancelled, ctx.remaining()])
        await may_end.wait()
        seen.append("deleted")

    async def handler(ctx: Context) -> None:
        try:
            await forever()
        finally:
            await ctx.step("delete", delete, ctx)

    async with running(client, agent_of(handler)[0]) as run:
        assert not run.executor.is_cleaning_up(run.claim.key)
        run.stop()
        await wait_until_async(lambda: seen)
        assert run.executor.is_cleaning_up(run.claim.key)
        run.stop(second_reason)
        may_end.set()
        outcome = await run.outcome

    assert not run.executor.is_cleaning_up(run.claim.key)
    assert seen[0] is False
    assert seen[1] is not None
    assert (outcome.kind, "deleted" in seen) == (kind, is_finished)
    assert outcome.has_clean_up is not is_finished


async def test_a_shutdown_does_not_undo_a_cancel(client: Client) -> None:
    """Without a clean-up, nothing is left for another worker."""
    async with running(client, agent_of(forever)[0]) as run:
        run.stop()
        run.stop("shutdown")

        assert (await run.outcome).kind == "cancelled"


async def test_a_shutdown_waits_for_the_thread_that_cleans_up(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """It is told to stop, and is not yet taken for one that refuses to."""
    events: list[str] = []

    def work(ctx: SyncContext, what: str) -> None:
        events.append(what)
        wait_until(lambda: ctx.cancelled)

    def handler(ctx: SyncContext) -> None:
        try:
            work(ctx, "work")
        finally:
            ctx.step.options(cleanup=True)("delete", work, ctx, "delete")

    async with running(client, agent_of(handler)[0]) as run:
        await wait_until_async(lambda: events)
        run.stop()
        await wait_until_async(lambda: "delete" in events)
        run.stop("shutdown")

        assert (await run.outcome).kind == "release"
    assert "does not stop" not in caplog.text


@pytest.mark.parametrize(
    ("options", "kind", "deletions"),
    [
        ({"max_attempts": 2}, "retry", 0),
        ({"max_attempts": 1}, "failed", 1),
        ({"max_attempts": 2, "retry_on": KeyError}, "failed", 1),
    ],
)
async def test_a_timeout_is_cleaned_up_once_if_no_attempt_follows(
    client: Client, options: dict[str, Any], kind: str, deletions: int
) -> None:
    """The next attempt needs the sandbox. After the last, no run is left to retry the step."""
    attempts: list[int] = []

    async def delete() -> None:
        attempts.append(1)
        raise KeyError

    async def handler(ctx: Context) -> None:
        try:
            await forever()
        finally:
            await ctx.step.options(max_attempts=5)("delete", delete)

    outcome = await end_of(client, handler, timeout=0.001, **options)

    assert (outcome.kind, len(attempts)) == (kind, deletions)


async def test_no_clean_up_step_starts_when_the_time_for_them_is_over(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nor does another run follow, or a cancel would never free the slot."""
    monkeypatch.setattr(cancellation, "CLEAN_UP_S", 0)
    started: list[int] = []

    async def handler(ctx: Context) -> None:
        try:
            await forever()
        finally:
            for number in range(2):
                await ctx.step("delete", started.append, number)

    async with running(client, agent_of(handler)[0]) as run:
        run.stop()
        outcome = await run.outcome

    assert (outcome.kind, outcome.has_clean_up, started) == ("cancelled", False, [0])


@pytest.mark.parametrize("has_step", [True, False])
async def test_an_error_after_a_cancel_is_logged_if_it_ends_a_clean_up(
    client: Client, caplog: pytest.LogCaptureFixture, *, has_step: bool
) -> None:
    """Something may be left behind then, and the task is simply cancelled."""

    async def handler(ctx: Context) -> None:
        try:
            await forever()
        finally:
            if has_step:
                await ctx.step("delete", int)
            raise KeyError

    async with running(client, agent_of(handler)[0]) as run:
        run.stop()

        assert (await run.outcome).kind == "cancelled"
    assert ("its clean-up has failed" in caplog.text) is has_step


async def test_an_error_that_a_stop_causes_is_no_failure_of_the_step(client: Client) -> None:
    """The worker that takes over must try the step, and not go on with its fallback."""
    has_begun = asyncio.Event()

    async def call() -> None:
        has_begun.set()
        try:
            await forever()
        finally:
            raise ConnectionError

    async def handler(ctx: Context) -> None:
        await ctx.step.options(max_attempts=1)("call", call)

    async with running(client, agent_of(handler)[0]) as run:
        await has_begun.wait()
        run.stop("shutdown")

        assert (await run.outcome).kind == "release"
    assert client.tasks.steps(run.claim.id) == []


async def test_a_thread_that_is_blocked_in_a_step_leaves_its_clean_up_to_another_run(
    client: Client,
) -> None:
    """It never comes to its `finally` block."""
    has_begun, may_end = threading.Event(), threading.Event()

    def read() -> None:
        has_begun.set()
        may_end.wait(60)

    def handler(ctx: SyncContext) -> None:
        ctx.step("read", read)

    async with running(client, agent_of(handler)[0]) as run:
        await wait_until_async(has_begun.is_set)
        (calls,) = run.executor.threads.calls.values()
        run.stop()
        run.executor.threads.stop_waiting()
        outcome = await run.outcome
        may_end.set()
        await wait_until_async(lambda: not calls, what="the end of the thread")

    assert (outcome.kind, outcome.has_clean_up) == ("cancelled", True)


async def test_a_cancelled_thread_stops_quietly_at_its_next_wait(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The warning is only for a wait in a clean-up."""
    has_begun = threading.Event()

    def handler(ctx: SyncContext) -> None:
        has_begun.set()
        wait_until(lambda: ctx.cancelled)
        ctx.sleep(60)

    async with running(client, agent_of(handler)[0]) as run:
        await wait_until_async(has_begun.is_set)
        run.stop()

        assert (await run.outcome).kind == "cancelled"
    assert "clean-up" not in caplog.text


async def test_a_clean_up_run_is_cancelled_where_it_would_continue_as_new(client: Client) -> None:
    """Its `except CancelledError` has to run."""
    seen: list[type[BaseException]] = []

    async def handler(ctx: Context) -> None:
        try:
            await ctx.continue_as_new()
        except BaseException as error:
            seen.append(type(error))
            raise

    async with running(client, agent_of(handler)[0], stop_reason="cancelled") as run:
        assert (await run.outcome).kind == "cancelled"
    assert seen == [asyncio.CancelledError]


async def test_a_cancel_during_a_replay_leaves_the_clean_up_to_another_run(client: Client) -> None:
    """The handler does not know yet what its earlier runs have created."""
    deleted: list[str] = []

    async def handler(ctx: Context) -> None:
        try:
            await forever()
        finally:
            await ctx.step("delete", deleted.append, "nothing")

    journal = ParsedJournal([Entry(STEP, "create#1", SUCCEEDED, number=1)])
    async with running(client, agent_of(handler)[0], journal=journal) as run:
        run.stop()
        outcome = await run.outcome

    assert (outcome.kind, outcome.has_clean_up, deleted) == ("cancelled", True, [])


async def test_a_cancelled_run_does_not_wait_for_a_branch_that_goes_on_as_before(
    client: Client,
) -> None:
    """Only those that were cancelled may still clean up."""
    branches: list[asyncio.Task[None]] = []
    has_worked = asyncio.Event()

    async def background(ctx: Context) -> None:
        await ctx.step("work", int)
        has_worked.set()
        await forever()

    async def handler(ctx: Context) -> None:
        branches.append(asyncio.create_task(background(ctx)))
        try:
            await forever()
        finally:
            await ctx.step("delete", int)

    async with running(client, agent_of(handler)[0]) as run:
        await has_worked.wait()
        run.stop()

        assert (await run.outcome).has_clean_up is False
        assert not branches[0].cancelling()


CALLS: dict[str, Callable[[Context], Any]] = {
    "step": lambda ctx: ctx.step("charge", int),
    "checkpoint": lambda ctx: ctx.checkpoint(1),
    "emit": lambda ctx: ctx.emit("x" * (BUFFER_BYTES - 2)),  # only a full buffer waits for Redis
    "wait_for": lambda ctx: ctx.wait_for(ctx.task_id),
}


@pytest.mark.parametrize("method", CALLS)
async def test_a_handler_does_not_get_past_a_write_without_its_claim(
    client: Client, method: str
) -> None:
    """Another run has taken over, and no heartbeat has told this one yet."""
    is_lost = asyncio.Event()
    went_on: list[str] = []

    async def handler(ctx: Context) -> None:
        await is_lost.wait()
        await CALLS[method](ctx)
        went_on.append(method)

    async with running(client, agent_of(handler)[0]) as run:
        succeed(client, run.claim)
        is_lost.set()

        assert (await run.outcome, went_on) == (None, [])


@pytest.mark.parametrize("method", ["step", "checkpoint"])
async def test_a_context_is_useless_after_its_run(client: Client, method: str) -> None:
    """An asyncio task that a handler has left behind must not start paid work."""
    contexts: list[Context] = []

    async def handler(ctx: Context) -> None:
        contexts.append(ctx)

    await end_of(client, handler)

    with pytest.raises(asyncio.CancelledError):
        CALLS[method](contexts[0]).close()


class ResultRecorder(Middleware):
    """Keeps the results that it is told about."""

    def __init__(self) -> None:
        self.results: list[Any] = []

    def after_run(self, ctx: Context, *, result: Any = None, error: Any = None) -> None:
        if error is None:
            self.results.append(result)


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("raises", [False, True])
async def test_a_task_waits_although_its_handler_catches_that(
    client: Client, caplog: pytest.LogCaptureFixture, *, has_middleware: bool, raises: bool
) -> None:
    """What it does instead counts neither for the task nor for middleware, and is reported."""
    recorder = ResultRecorder()
    agent = Agent("a", middleware=[recorder] if has_middleware else [])

    @agent.task
    async def handler(ctx: Context) -> str:
        with suppress(BaseException):
            await ctx.wait_approval("pay")
        assert not raises
        return "paid"

    async with running(client, agent) as run:
        assert (await run.outcome).kind == "suspend"
    assert recorder.results == []
    assert "it caught the exception that suspends it" in caplog.text


async def test_a_round_that_continues_is_not_sent_for_validation(client: Client) -> None:
    """It has no result yet."""

    async def handler(ctx: Context) -> None:
        await ctx.continue_as_new()

    assert (await end_of(client, handler, validate_by="critic")).kind == "continue"
