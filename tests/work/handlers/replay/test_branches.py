"""Clean-ups, waits and the end of a run also work from a handler's other tasks and threads."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from coordq import Client, Context, SyncContext
from coordq.work.handlers.replay import order, suspension
from tests.work.handlers import test_steps
from tests.work.handlers.replay.test_failed_steps import flaky
from tests.work.handlers.test_steps import calls, failure, next_request, start
from tests.work.handlers.waits.test_parallel_waits import first_of, in_group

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


def test_a_wait_ends_beside_a_loop_of_steps(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No step runs twice, and a replay leaves the loop in the same round."""
    monkeypatch.setattr(suspension, "LOOK_AFTER_S", 0)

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
    """`as_completed` starts coroutines in any order, and a semaphore then enforces that one."""
    monkeypatch.setattr(order, "PATIENCE_S", 0.01)

    async def handler(ctx: Context) -> None:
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
        await ctx.sleep(0.001)

    assert failure(start(client, handler))[0] == "ambiguous-key"
