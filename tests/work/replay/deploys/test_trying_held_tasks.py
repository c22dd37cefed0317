"""Workers try held tasks by themselves, so a rollback needs no command."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context
from coordq.errors import Refused
from coordq.testing import InlineRunner, InProcessWorker, run_burst
from coordq.work.worker import held_tasks
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.replay.deploys.refunds import asking, held_refund
from tests.work.replay.deploys.releases import begin, problem_of, release, run
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration


async def old(ctx: Context) -> str:
    """Asks before it pays."""
    await ctx.wait_approval("refund")
    return await ctx.step("pay", str, "paid")


def counting(starts: list[str]) -> Callable[..., Any]:
    """Returns a version without the approval, which notes each of its runs."""

    async def new(ctx: Context) -> str:
        starts.append(ctx.task_id)
        return await ctx.step("pay", str, "paid too early")

    return new


def hold_one(client: Client) -> Any:
    """Returns the handle of a task that a worker, which has ended since, has held."""
    handle = begin(client, old)
    client.tasks.approve(handle.id)
    assert run(client, handle, counting([])).held
    return handle


@pytest.mark.quick
def test_each_new_worker_tries_a_held_task_once(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """It uses no attempt, and only the first one warns."""
    starts: list[str] = []
    handle = begin(client, old, max_attempts=1)
    client.tasks.approve(handle.id)

    for number in (1, 2, 3):
        task = run(client, handle, counting(starts))
        assert (len(starts), task.held, task.attempt) == (number, True, 0)

    (warning,) = [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]
    assert warning.startswith(f"task {handle.id} (job) is held: The journal has the approval")
    assert run(client, handle, old).result == "paid"


@pytest.mark.parametrize("shards", [pytest.param(1, marks=pytest.mark.integration), 2])
def test_a_burst_tries_all_pages_of_held_tasks(
    redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch, shards: int
) -> None:
    """They were held in one call, and so at the same time."""
    monkeypatch.setattr(held_tasks, "PAGE", 2)
    monkeypatch.setattr(held_tasks, "BUSY_PAUSE_S", 0.02)
    with coordq.connect(f"{redis_url}?shards={shards}", namespace=namespace) as client:
        handles = [client.tasks.enqueue("job") for _ in range(7)]
        run_burst(client, release(old))
        for handle in handles:
            client.tasks.approve(handle.id)
        run_burst(client, release(counting([])))
        assert all(handle.describe().held for handle in handles)

        run_burst(client, release(old))

        assert [handle.describe().result for handle in handles] == ["paid"] * 7


@pytest.mark.long
def test_a_worker_tries_again_if_redis_has_lost_its_try(new_server: Callable[..., Server]) -> None:
    """After a failover, a task must not stay held beside a worker whose code matches."""
    server = new_server()
    with coordq.connect(server.url) as client:
        handle = hold_one(client)
        server.ask("SAVE")
        with InProcessWorker(client, release(old)):
            handle.result(30)
            server.kill9()
            server.start()

            wait_until(lambda: client.tasks.get(handle.id).state == "succeeded")


def test_a_worker_leaves_alone_the_held_tasks_that_it_does_not_serve(client: Client) -> None:
    """Neither those of other queues, nor those with other names."""
    handle = hold_one(client)
    version = handle.describe().version
    other = Agent("other")
    other.task(old)

    run_burst(client, other)
    run_burst(client, release(old), queues=["mail"])

    assert handle.describe().version == version


def test_a_worker_that_cannot_read_the_arguments_makes_no_dead_letter(client: Client) -> None:
    """The task stays held, for the same reason."""

    async def newest(ctx: Context, customer: str) -> None:
        pass

    handle = hold_one(client)

    assert "the approval 'refund'" in problem_of(run(client, handle, newest))
    assert run(client, handle, old).result == "paid"


def test_code_that_does_not_fit_leaves_the_retry_to_a_worker_that_had_an_error(
    client: Client,
) -> None:
    """That worker has had its one try, so only the retry would bring the task back to it."""

    async def unlucky(ctx: Context) -> None:
        try:
            raise ConnectionError
        finally:
            await ctx.step.options(cleanup=True)("report", str)

    handle = hold_one(client)
    assert run(client, handle, unlucky).due_in_ms is not None

    task = run(client, handle, counting([]))

    assert task.held
    assert task.due_in_ms is not None or task.state == "ready"


@pytest.mark.parametrize("error", [KeyError("amount"), coordq.Reject("no such order")])
def test_a_worker_whose_replay_fails_makes_no_dead_letter(client: Client, error: Exception) -> None:
    """An error after the replay is the task's own, and counts as usual."""

    async def fails_early() -> None:
        raise error

    async def fails_late(ctx: Context) -> None:
        await ctx.wait_approval("refund")
        raise error

    handle = begin(client, old, max_attempts=1)
    client.tasks.approve(handle.id)
    run(client, handle, counting([]))

    task = run(client, handle, fails_early)
    assert "the approval 'refund'" in problem_of(task)
    assert task.attempt == 0
    assert run(client, handle, fails_late).state == "failed"


def test_a_worker_whose_replay_times_out_makes_no_dead_letter(client: Client) -> None:
    """Nor does it clean up, although that was the last attempt."""
    deleted: list[str] = []

    async def hangs(ctx: Context) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await ctx.step.options(cleanup=True)("delete", deleted.append, "box")

    handle = hold_one(client)

    run_burst(client, release(hangs, timeout=0.01, max_attempts=1))

    assert (handle.describe().held, deleted) == (True, [])
    assert run(client, handle, old).result == "paid"


def test_a_paused_queue_keeps_its_held_tasks(client: Client) -> None:
    """A worker tries them when the queue is resumed."""
    handle = hold_one(client)
    client.queues.pause("default")

    with InProcessWorker(client, release(old)):
        assert run(client, handle, old).held
        client.queues.resume("default")
        assert handle.result(timeout=60) == "paid"


def test_a_task_is_no_longer_held_during_its_next_step(client: Client) -> None:
    """That step may take hours."""
    handle = hold_one(client)

    async def fitting(ctx: Context) -> Any:
        async def look() -> Any:
            task = await ctx.client.tasks.get(ctx.task_id)
            return [task.held, task.error]

        await ctx.wait_approval("refund")
        return await ctx.step("look", look)

    assert run(client, handle, fitting).result == [False, None]


def test_a_cancel_waits_for_code_that_can_clean_up(client: Client) -> None:
    """Code that does not fit would clean up something else, or nothing."""
    deleted: list[str] = []

    async def with_sandbox(ctx: Context) -> None:
        sandbox = await ctx.step("create", str, "box")
        try:
            await ctx.wait_approval("merge")
        finally:
            await ctx.step("delete", deleted.append, sandbox)

    async def returns_early(ctx: Context) -> None:
        pass

    async def deletes_another(ctx: Context) -> None:
        await ctx.step.options(cleanup=True)("delete", deleted.append, "another")

    handle = begin(client, with_sandbox)
    handle.cancel()

    for handler in (counting([]), returns_early, deletes_another):
        assert run(client, handle, handler).held
    task = run(client, handle, with_sandbox)
    assert (task.state, task.held, deleted) == ("cancelled", False, ["box"])


@pytest.mark.parametrize("is_held", [False, True])
def test_a_failed_replay_does_not_cost_a_task_its_clean_up(
    client: Client, *, is_held: bool
) -> None:
    """The cause may be one broken worker, or a database that is away for a moment."""

    async def broken(_ctx: Context) -> None:
        raise ConnectionError

    handle = held_refund(client) if is_held else begin(client, asking)
    handle.cancel("no longer needed")

    assert not run(client, handle, broken).state.ended
    ShardClient(client.engine, 0).make_due(handle.id)
    task = run(client, handle, asking)
    assert (task.state, (task.error or {})["message"]) == ("cancelled", "no longer needed")


def test_a_test_with_an_inline_runner_gets_the_error() -> None:
    """No other code will come there, so the test would wait for ever."""
    done: list[str] = []

    async def handler(ctx: Context) -> None:
        if not done:
            await ctx.step("create", done.append, "user")
        await ctx.sleep("1h")

    with InlineRunner(release(handler)) as runner, pytest.raises(Refused, match="'create' next"):
        runner.client.tasks.enqueue("job").result()


def test_a_live_worker_finishes_what_another_has_held(client: Client) -> None:
    """Both have the same release, as after the change of a setting. Neither tries twice."""
    starts: list[str] = []
    is_free = False
    busy_old = release(old)

    @busy_old.task
    async def occupy() -> None:
        while not is_free:  # noqa: ASYNC110 - the test has another thread
            await asyncio.sleep(0.01)

    handle = begin(client, old)
    with InProcessWorker(client, busy_old, concurrency=1):
        blocker = client.tasks.enqueue("occupy")
        wait_until(lambda: blocker.describe().state == "running")
        with InProcessWorker(client, release(counting(starts))):
            client.tasks.approve(handle.id)
            wait_until(lambda: handle.describe().held)
            is_free = True
            assert handle.result(timeout=60) == "paid"

    assert starts == [handle.id]
