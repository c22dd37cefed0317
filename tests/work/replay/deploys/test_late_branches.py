"""Branches that come late to their calls are not mistaken for changed code."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator

from coordq import Client, Context, Snooze, SyncContext
from coordq.testing import InProcessWorker, run_burst
from coordq.work.replay.order import handler_order
from coordq.work.replay.order import outcome_order as order
from coordq.work.replay.waits import suspension
from tests.waiting import wait_until
from tests.work.replay.deploys.releases import begin, problem_of, release, run

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("has_step", [False, True])
def test_patched_is_true_at_a_new_place_beside_a_slow_branch(
    client: Client, *, has_step: bool
) -> None:
    """The stored step or the open wait of that branch does not mean that the task has passed it."""

    async def handler(ctx: Context) -> Any:
        async def slow() -> None:
            await asyncio.sleep(0.02)
            if has_step:
                await ctx.step("load", str)
            await ctx.wait_approval("slow")

        async def quick() -> bool:
            await ctx.step("first", str)
            return is_deployed and await ctx.patched("review")

        return await asyncio.gather(quick(), slow(), ctx.wait_approval("wake"))

    is_deployed = False
    handle = begin(client, handler)
    is_deployed = True
    for key in ("wake", "slow"):
        client.tasks.approve(handle.id, key=key)
        run(client, handle, handler)

    assert handle.result(timeout=60)[0] is True


def test_patched_is_true_at_a_new_place_beside_a_late_thread(client: Client) -> None:
    """A thread that has yet to start is doing nothing that coordq could see."""

    def handler(ctx: SyncContext) -> Any:
        def quick() -> bool:
            return is_deployed and ctx.patched("review")

        with ThreadPoolExecutor() as pool:
            answer = pool.submit(quick)
            threading.Event().wait(0.02)
            pool.submit(ctx.step, "load", str).result()
        if not is_deployed:
            raise Snooze("1h")
        return answer.result()

    is_deployed = False
    handle = client.tasks.enqueue("job")
    run(client, handle, handler)
    is_deployed = True
    client.tasks.retry(handle.id)

    assert run(client, handle, handler).result is True


def test_a_look_for_answers_is_no_wait_of_older_code(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It stays open if an answer is there already, and no handler ever asks for it."""
    monkeypatch.setattr(suspension, "ANSWER_CHECK_AFTER_S", 0)
    monkeypatch.setattr(suspension, "WORK_PER_REPLAY", 0)

    async def handler(ctx: Context) -> bool:
        async def listen() -> bool:
            await ctx.wait_signal("stop")
            return await ctx.patched("review")

        listening = asyncio.create_task(listen())
        while not listening.done():
            await ctx.step("work", str)
        return await listening

    handle = client.tasks.enqueue("job")
    client.tasks.signal("stop", ttl="1h")

    assert run(client, handle, handler).result is True


def asking_about(*proposals: str) -> Callable[..., Any]:
    """Returns a handler whose parallel approvals differ only in their proposals."""

    async def handler(ctx: Context) -> None:
        approvals = [ctx.wait_approval("refund", proposal=proposal) for proposal in proposals]
        await asyncio.gather(*approvals)

    return handler


@pytest.mark.usefixtures("impatient")
def test_an_approval_does_not_take_the_place_of_a_parallel_one(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise later code could go past the answer to that one."""
    handle = begin(client, asking_about("a", "b"))
    requests = {request.proposal: request.id for request in client.tasks.approvals(handle.id)}
    client.tasks.approve(handle.id, request=requests["b"])

    assert run(client, handle, asking_about("a", "b")).state == "suspended"
    assert "proposal differs" not in caplog.text
    client.tasks.approve(handle.id, request=requests["a"])
    assert "the approval 'refund' next" in problem_of(run(client, handle, asking_about("a")))


@pytest.mark.usefixtures("impatient")
def test_a_changed_proposal_in_a_branch_is_asked_for_again(client: Client) -> None:
    """Once no branch has come to the answered one."""
    handle = begin(client, asking_about("a", "b"))
    requests = {request.proposal: request.id for request in client.tasks.approvals(handle.id)}
    client.tasks.approve(handle.id, request=requests["b"])

    assert run(client, handle, asking_about("a", "c")).state == "suspended"
    assert {request.proposal for request in client.tasks.approvals(handle.id)} == {"a", "c"}


@pytest.mark.usefixtures("impatient")
def test_a_replay_waits_for_a_semaphore_that_another_task_holds(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Agents often share one, to limit their calls of a model."""
    monkeypatch.setattr(handler_order, "BUSY_ROUNDS_MAX", 10_000)
    shared = asyncio.Semaphore()
    is_taken = threading.Event()
    is_wanted = asyncio.Event()

    async def handler(ctx: Context, *, is_other: bool = False) -> None:
        async def ask_model() -> None:
            if is_taken.is_set():
                is_wanted.set()
            async with shared:
                await ctx.step("model", str)

        if is_other:
            async with shared:
                is_taken.set()
                await is_wanted.wait()
                await asyncio.sleep(0.1)  # longer than the patience of the replay
            return
        await asyncio.gather(ask_model(), ctx.wait_approval("ok"))

    handle = begin(client, handler)
    with InProcessWorker(client, release(handler)):
        client.tasks.enqueue("job", {"is_other": True})
        wait_until(is_taken.is_set)
        client.tasks.approve(handle.id)
        wait_until(lambda: (task := handle.describe()).held or task.state.ended)

    assert handle.describe().state == "succeeded"


def test_no_thread_starts_a_step_while_a_result_may_not_fit(client: Client) -> None:
    """Each thread reads its own results, which may take long."""
    done: list[str] = []

    def refuse_slowly(_: str) -> str:
        threading.Event().wait(0.05)
        raise ValueError

    def version(hint: Any, *, pays: bool) -> Callable[..., Any]:
        def moderate() -> Any:
            return "unsafe"

        moderate.__annotations__ = {"return": hint}

        def handler(ctx: SyncContext) -> None:
            with ThreadPoolExecutor() as pool:
                verdict = pool.submit(ctx.step, "moderate", moderate)
                if pays:
                    pool.submit(ctx.step, "pay", done.append, "pay")
            verdict.result()
            raise Snooze("1h")

        return handler

    handle = client.tasks.enqueue("job")
    run(client, handle, version(str, pays=False))
    client.tasks.retry(handle.id)
    new = version(Annotated[str, AfterValidator(refuse_slowly)], pays=True)

    assert "does not match" in problem_of(run(client, handle, new))
    assert done == []


@pytest.mark.parametrize("hangs", [False, True])
def test_the_wait_for_a_removed_branch_outlasts_the_timeout(
    client: Client, monkeypatch: pytest.MonkeyPatch, *, hangs: bool
) -> None:
    """Otherwise code that does not fit would end the task. A branch that hangs still times out."""

    async def old(ctx: Context) -> None:
        await asyncio.gather(ctx.step("hotel", str), ctx.step("flight", str))
        await ctx.wait_approval("pay")

    async def new(ctx: Context) -> None:
        try:
            await asyncio.gather(asyncio.sleep(60 if hangs else 0), ctx.step("flight", str))
            await ctx.wait_approval("pay")
        finally:
            await ctx.step.options(cleanup=True)("release", released.append, "flight")

    released: list[str] = []
    for timeout in (0.2, 2, 20):  # on a stalled machine, it may pass before the replay waits
        released.clear()
        monkeypatch.setattr(order, "PATIENCE_S", 1.5 * timeout)
        handle = begin(client, old)
        client.tasks.approve(handle.id)
        run_burst(client, release(new, timeout=timeout, max_attempts=1))
        if hangs or handle.describe().held:
            break

    if hangs:
        assert handle.describe().reason == "timeout"
    else:
        assert "the step 'hotel' next" in problem_of(handle.describe())
        assert not released
