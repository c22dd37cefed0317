"""Tests of what a worker's parent decides about its children, without running handlers."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from coordq.base import clock
from coordq.base.ids import new_id
from coordq.engine.async_engine import open_async_engine
from coordq.work.process.shutdown import Shutdown, ShutdownStage
from coordq.work.worker.burst import Burst
from coordq.work.worker.child_process import ChildPhase, ChildProcess
from coordq.work.worker.recycling import RecyclingLimits
from coordq.work.worker.settings import WorkerSettings
from coordq.work.worker.shared_claim_table import ClaimPhase, CounterField, SharedClaimTable
from coordq.work.worker.stall_detector import StallDetector
from tests.work.worker.child_pools import SilentChild, child_pool_of


@pytest.fixture
def children() -> Iterator[list[ChildProcess]]:
    """Two serving children as their parent sees them, without processes."""
    children = []
    for index in range(2):
        table = SharedClaimTable.create(rows=3, shards=1)
        child = ChildProcess(worker="w", index=index, generation=index, claim_table=table)
        child.phase = ChildPhase.SERVING
        children.append(child)
    yield children
    for child in children:
        child.close()


def hold(child: ChildProcess, phase: ClaimPhase) -> str:
    """Writes a new claim into the child's table, and returns its key."""
    key = f"{new_id()}|1"
    child.claim_table.write(len(child.claims()), key.encode(), phase=phase)
    return key


def test_crash_is_blamed_on_the_narrowest_cause(children: list[ChildProcess]) -> None:
    """An innocent task must not become a dead letter because of its neighbour."""
    child = children[0]
    hold(child, ClaimPhase.WAITING)
    running = hold(child, ClaimPhase.RUNNING)
    assert child.crash_suspects(child.claims(), 1) == {running}

    child.blamed = frozenset()
    assert child.crash_suspects(child.claims(), 1) == set()

    child.blamed = None
    child.claim_table.put(CounterField.SUSPECT_MESSAGE, 1)
    assert child.crash_suspects(child.claims(), 1) == set()


def test_only_an_announced_exit_with_code_0_is_no_crash(children: list[ChildProcess]) -> None:
    """A handler that calls `os._exit(0)` would otherwise be started again for ever."""
    child = children[0]
    running = hold(child, ClaimPhase.RUNNING)
    assert child.crash_suspects(child.claims(), 0) == {running}

    child.exit_announced = True
    assert child.crash_suspects(child.claims(), 0) == set()
    assert child.crash_suspects(child.claims(), 1) == {running}


def test_burst_ends_after_two_complete_rounds_without_a_start(children: list[ChildProcess]) -> None:
    """A child that was idle may since have claimed a task that the other one has enqueued."""
    first, second = children
    done = asyncio.Event()
    burst = Burst(done=done.set)
    burst.restart(children)

    for round_number, started in [(1, 5), (2, 6), (2, 6)]:  # the repeated answers are outdated
        burst.on_idle(first, round_number, started, children)
        burst.on_idle(second, round_number, 0, children)
    burst.on_idle(first, 3, 6, children)
    assert not done.is_set()

    burst.on_idle(second, 3, 0, children)
    assert done.is_set()


async def test_shutdown_only_goes_forward() -> None:
    """The drain timeout cancels the handlers, and a late command to drain does not undo that."""
    stages: asyncio.Queue[ShutdownStage] = asyncio.Queue()
    shutdown = Shutdown(drain_timeout_s=0, on_stage=stages.put_nowait, describe_work=str)

    shutdown.advance(ShutdownStage.DRAINING, "asked")
    shutdown.advance(ShutdownStage.DRAINING, "asked again")
    assert stages.get_nowait() is ShutdownStage.DRAINING
    assert await asyncio.wait_for(stages.get(), 60) is ShutdownStage.STOPPING

    shutdown.advance(ShutdownStage.DRAINING, "too late")
    assert shutdown.stage >= ShutdownStage.STOPPING


def test_child_is_recycled_exactly_at_its_limits() -> None:
    """With `max_tasks=1`, users rely on a new process for each task."""
    limits = RecyclingLimits(max_tasks=3)

    assert [limits.remaining(2, started=started) for started in (0, 2, 3)] == [2, 1, 0]
    assert [limits.reached(started) for started in (2, 3)] == [False, True]
    assert limits.memory_excess() is None
    assert RecyclingLimits(max_rss_mb=10).memory_excess()
    assert RecyclingLimits(max_rss_mb=10_000).memory_excess() is None


@pytest.mark.parametrize(
    ("stall_after_s", "deadline_in_s", "is_killed"),
    [(3600, -1, True), (3600, 3600, False), (3600, -3, False), (1, -3, True), (1, 3600, False)],
)
async def test_blocked_child_is_killed_for_a_timeout_that_it_cannot_enforce(
    children: list[ChildProcess],
    redis_url: str,
    namespace: str,
    *,
    stall_after_s: int,
    deadline_in_s: int,
    is_killed: bool,
) -> None:
    """Its last tick is 2 s old. An earlier timeout was handled, and counts only in a stall."""
    child = children[0]
    now = clock.monotonic()
    timed = f"{new_id()}|1"
    child.claim_table.put(CounterField.TICK, int((now - 2) * 1e9))
    child.claim_table.write(0, timed.encode(), deadline_ns=int((now + deadline_in_s) * 1e9))
    hold(child, ClaimPhase.RUNNING)
    settings = WorkerSettings(("x",), stall_after_s=stall_after_s)

    async with await open_async_engine(redis_url, namespace=namespace) as engine:
        pool = child_pool_of(engine, settings)
        detector = StallDetector(
            settings, child_pool=pool, on_stall=lambda *_: None, silent_s=float
        )
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:  # noqa: ASYNC220 - instant
            child._process = process
            detector._check(child)

    assert child.stalled is (stall_after_s == 1)
    assert child.blamed == ({timed} if is_killed else None)
    assert (process.returncode != 0) is is_killed


def test_burst_does_not_end_while_a_child_starts(children: list[ChildProcess]) -> None:
    """It may have answered before it was replaced."""
    done = asyncio.Event()
    burst = Burst(done=done.set)
    burst.restart(children)
    children[1].phase = ChildPhase.STARTING

    for round_number in (1, 2):
        for child in children:
            burst.on_idle(child, round_number, 0, children)

    assert not done.is_set()


@pytest.mark.parametrize("policy", ["report", "kill"])
async def test_a_stall_is_reported_once_and_ends_by_a_tick_or_a_kill(
    redis_url: str, namespace: str, policy: Any
) -> None:
    """The kill comes at twice the limit, and only if the policy asks for it."""
    settings = WorkerSettings(("x",), stall_after_s=1000, stall_policy=policy)
    stalls: list[float] = []
    async with await open_async_engine(redis_url, namespace=namespace) as engine:
        pool = child_pool_of(engine, settings)
        detector = StallDetector(
            settings,
            child_pool=pool,
            on_stall=lambda _, age_s: stalls.append(age_s),
            silent_s=float,
        )
    table = SharedClaimTable.create(rows=1, shards=1)
    child: Any = await SilentChild.open(
        settings, worker="w", index=0, generation=0, claim_table=table
    )

    def after(age_s: int) -> tuple[bool, bool]:
        child.tick_age_s = lambda: age_s
        detector._check(child)
        return child.stalled, child._exit_code.done()

    assert [after(1001), after(2000), after(0)] == [(True, False), (True, False), (False, False)]
    assert stalls == [1001]
    assert after(2001) == (True, policy == "kill")
    child.close()
