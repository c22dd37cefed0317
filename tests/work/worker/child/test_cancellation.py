"""Tests how running tasks are stopped: by their timeout, and from outside."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import threading
from collections.abc import Callable
from typing import Any

import pytest

from coordq import Batch
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.worker.child.containment import run_threads
from coordq.work.worker.child.running.executor import Executor
from tests.claims import (
    agent_of,
    claim_of,
    end_of,
    error_of,
    executed,
    outcome_of,
)
from tests.waiting import wait_until, wait_until_async


def test_async_handler_is_cancelled_at_its_timeout_and_retried() -> None:
    """Its cleanup is done before the outcome is reported."""
    log: list[str] = []

    async def slow() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            log.append("cleaned up")

    late = end_of(slow, timeout_ms=20)

    assert (late.kind, error_of(late)["reason"]) == ("retry", "timeout")
    assert "20ms" in error_of(late)["message"]
    assert log == ["cleaned up"]
    assert end_of(slow, timeout_ms=20, attempt=9).kind == "failed"


def test_timeout_of_the_task_applies_if_the_producer_gave_none() -> None:
    """The author of a handler knows best how long it may take."""

    async def slow() -> None:
        await asyncio.Event().wait()

    agent, task = agent_of(slow, timeout=0.02)

    assert error_of(outcome_of(agent, claim_of(task)))["reason"] == "timeout"


def test_sync_handlers_share_the_threads_of_the_pool() -> None:
    """Each sync handler needs a thread, and there is a limit."""
    most, now, lock = [0], [0], threading.Lock()

    def work(n: int) -> int:
        with lock:
            now[0] += 1
            most[0] = max(most[0], now[0])
        os.sched_yield()
        with lock:
            now[0] -= 1
        return n

    agent, task = agent_of(work)

    async def steps(executor: Executor) -> list[bytes]:
        runs = [executor.run(claim_of(task, n=n)) for n in range(200)]
        return [end.body for end in await asyncio.gather(*runs) if end]

    assert executed(agent, steps, threads=3) == [str(n).encode() for n in range(200)]
    assert most[0] <= 3


async def sleeper() -> None:
    await asyncio.Event().wait()


def stopped(fn: Callable[..., Any], *reasons: str, **settings: Any) -> TaskOutcome | None:
    """Return the outcome of a run that is cancelled with these reasons after it has started."""
    started = threading.Event()

    async def started_async(*args: Any) -> Any:
        started.set()
        return await fn(*args)

    def started_sync(*args: Any) -> Any:
        started.set()
        return fn(*args)

    wrapper: Any = started_async if inspect.iscoroutinefunction(fn) else started_sync
    wrapper.__wrapped__ = fn
    agent, task = agent_of(wrapper, name="task")

    async def steps(executor: Executor) -> TaskOutcome | None:
        claim = claim_of(task)
        running = asyncio.create_task(executor.run(claim))
        await asyncio.to_thread(started.wait, 60)
        for reason in reasons:
            assert executor.cancel(claim.key, reason)
        end = await running
        assert not executor.cancel(claim.key)
        assert not executor.is_running(claim.key)
        assert running.cancelling() == 0
        return end

    end: TaskOutcome | None = executed(agent, steps, **settings)
    return end


@pytest.mark.parametrize(
    ("reason", "kind", "stored"),
    [
        ("cancelled", "cancelled", "cancelled"),
        ("the customer left", "cancelled", "cancelled"),
        ("shutdown", "release", None),
        ("deadline", "failed", "deadline"),
        ("lost", None, None),
    ],
)
@pytest.mark.parametrize("sync", [False, True])
def test_reason_of_the_cancellation_decides_the_outcome(
    reason: str,
    kind: str | None,
    stored: str | None,
    sync: bool,  # noqa: FBT001
) -> None:
    """A cancel ends the task, a shutdown releases it, and a lost claim reports nothing."""

    def blocker(ctx: Context) -> None:
        wait_until(lambda: ctx.cancelled)

    end = stopped(blocker if sync else sleeper, reason)

    assert (end.kind if end else None) == kind
    if stored:
        assert error_of(end)["reason"] == stored
    if reason == "the customer left":
        assert error_of(end)["message"] == reason


def test_first_reason_counts_unless_the_claim_is_lost() -> None:
    """For a lost claim nothing may be reported."""
    assert getattr(stopped(sleeper, "cancelled", "shutdown"), "kind", None) == "cancelled"
    assert stopped(sleeper, "cancelled", "lost") is None


def test_handler_cannot_turn_a_cancellation_into_a_success() -> None:
    """Its work may be half done, and others already rely on its end."""

    async def swallows() -> str:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return "fine"

    async def breaks() -> str:
        try:
            await asyncio.Event().wait()
        finally:
            raise ValueError("while cleaning up")

    for fn in (swallows, breaks):
        assert getattr(stopped(fn, "cancelled"), "kind", None) == "cancelled"
        assert getattr(stopped(fn, "shutdown"), "kind", None) == "release"


def test_handler_that_ignores_the_cancellation_is_cancelled_again() -> None:
    """Otherwise one broad `except` would occupy a slot forever."""
    tries: list[int] = []

    async def stubborn() -> None:
        while len(tries) < 3:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                tries.append(1)

    end = stopped(stubborn, "cancelled", grace_s=0.02)

    assert getattr(end, "kind", None) == "cancelled"
    assert len(tries) == 3


def test_sync_handler_may_check_for_the_cancellation() -> None:
    """It has no other way to end early."""
    ended = threading.Event()

    def polite(ctx: Context) -> None:
        try:
            while True:
                ctx.raise_if_cancelled()
                os.sched_yield()
        finally:
            ended.set()

    assert getattr(stopped(polite, "cancelled"), "kind", None) == "cancelled"
    assert ended.wait(60)


def test_cancelling_an_unknown_claim_does_nothing() -> None:
    """The message may be late, or meant for another child."""

    async def steps(executor: Executor) -> bool:
        return executor.cancel("no|1")

    assert executed(Agent("a"), steps) is False


def test_cancellation_of_the_executor_itself_is_passed_on() -> None:
    """The handler still cleans up."""
    log: list[str] = []

    async def careful() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            log.append("cleaned up")

    agent, task = agent_of(careful)

    async def steps(executor: Executor) -> None:
        claim = claim_of(task)
        running = asyncio.create_task(executor.run(claim))
        await asyncio.sleep(0.01)
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
        assert not executor.is_running(claim.key)

    executed(agent, steps)
    assert log == ["cleaned up"]


@pytest.mark.parametrize(("name", "is_stuck"), [("poll", True), ("@a.poll", False)])
async def test_a_task_that_swallows_three_cancellations_is_given_up(
    name: str, *, is_stuck: bool
) -> None:
    """A listener is not: its delivery would not count, and it could end child after child."""
    agent = Agent("a")
    caught: asyncio.Queue[None] = asyncio.Queue()
    may_end = asyncio.Event()

    async def poll() -> None:
        while not may_end.is_set():
            try:
                await may_end.wait()
            except asyncio.CancelledError:
                caught.put_nowait(None)

    agent.task(poll)
    agent.on("topic")(poll)
    executor = Executor([agent], grace_s=0.001)
    claim = claim_of(name)
    run = asyncio.create_task(executor.run(claim))
    await asyncio.sleep(0)

    executor.cancel(claim.key)
    assert await executor.give_up(claim.key) is None
    for _ in range(3):
        await caught.get()

    assert executor.threads.stuck_keys() == ({claim.key} if is_stuck else set())
    outcome = await executor.give_up(claim.key)
    assert (outcome.kind if outcome else None) == ("cancelled" if is_stuck else None)
    may_end.set()
    await run


@pytest.mark.parametrize("threads", [1, 2])
async def test_a_stuck_thread_blocks_the_tasks_that_have_no_other_one(
    monkeypatch: pytest.MonkeyPatch, threads: int
) -> None:
    """The child need not wait for those. One that is cancelled meanwhile ends, and never begins."""
    monkeypatch.setattr(run_threads, "STUCK_AFTER_S", 0)
    begun: list[int] = []
    may_end = threading.Event()

    def block(n: int) -> None:
        begun.append(n)
        may_end.wait(60)

    agent, task = agent_of(block)
    executor = Executor([agent], threads=threads)
    claims = [claim_of(task, n=n) for n in range(3)]
    runs = [asyncio.create_task(executor.run(claim)) for claim in claims]
    await wait_until_async(lambda: len(begun) == threads)

    executor.cancel(claims[2].key)
    assert error_of(await runs[2])["reason"] == "cancelled"
    assert not runs[0].done()
    executor.cancel(claims[0].key)
    await wait_until_async(executor.threads.stuck_keys)
    blocked = executor.threads.blocked_keys()
    may_end.set()
    await asyncio.gather(*runs)
    await executor.close()

    assert blocked == {claim.key for claim in claims[: 2 if threads == 1 else 1]}
    assert sorted(begun) == [0, 1]


async def test_a_stopped_run_does_not_wait_for_a_thread_that_it_never_awaited() -> None:
    """Libraries start such threads on purpose."""
    may_end = threading.Event()
    background: list[asyncio.Future[bool]] = []

    async def handler() -> None:
        background.append(asyncio.get_running_loop().run_in_executor(None, may_end.wait, 60))
        await asyncio.Event().wait()

    agent, task = agent_of(handler)
    executor = Executor([agent])
    executor.threads.watch_loop()

    assert error_of(await executor.run(claim_of(task, timeout_ms=1)))["reason"] == "timeout"
    may_end.set()
    assert await background[0]


@pytest.mark.parametrize(("cancelled", "calls"), [([0], [[1]]), ([0, 1], [])])
async def test_a_task_that_is_cancelled_as_its_batch_fills_is_left_out(
    cancelled: list[int], calls: list[list[int]]
) -> None:
    """It does not wait for that call either. If no task is left, there is no call."""
    made: list[list[int]] = []
    may_end = asyncio.Event()

    async def handler(n: list[int]) -> None:
        made.append(n)
        await may_end.wait()

    agent, task = agent_of(handler, batch=Batch(size=2))
    executor = Executor([agent])
    claims = [claim_of(task, n=n) for n in range(2)]
    runs = [asyncio.create_task(executor.run(claim)) for claim in claims]
    await asyncio.sleep(0)

    for index in cancelled:
        executor.cancel(claims[index].key)
    assert error_of(await runs[0])["reason"] == "cancelled"
    may_end.set()
    await runs[1]
    await executor.close()

    assert made == calls


def test_a_batch_that_cancels_its_own_call_fails_its_tasks() -> None:
    """They would wait for their results for ever."""

    async def handler(n: list[int]) -> None:
        call = asyncio.current_task()
        assert call is not None
        call.cancel()
        await asyncio.sleep(len(n))

    agent, task = agent_of(handler, batch=Batch(size=1))

    assert error_of(outcome_of(agent, claim_of(task, n=1)))["type"] == "CancelledError"
