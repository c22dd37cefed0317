"""Whether a cancelled task cleans up does not depend on how its handler is written."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

import coordq
from coordq import Agent, Client, Context, SyncContext
from coordq.testing import InlineRunner, InProcessWorker, run_burst
from coordq.work.tasks.audit._sync.api import Audit
from tests.waiting import wait_until
from tests.work.handlers.endings import sandboxes, test_clean_up_steps
from tests.work.handlers.endings.sandboxes import notes
from tests.work.handlers.endings.test_clean_up_steps import CLEANED, reach, start
from tests.work.replay.waits.test_parallel_waits import behind_event, in_group, in_order
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

log = test_clean_up_steps.log
STOPS = (Exception, asyncio.CancelledError)


class CancelCounter(coordq.Middleware):
    """Counts runs and cancels."""

    def __init__(self) -> None:
        self.runs = 0
        self.cancels = 0

    def before_run(self, ctx: Context, args: Any) -> None:
        self.runs += 1

    def on_end(self, task: Any) -> None:
        self.cancels += task.state == "cancelled"


def keys_of_steps(client: Client, task_id: str) -> list[str]:
    return [step.key for step in client.tasks.steps(task_id) if step.status == "succeeded"]


async def book(ctx: Context) -> None:
    await ctx.step("book", int)
    await ctx.wait_approval("pay")


async def release(ctx: Context) -> None:
    await ctx.step("release", int)


@asynccontextmanager
async def with_generator(ctx: Context) -> AsyncIterator[None]:
    try:
        yield
    except STOPS:
        await release(ctx)
        raise


class WithExit:
    """Looks at the exception itself."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx

    async def __aenter__(self) -> None: ...

    async def __aexit__(self, kind: object, *_: object) -> None:
        if kind is anyio.get_cancelled_exc_class():
            await release(self.ctx)


@pytest.mark.quick
@pytest.mark.parametrize("saga", [with_generator, WithExit])
def test_a_waiting_saga_is_compensated(client: Client, saga: Any) -> None:
    """Nothing that its suspension passes through shows that it has a compensation."""
    counter = CancelCounter()
    agent = Agent("trips", middleware=[counter])

    @agent.task
    async def trip(ctx: Context) -> None:
        async with saga(ctx):
            await book(ctx)

    handle = trip.enqueue(client)
    run_burst(client, agent)
    assert handle.cancel("not needed").requested
    assert f"coordq cancel --force {handle.id}" in client.tasks.why(handle.id)
    run_burst(client, agent)

    assert reach(handle, "cancelled").error["message"] == "not needed"
    assert (keys_of_steps(client, handle.id), counter.cancels) == (["book", "release"], 1)


@pytest.mark.parametrize("stop", ["cancel", "total timeout"])
def test_a_saga_whose_last_answer_came_before_the_stop_succeeds(client: Client, stop: str) -> None:
    """Its replay leaves the `try` block, so it would end as cancelled while its booking stands."""
    counter = CancelCounter()
    agent = Agent("trips", middleware=[counter])

    @agent.task(total_timeout="1h")
    async def trip(ctx: Context) -> str:
        async with with_generator(ctx):
            await book(ctx)
        return "booked"

    handle = trip.enqueue(client)
    run_burst(client, agent)
    client.tasks.approve(handle.id)
    if stop == "cancel":
        assert handle.cancel().requested
    else:
        test_clean_up_steps.pass_time_limit(client, handle.id)
    run_burst(client, agent)

    assert (handle.describe().state, handle.describe().result) == ("succeeded", "booked")
    assert (keys_of_steps(client, handle.id), counter.cancels) == (["book"], 0)
    ShardClient(client.engine).audit()


def test_a_replay_that_swallows_the_cancel_of_a_new_round_is_cancelled(client: Client) -> None:
    """It has compensated, so its result must not count."""
    agent = Agent("trips")

    @agent.task
    async def trip(ctx: Context) -> None:
        try:
            await book(ctx)
            await ctx.continue_as_new()
        except asyncio.CancelledError:
            await release(ctx)

    handle = trip.enqueue(client)
    run_burst(client, agent)
    client.tasks.approve(handle.id)
    handle.cancel()
    run_burst(client, agent)

    assert handle.describe().state == "cancelled"
    assert keys_of_steps(client, handle.id) == ["book", "release"]


async def in_anyio_group(call: Any) -> None:
    async with anyio.create_task_group() as group:
        group.start_soon(lambda: call)


async def awaited_second(call: Any) -> None:
    """Nobody awaits the call when it begins."""
    task = asyncio.create_task(call)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    await task


BRANCHES: list[Callable[[Any], Any]] = [
    asyncio.gather,
    asyncio.shield,
    in_group,
    in_order,
    in_anyio_group,
    awaited_second,
    behind_event,
    lambda call: in_order(in_anyio_group(call)),
]


@pytest.mark.parametrize("branch", BRANCHES)
def test_a_branch_of_any_kind_cleans_up(branch: Any) -> None:
    """It may start after a cancel and beyond a budget, and makes an error final."""
    agent = Agent("trips")

    @agent.task(budget=10)
    async def trip(ctx: Context, fails: bool) -> None:  # noqa: FBT001
        try:
            await ctx.step("book", ctx.spend, 10)
            if fails:
                raise ConnectionError
            await asyncio.gather(ctx.client.tasks.cancel(ctx.task_id))
            await ctx.wait_approval("pay")
        except STOPS:
            await branch(release(ctx))
            raise

    with InlineRunner(raise_errors=False) as runner:
        for fails, state in [(True, "failed"), (False, "cancelled")]:
            task = trip.delay(fails).describe()
            assert (task.state, task.attempt) == (state, 1)
            assert keys_of_steps(runner.client, task.id) == ["book", "release"]


def test_a_branch_that_outlives_an_except_block_is_no_clean_up() -> None:
    """It would escape from the budget."""

    @Agent("trips").task(budget=10)
    async def trip(ctx: Context) -> None:
        await ctx.step("book", ctx.spend, 10)
        try:
            raise ConnectionError  # noqa: TRY301
        except ConnectionError:
            later = asyncio.create_task(release(ctx))
        await later

    with InlineRunner(raise_errors=False):
        assert trip.delay().describe().reason == "budget-exceeded"


def test_a_thread_cleans_up_after_a_cancel(client: Client) -> None:
    """The error is being handled in another thread."""
    agent = Agent("trips")

    @agent.task
    def trip(ctx: SyncContext) -> None:
        try:
            ctx.step("book", int)
            ctx.wait_approval("pay")
        except STOPS:
            with ThreadPoolExecutor() as pool:
                pool.submit(lambda: ctx.step("release", int)).result()
            raise

    handle = trip.enqueue(client)
    run_burst(client, agent)
    handle.cancel()
    run_burst(client, agent)

    assert keys_of_steps(client, handle.id) == ["book", "release"]


@pytest.mark.parametrize("kind", ["async", "branch", "sync"])
def test_a_declared_clean_up_outlasts_a_cancel(client: Client, kind: str) -> None:
    """Neither it nor the next one is interrupted or repeated, but the rest of the handler is."""
    counter = CancelCounter()
    agent = Agent("coder", middleware=[counter])
    has_begun = threading.Event()
    seen: list[bool] = []

    def delete(ctx: Context[Any]) -> None:
        has_begun.set()
        wait_until(lambda: ctx.remaining() is not None, what="the time for the clean-up")
        seen.append(ctx.cancelled)

    async def clean_up(ctx: Context) -> None:
        for _ in range(2):
            await ctx.step.options(cleanup=True)("delete", delete, ctx)
        await asyncio.Event().wait()

    async def in_coroutine(ctx: Context) -> None:
        await (in_group(clean_up(ctx)) if kind == "branch" else clean_up(ctx))

    def in_thread(ctx: SyncContext) -> None:
        for _ in range(2):
            ctx.step.options(cleanup=True)("delete", delete, ctx)
        ctx.step("publish", int)

    agent.task(name="edit")(in_thread if kind == "sync" else in_coroutine)
    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("edit")
        wait_until(has_begun.is_set)
        handle.cancel("not needed")
        assert reach(handle, "cancelled").error["message"] == "not needed"
        wait_until(lambda: counter.cancels)

    assert (keys_of_steps(client, handle.id), seen) == (["delete"] * 2, [False] * 2)
    assert (counter.runs, counter.cancels) == (1, 1)


def test_a_compensation_that_a_cancel_interrupts_runs_again(client: Client) -> None:
    """The booking would stay, because somebody has cancelled a task that was failing anyway."""
    counter = CancelCounter()
    agent = Agent("trips", middleware=[counter])
    attempts: list[int] = []

    async def hang_at_first() -> None:
        attempts.append(1)
        if len(attempts) == 1:
            await asyncio.Event().wait()

    @agent.task(max_attempts=1)
    async def trip(ctx: Context) -> None:
        try:
            await ctx.step("book", int, "sold out")
        except ValueError:
            await ctx.step("release", hang_at_first)
            raise

    with InProcessWorker(client, agent):
        handle = trip.enqueue(client)
        wait_until(lambda: attempts)
        handle.cancel()
        reach(handle, "cancelled")
        wait_until(lambda: counter.cancels)
    assert (keys_of_steps(client, handle.id), counter.cancels) == (["release"], 1)


def test_a_task_cleans_up_after_its_process_was_killed(
    client: Client, log: str, new_worker: Any
) -> None:
    """That process could not report anything."""
    worker = new_worker(targets=(sandboxes.__file__,))
    handle = start(client, "async", log, "step")
    child = worker.children()[0]
    os.kill(child, signal.SIGSTOP)
    handle.cancel()
    os.kill(child, signal.SIGKILL)
    reach(handle, "cancelled")
    assert notes(log) == CLEANED


@pytest.mark.quick
@pytest.mark.parametrize("how", ["step", "wait", "retry"])
def test_a_forced_cancel_ends_a_task_at_once(client: Client, log: str, how: str) -> None:
    """Its error tells that the sandbox is left."""
    with InProcessWorker(client, sandboxes.agent):
        handle = start(client, "async", log, how)
        assert handle.cancel("stuck", force=True).state == "cancelled"
    assert reach(handle, "cancelled").error["message"] == "stuck; it has not cleaned up"
    assert notes(log) == ["create", "work"]
    assert not Audit(client.engine, dry_run=True).run().findings


@pytest.mark.parametrize("entrance", ["filter", "flow"])
def test_a_forced_cancel_ends_the_wait_for_a_clean_up(
    client: Client, log: str, entrance: str
) -> None:
    """No worker may ever come."""
    flow = coordq.Flow("sandboxes")
    flow.task("async", {"log": log, "how": "wait"})
    handle = client.flows.run(flow)
    run_burst(client, sandboxes.agent)
    assert not handle.cancel().ended

    if entrance == "flow":
        handle.cancel(force=True)
    else:
        assert client.tasks.cancel_many(queue="default", force=True) == 1

    assert handle.describe().state == "cancelled"


def test_a_task_of_django_is_not_replayed(client: Client) -> None:
    """Its steps are only notes, and a replay would call its function."""
    agent = Agent("django", role="django.task")

    @agent.task(name="django.task")
    async def run(ctx: Context) -> None:
        await ctx.step("start", int)
        raise coordq.Snooze(3600)

    handle = client.tasks.enqueue("django.task", role="django.task")
    run_burst(client, agent)
    reach(handle, "scheduled")

    assert handle.cancel().state == "cancelled"


def test_a_cancel_after_a_rewind_reaches_all_descendants(client: Client) -> None:
    """The child between them has ended, and the task had succeeded."""
    agent = Agent("team")

    @agent.task
    async def watch(ctx: Context) -> None:
        await ctx.wait_signal("never")

    @agent.task
    async def delegate(ctx: Context) -> str:
        return await ctx.spawn(watch)

    @agent.task
    async def manage(ctx: Context) -> Any:
        grandchild = await ctx.wait_for(await ctx.spawn(delegate))
        await ctx.step("report", int)
        return grandchild

    handle = manage.enqueue(client)
    run_burst(client, agent)
    grandchild = handle.result(timeout=60)
    client.tasks.retry(handle.id, from_step="report")
    handle.cancel()

    assert client.tasks.get(grandchild).state == "cancelled"
