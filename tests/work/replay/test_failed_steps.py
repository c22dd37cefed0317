"""A step is retried before the handler sees its error, and then its outcome never changes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from coordq import (
    Agent,
    Backoff,
    Client,
    Context,
    Middleware,
    RateLimited,
    Retry,
    Snooze,
    SyncContext,
)
from coordq.errors import (
    ApprovalRejected,
    InvalidInput,
    InvalidOption,
    QueueFull,
    Refused,
    TaskFailed,
)
from coordq.testing import FakeContext, InProcessWorker
from coordq.work.replay import run
from coordq.work.replay.order import outcome_order as order
from tests.waiting import wait_until
from tests.work.handlers import test_steps
from tests.work.handlers.test_steps import calls, child, failure, next_request, pay, start

pytestmark = pytest.mark.integration

client = test_steps.client


async def flaky(what: str, failures: int = 1) -> str:
    """A paid call that fails the first times."""
    calls.append(what)
    if calls.count(what) <= failures:
        raise ConnectionError(f"{what} is down")
    return what


def test_each_step_has_its_own_attempts(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    """The task has three attempts, and survives six errors. `finally` waits for all of them."""

    async def handler(ctx: Context) -> int:
        try:
            for what in "abc":
                await ctx.step("call", flaky, what, 2)
        finally:
            await ctx.step("clean up", pay, "!")
        return ctx.attempt

    handle = start(client, handler)

    assert handle.result(30) == 1
    assert "".join(calls) == "aaabbbccc!"
    first = client.tasks.steps(handle.id)[0]
    assert (first.status, first.attempt) == ("succeeded", 3)
    assert [error["attempt"] for error in first.errors] == [1, 2]
    assert caplog.text.count("max_attempts=1") == 3


@pytest.mark.quick
@pytest.mark.parametrize(
    ("options", "attempts"),
    [
        ({}, 3),
        ({"max_attempts": 2}, 2),
        ({"no_retry_on": OSError}, 1),
        ({"retry_on": (KeyError, ValueError)}, 1),
    ],
)
def test_a_card_is_not_charged_after_its_fallback(
    client: Client, options: dict[str, Any], attempts: int
) -> None:
    """The card would work after the wait."""

    async def handler(ctx: Context) -> str:
        try:
            paid = await ctx.step.options(**options)("card", flaky, "card", attempts)
        except ConnectionError as error:
            paid = await ctx.step("wallet", flaky, "wallet") + f", as the {error}"
        await ctx.sleep(0.001)
        return paid

    assert start(client, handler).result(30) == "wallet, as the card is down"
    assert calls == ["card"] * attempts + ["wallet"] * 2


def test_the_longest_backoff_of_parallel_steps_counts(client: Client) -> None:
    """The record names that step."""

    async def handler(ctx: Context) -> None:
        patient = ctx.step.options(backoff=Backoff.fixed(3600))
        await asyncio.gather(ctx.step("a", flaky, "a"), patient("b", flaky, "b"))

    handle = start(client, handler)
    error: Any = wait_until(lambda: handle.describe().error)

    assert (error["step"], error["attempt"], error["max_attempts"]) == ("b#1", 1, 3)
    assert [step.status for step in client.tasks.steps(handle.id)] == ["retrying"] * 2


def test_a_rate_limit_costs_a_step_no_attempt(client: Client) -> None:
    """`Retry` costs one, and overrides both the backoff and `no_retry_on`."""
    errors = [RateLimited(0), Retry(after=0), RateLimited(0)]

    async def call(ctx: Context) -> list[int]:
        if errors:
            raise errors.pop()
        return [ctx.attempt, ctx.max_attempts]

    async def handler(ctx: Context) -> list[int]:
        step = ctx.step.options(max_attempts=2, backoff=Backoff.fixed(99), no_retry_on=Exception)
        return await step("call", call, ctx)

    assert start(client, handler).result(30) == [2, 2]


def test_an_inner_step_is_not_retried_by_those_around_it(client: Client) -> None:
    """The dead letter has the original traceback, and a requeue gives the step new attempts."""

    async def outer(ctx: Context) -> str:
        await ctx.step("before", pay, "before")
        return await ctx.step("inner", flaky, "inner", 4)

    async def handler(ctx: Context) -> str:
        return await ctx.step("outer", outer, ctx)

    handle = start(client, handler)
    assert failure(handle)[:2] == ("step-failed", 1)
    assert calls == ["before"] + ["inner"] * 3
    assert "in flaky" in (handle.describe().error or {})["traceback"]
    client.tasks.retry(handle.id)

    assert handle.result(30) == "inner"
    assert calls == ["before"] + ["inner"] * 5


def test_a_requeue_repeats_a_failure_beside_which_other_steps_ended(client: Client) -> None:
    """Those had started before it, so the handler has not acted on it."""

    async def handler(ctx: Context) -> Any:
        once = ctx.step.options(max_attempts=1)
        return await asyncio.gather(once("a", flaky, "a"), once("b", asyncio.sleep, 0.02, "b"))

    handle = start(client, handler)
    assert failure(handle)[0] == "step-failed"
    client.tasks.retry(handle.id)

    assert handle.result(30) == ["a", "b"]


async def run_in(place: str, ctx: Context, work: Callable[[Context], Any]) -> None:
    """Runs a part of a handler directly, as a step, or in a branch."""
    if place == "step":
        await ctx.step("outer", work, ctx)
    elif place == "branch":
        await asyncio.gather(work(ctx), ctx.step("beside", asyncio.sleep, 0))
    else:
        await work(ctx)


@pytest.mark.quick
@pytest.mark.parametrize("place", ["handler", "step", "branch"])
def test_a_clean_up_makes_an_error_outside_steps_final(client: Client, place: str) -> None:
    """Even though the retry of the clean-up makes a run in which that error does not occur."""

    async def work(ctx: Context) -> None:
        try:
            await flaky("settings")
            await ctx.step("use", pay, "use")
        finally:
            await ctx.step("delete", pay, "delete")
            await ctx.step("report", flaky, "report")

    async def handler(ctx: Context) -> None:
        await run_in(place, ctx, work)
        await ctx.step("ship", pay, "ship")

    assert "settings is down" in failure(start(client, handler))[2]
    used = ["use"] if place == "branch" else []  # the error comes when the branch has ended
    assert calls == ["settings", "delete", "report", "settings", *used, "report"]


@pytest.mark.parametrize("place", ["handler", "step", "branch"])
def test_an_error_that_was_left_behind_is_not_raised_again(
    client: Client, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The usual "get or create" takes its `except` block only in the first run."""
    monkeypatch.setattr(order, "PATIENCE_S", 0.01)

    async def work(ctx: Context) -> None:
        try:
            calls.index("user")
        except ValueError:
            await ctx.step("create", pay, "user")

    async def handler(ctx: Context) -> str:
        await run_in(place, ctx, work)
        await ctx.sleep(0.001)
        return await ctx.step("greet", flaky, "hello")

    assert start(client, handler).result(30) == "hello"


@pytest.mark.parametrize("is_sync", [False, True])
def test_a_timeout_ends_one_attempt(client: Client, *, is_sync: bool) -> None:
    """The thread of a plain function is asked to stop."""

    def hang(ctx: Context[Any]) -> None:
        wait_until(lambda: ctx.cancelled)

    async def handler(ctx: Context) -> None:
        await ctx.step.options(timeout=0.02, max_attempts=2)("hang", asyncio.sleep, 60)

    def sync_handler(ctx: SyncContext) -> None:
        ctx.step.options(timeout=0.02, max_attempts=2)("hang", hang, ctx)

    handle = start(client, sync_handler if is_sync else handler)

    assert "longer than its timeout of 0.02 s" in failure(handle)[2]
    (step,) = client.tasks.steps(handle.id)
    assert [error["type"] for error in step.errors] == ["TimeoutError"] * 2


def test_a_timeout_does_not_count_the_wait_for_a_thread(client: Client) -> None:
    """The step would fail without having been called."""
    agent = Agent("crawler")
    is_free = threading.Event()
    called: list[int] = []

    @agent.task
    async def crawl(ctx: Context) -> None:
        others = asyncio.gather(*(ctx.step(f"other {n}", is_free.wait, 60) for n in range(100)))
        last = ctx.step.options(timeout=0.001, max_attempts=1)("last", called.append, 1)
        asyncio.get_running_loop().call_later(0.2, is_free.set)
        await asyncio.gather(others, last, return_exceptions=True)

    with InProcessWorker(client, agent):
        crawl.enqueue(client).result(60)
    assert called == [1]


def test_only_the_same_call_keeps_the_idempotency_key_of_a_failed_one(client: Client) -> None:
    """A handler's own retry loop pays once, and the next customer pays too."""

    async def charge(ctx: Context, _customers: list[str]) -> None:
        calls.append(ctx.idempotency_key)
        raise ConnectionError

    async def handler(ctx: Context) -> None:
        customers = [""]
        for customers[0] in "ann", "ann", "bob":
            with suppress(ConnectionError):
                await ctx.step.options(max_attempts=1)("charge", charge, ctx, customers)
            await ctx.sleep(0.001)

    start(client, handler).result(30)

    first, repeated, other = calls
    assert first == repeated != other


@pytest.mark.quick
def test_a_refused_spawn_and_a_failed_child_stay_so(client: Client) -> None:
    """During the wait the queue gets room, and the child is requeued."""
    client.queues.set("full", max_backlog=1)
    blocker = client.tasks.enqueue("unknown", queue="full")

    async def handler(ctx: Context) -> None:
        with pytest.raises(QueueFull):
            await ctx.spawn("unknown", queue="full", on_full="reject")
        with pytest.raises(TaskFailed):
            await ctx.wait_for(await ctx.spawn(child, {"n": -1}, queue="children"))
        await ctx.wait_approval("go on")

    handle = start(client, handler)
    with InProcessWorker(client, test_steps.agent, queues=["children"]):
        next_request(client, handle.id)
    blocker.cancel()
    client.tasks.retry(client.tasks.children(handle.id)["child"])
    client.tasks.approve(handle.id)

    handle.result(30)


def test_a_result_that_no_longer_fits_starts_no_fallback(client: Client) -> None:
    """A deploy has changed the return type of a payment that has succeeded."""

    async def charge() -> test_steps.Draft:
        raise AssertionError

    async def handler(ctx: Context) -> None:
        try:
            await ctx.step("card", charge if calls else lambda: calls.append("card"))
        except Exception:  # noqa: BLE001 - as applications do
            await ctx.step("wallet", pay, "wallet")
        await ctx.sleep(0.001)

    handle = start(client, handler)

    wait_until(lambda: handle.describe().held)
    assert calls == ["card"]


def test_a_step_may_leave_out_a_parallel_step_inside_it(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its body may differ between attempts, so the replay waits only for a while."""
    monkeypatch.setattr(order, "PATIENCE_S", 0.01)

    async def pay_all(ctx: Context) -> list[str]:
        results = await asyncio.gather(
            *[ctx.step(key, pay, key) for key in "ab"[len(calls) // 2 :]]
        )
        if ctx.attempt == 1:
            raise OSError
        return results

    async def handler(ctx: Context) -> list[str]:
        return await ctx.step("outer", pay_all, ctx)

    assert start(client, handler).result(30) == ["b"]


def test_a_full_journal_refuses_a_step_before_it_runs(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So nothing is paid for that cannot be stored."""
    monkeypatch.setattr(run, "ENTRIES_MAX", 2)

    async def handler(ctx: Context) -> None:
        for number in range(3):
            await ctx.step("pay", pay, number)

    assert "continue_as_new" in failure(start(client, handler))[2]
    assert calls == [0, 1]


@pytest.mark.parametrize(
    "options", [{"max_attempts": 0}, {"backoff": 3}, {"retry_on": "OSError"}, {"timeout": -1}]
)
def test_invalid_options_are_refused(options: dict[str, Any]) -> None:
    """The error names the option."""
    with pytest.raises(InvalidOption, match=next(iter(options))):
        FakeContext().step.options(**options)


def test_middleware_sees_retries_and_may_go_on_after_the_last_error(client: Client) -> None:
    """A retry of a step is no suspension."""

    class Again(Middleware):
        async def wrap_run(self, ctx: Context, call_next: Any) -> Any:
            try:
                return await call_next()
            except ConnectionError:
                await ctx.step("report", pay, "report")
                return await call_next()

        def on_retry(self, ctx: Context, *, error: Any, delay: float) -> None:
            calls.append(error["step"])

        def on_suspend(self, ctx: Context, *, wait: Any) -> None:
            calls.append("suspended")

    agent = Agent("wrapped", middleware=[Again()])

    @agent.task(queue="wrapped", max_attempts=2, backoff=Backoff.fixed(0))
    async def wrapped(ctx: Context) -> str:
        return await ctx.step("ask", flaky, "a", 2)

    with InProcessWorker(client, agent):
        assert wrapped.enqueue(client).result(30) == "a"
    assert calls == ["a", "ask#1", "a", "report", "a"]


def test_a_requeue_does_not_ask_about_a_draft_that_was_replaced(client: Client) -> None:
    """The handler has dealt with that rejection, and has failed for another reason."""

    async def handler(ctx: Context) -> str:
        for draft in "ab":
            with suppress(ApprovalRejected):
                await ctx.wait_approval("publish", proposal=draft)
                break
        assert "repaired" in calls
        return draft

    handle = start(client, handler)
    for answer in client.tasks.reject, client.tasks.approve:
        answer(handle.id, request=next_request(client, handle.id).id)
    assert failure(handle)[0] == "exception"
    calls.append("repaired")
    client.tasks.retry(handle.id)

    assert handle.result(30) == "b"


async def test_a_timeout_of_the_function_is_not_called_that_of_the_step() -> None:
    """Raising the step's timeout would not help."""

    async def connect() -> None:
        raise TimeoutError("no route")

    with pytest.raises(TimeoutError, match="no route"):
        await FakeContext().step.options(timeout=60, max_attempts=1)("connect", connect)


async def test_a_misspelled_argument_is_reported_as_python_does() -> None:
    """The advice about options is only for their names."""
    with pytest.raises(TypeError, match=r"unexpected keyword argument 'waht'$"):
        await FakeContext().step("pay", pay, waht=1)  # type: ignore[call-overload]


async def test_a_request_for_a_later_attempt_counts_also_from_a_task_group() -> None:
    """It costs no attempt, although it arrives wrapped."""
    errors = [ExceptionGroup("two", [KeyError(), Snooze(1)])]

    async def call() -> str:
        if errors:
            raise errors.pop()
        return "done"

    assert await FakeContext().step.options(max_attempts=1)("call", call) == "done"


def test_a_sync_handler_is_told_that_it_cannot_run_an_async_step() -> None:
    """The function has not run at all."""
    ctx: Any = FakeContext()

    with pytest.raises(InvalidInput, match="takes only sync functions"):
        ctx.step("pay", pay, 1)


@pytest.mark.parametrize("fails", [True, False])
async def test_what_a_step_leaves_running_may_go_on_only_if_the_step_has_succeeded(
    *, fails: bool
) -> None:
    """Late output of a failed step would mix with that of its fallback."""
    ctx = FakeContext()
    has_ended = asyncio.Event()
    left: list[asyncio.Task[str]] = []

    async def emit_later() -> str:
        await has_ended.wait()
        await ctx.emit("late")
        return ctx.idempotency_key

    async def leave_task() -> None:
        left.append(asyncio.create_task(emit_later()))
        assert not fails

    with suppress(AssertionError):
        await ctx.step.options(max_attempts=1)("leave", leave_task)
    has_ended.set()
    (key,) = await asyncio.gather(*left, return_exceptions=True)

    assert ctx.emitted == ([] if fails else ["late"])
    assert (key == ctx.idempotency_key) is not fails


async def test_a_replay_notices_that_a_child_would_get_other_arguments() -> None:
    """It would otherwise take the old child's result for that of the new arguments."""
    calls.clear()

    @Agent("a").task
    async def handler(ctx: Context) -> None:
        await ctx.spawn("child", {"n": len(calls)})
        await ctx.step("call", flaky, "call")

    with pytest.raises(Refused, match="another task or other arguments"):
        await handler(FakeContext())


@pytest.mark.quick
async def test_parallel_calls_without_a_key_are_told_so() -> None:
    """The message has no key to name."""
    ctx = FakeContext()

    async def branch() -> str:
        return await ctx.spawn("child")

    _, error = await asyncio.gather(branch(), branch(), return_exceptions=True)

    assert "ctx.spawn is called without a key" in str(error)
