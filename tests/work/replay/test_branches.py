"""Clean-ups, waits and the end of a run also work from a handler's other tasks and threads."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from coordq import Agent, Client, Context, SyncContext
from coordq.testing import FakeContext
from coordq.work.replay.order import outcome_order as order
from coordq.work.replay.waits import suspension
from tests.work.handlers import test_steps
from tests.work.handlers.test_steps import calls, failure, next_request, start
from tests.work.replay.test_failed_steps import flaky
from tests.work.replay.waits.test_parallel_waits import behind_event, first_of, in_group, within

pytestmark = pytest.mark.integration

client = test_steps.client


async def helper(ctx: Context, what: str, failures: int = 0) -> None:
    """Calls a step from whichever asyncio task runs it."""
    await ctx.step(what, flaky, what, failures)


@pytest.mark.parametrize("failures", [0, 1])
@pytest.mark.parametrize(
    "branch",
    [asyncio.gather, asyncio.shield, in_group, first_of, lambda call: asyncio.wait_for(call, 60)],
)
def test_a_clean_up_in_a_branch_is_final(client: Client, branch: Any, failures: int) -> None:
    """A retry would use what was deleted."""

    async def handler(ctx: Context) -> None:
        try:
            await flaky("settings")
            await branch(helper(ctx, "use"))
        finally:
            await branch(helper(ctx, "delete", failures))

    assert "settings is down" in failure(start(client, handler))[2]
    assert ("use" in calls, calls.count("delete")) == (False, failures + 1)


def test_a_clean_up_in_a_thread_is_final(client: Client) -> None:
    """Likewise."""

    def handler(ctx: SyncContext) -> None:
        try:
            raise ConnectionError
        finally:
            with ThreadPoolExecutor() as pool:
                pool.submit(lambda: ctx.step("delete", int))

    assert failure(start(client, handler))[1] == 1


def test_a_clean_up_for_the_error_of_a_sibling_is_final(client: Client) -> None:
    """The branch that cleans up sees only its own cancellation."""

    async def use_sandbox(ctx: Context) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await helper(ctx, "delete")

    async def handler(ctx: Context) -> None:
        await in_group(use_sandbox(ctx), flaky("settings", 9))

    assert failure(start(client, handler))[1] == 1


def test_a_branch_shows_that_the_handler_has_left_an_error_behind(client: Client) -> None:
    """The second run does not come to the `except` block, and need not."""

    async def handler(ctx: Context) -> None:
        try:
            calls.index("user")
        except ValueError:
            await helper(ctx, "user")
        await asyncio.gather(helper(ctx, "greet", 1))

    start(client, handler).result(30)


def test_a_loop_that_catches_everything_is_interrupted(client: Client) -> None:
    """So does tenacity with `retry_if_not_exception_type`."""

    async def handler(ctx: Context) -> None:
        while True:
            with suppress(BaseException):
                return await helper(ctx, "call", 1)
            await asyncio.sleep(0.001)

    start(client, handler).result(30)


@pytest.mark.parametrize("waits", [False, True])
def test_continue_as_new_is_not_lost_in_a_branch(client: Client, *, waits: bool) -> None:
    """The task would succeed, or wait, in the middle of its work."""

    async def branch(ctx: Context) -> None:
        calls.append("round")
        if len(calls) == 1:
            await ctx.continue_as_new()

    async def handler(ctx: Context) -> int:
        await asyncio.gather(branch(ctx), return_exceptions=True)
        if waits:
            await ctx.wait_signal("never")
        return len(calls)

    handle = start(client, handler)
    if waits:
        assert "continue_as_new" in failure(handle)[2]
    else:
        assert handle.result(30) == 2


@pytest.mark.quick
def test_a_wait_ends_beside_a_loop_of_steps(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No step runs twice, and a replay leaves the loop in the same round."""
    monkeypatch.setattr(suspension, "ANSWER_CHECK_AFTER_S", 0)

    async def handler(ctx: Context) -> int:
        stop = asyncio.create_task(ctx.wait_approval("stop"))
        rounds = 0
        while not stop.done():
            await helper(ctx, "work")
            rounds += 1
        await ctx.sleep(0.001)
        return rounds

    handle = start(client, handler)
    client.tasks.approve(handle.id, request=next_request(client, handle.id).id)

    assert handle.result(30) == len(calls)


@pytest.mark.parametrize("later_order", ["cba", "acb"])
@pytest.mark.parametrize("outlasts_branches", [False, True])
def test_a_loop_does_not_get_swapped_steps(
    client: Client, monkeypatch: pytest.MonkeyPatch, later_order: str, *, outlasts_branches: bool
) -> None:
    """`as_completed` starts coroutines in any order, and a semaphore then enforces that one.

    The inside of a step may go another way, but not that far. The handler itself would be held.
    """
    monkeypatch.setattr(order, "PATIENCE_S", 0.01)

    async def handler(ctx: Context) -> None:
        await ctx.step("outer", fetch_all, ctx)

    async def fetch_all(ctx: Context) -> None:
        semaphore = asyncio.Semaphore()

        async def fetch(name: str) -> str:
            async with semaphore:
                return await ctx.step(name, flaky, name, 0)

        async def save(name: str) -> str:
            if outlasts_branches:
                await asyncio.wait(tasks)
            return name

        tasks = [asyncio.create_task(fetch(name)) for name in (later_order if calls else "abc")]
        for fetched in asyncio.as_completed(tasks):
            await ctx.step("save", save, await fetched)
        if ctx.attempt == 1:
            raise OSError

    assert failure(start(client, handler))[0] == "ambiguous-key"


async def while_handling(call: Any) -> None:
    """Awaits a call in an `except` block."""
    try:
        raise LookupError  # noqa: TRY301
    except LookupError:
        await call


async def awaited(call: Any) -> None:
    await call


async def gathered(call: Any) -> None:
    await asyncio.gather(call)


@pytest.mark.parametrize("place", ["handler", "branch", "step"])
async def test_a_run_cannot_succeed_by_missing_the_error_that_was_cleaned_up(place: str) -> None:
    """The second run makes no further call, but what it reports as done has been deleted."""
    calls.clear()

    async def work(ctx: Context) -> None:
        try:
            await flaky("settings")
        except ConnectionError:
            await helper(ctx, "delete", 1)
            raise

    @Agent("a").task
    async def handler(ctx: Context) -> None:
        if place == "step":
            await ctx.step.options(max_attempts=1)("outer", work, ctx)
        else:
            await (gathered if place == "branch" else awaited)(work(ctx))

    with pytest.raises(ConnectionError, match="settings is down"):
        await handler(FakeContext())


@pytest.mark.quick
@pytest.mark.parametrize(
    ("way", "may_start"),
    [
        pytest.param(awaited, False, id="in the handler"),
        pytest.param(gathered, False, id="in an awaited branch"),
        pytest.param(behind_event, True, id="in the background"),
        pytest.param(lambda call: while_handling(gathered(call)), True, id="branch in an except"),
        pytest.param(lambda call: gathered(while_handling(call)), True, id="except in a branch"),
    ],
)
async def test_ordinary_work_does_not_start_before_an_unfinished_clean_up(
    way: Any, *, may_start: bool
) -> None:
    """A call in the background, or one that cleans up too, may still be on its way there."""
    calls.clear()

    @Agent("a").task
    async def handler(ctx: Context) -> None:
        if calls:
            await way(helper(ctx, "early"))
        await while_handling(helper(ctx, "delete", 1))

    with suppress(LookupError):
        await handler(FakeContext())

    assert ("early" in calls) is may_start


def test_a_thread_may_start_a_step_before_an_unfinished_clean_up() -> None:
    """Nothing tells whether the handler is waiting for that thread."""
    calls.clear()

    def delete() -> None:
        calls.append("delete")
        calls.index("early")

    @Agent("a").task
    def handler(ctx: SyncContext) -> None:
        ctx.step("create", int)
        if calls:
            with ThreadPoolExecutor() as pool:
                pool.submit(lambda: ctx.step("early", calls.append, "early")).result()
        try:
            calls.index("never")
        except ValueError:
            ctx.step("delete", delete)

    fake: Any = FakeContext()
    handler(fake)

    assert calls == ["delete", "early", "delete"]


async def beside_a_step(ctx: Context, call: Any) -> None:
    """Awaits a call while another step runs."""
    has_ended = asyncio.Event()
    slow = asyncio.create_task(ctx.step("slow", has_ended.wait))
    await call
    has_ended.set()
    await slow


@pytest.mark.parametrize(
    ("way", "late_s", "is_interrupted"),
    [
        pytest.param(lambda _, steps: steps(), 3600, True, id="plain"),
        pytest.param(lambda ctx, steps: beside_a_step(ctx, steps()), 3600, False, id="parallel"),
        pytest.param(lambda ctx, steps: ctx.step("outer", steps), 0, False, id="inside a step"),
        pytest.param(lambda _, steps: while_handling(steps()), 0, False, id="except"),
        pytest.param(lambda _, steps: while_handling(gathered(steps())), 0, False, id="branch"),
        pytest.param(lambda _, steps: within(asyncio.timeout(60), steps()), 0, False, id="timeout"),
    ],
)
def test_steps_are_interrupted_to_look_for_answers_only_where_that_is_harmless(
    client: Client, monkeypatch: pytest.MonkeyPatch, way: Any, late_s: int, *, is_interrupted: bool
) -> None:
    """A clean-up must go on, and a timeout would begin anew in each run."""
    monkeypatch.setattr(suspension, "ANSWER_CHECK_AFTER_S", 0)
    monkeypatch.setattr(suspension, "LATE_ANSWER_CHECK_AFTER_S", late_s)
    monkeypatch.setattr(suspension, "WORK_PER_REPLAY", 0)
    monkeypatch.setattr(suspension, "TIMED_LOOP_MAX_S", 3600)

    async def handler(ctx: Context) -> None:
        async def steps() -> None:
            for _ in range(suspension.ANSWER_CHECK_AFTER_STEPS + 3):
                await helper(ctx, "work")

        calls.append("run")
        stop = asyncio.create_task(ctx.wait_approval("stop"))
        await way(ctx, steps)
        stop.cancel()

    start(client, handler).result(60)

    assert (calls.count("run") > 1) is is_interrupted


@pytest.mark.parametrize("key", ["work", "work {}"])
def test_a_loop_under_a_timeout_does_not_poll_a_wait_for_ever(
    client: Client, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    """Nobody would be asked for the approval that ends it."""
    monkeypatch.setattr(suspension, "ANSWER_CHECK_AFTER_S", 0)
    monkeypatch.setattr(suspension, "WORK_PER_REPLAY", 0)
    monkeypatch.setattr(suspension, "TIMED_LOOP_MAX_S", 0)

    async def handler(ctx: Context) -> None:
        stop = asyncio.create_task(ctx.wait_approval("stop"))
        for number in range(500):
            if stop.done():
                break
            await within(asyncio.timeout(60), helper(ctx, key.format(number)))

    assert failure(start(client, handler))[:2] == ("unsupported-wait", 1)


@pytest.mark.parametrize("place", ["handler", "step"])
def test_a_branch_does_not_go_on_after_an_interrupted_clean_up(client: Client, place: str) -> None:
    """Its error does not come again. It finishes the clean-up, and the other branch its work."""

    async def use_sandbox(ctx: Context, name: str, failures: int) -> None:
        await helper(ctx, f"create {name}")
        try:
            await flaky(f"settings {name}", failures)
            await helper(ctx, f"use {name}")
        finally:
            await helper(ctx, f"delete {name}", failures)

    async def use_both(ctx: Context) -> list[str]:
        branches = use_sandbox(ctx, "a", 1), use_sandbox(ctx, "b", 0)
        return [
            type(end).__name__ for end in await asyncio.gather(*branches, return_exceptions=True)
        ]

    async def handler(ctx: Context) -> list[str]:
        return await (ctx.step("outer", use_both, ctx) if place == "step" else use_both(ctx))

    assert start(client, handler).result(30) == ["ConnectionError", "NoneType"]
    assert [call for call in calls if call.startswith("use")] == ["use b"]
    assert calls.count("delete a") == 2
