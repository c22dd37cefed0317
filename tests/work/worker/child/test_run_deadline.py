"""Tests of the deadline of a run."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from coordq import Agent
from coordq.base import clock, ids
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.options.spec import TaskSpec
from coordq.work.worker.child.running.execution import Execution

agent = Agent("test")


@agent.task
async def job() -> None:
    """Does nothing."""


def claim(*, age_ms: int, total_ms: int) -> Claim:
    """Return a claim granted an hour ago, `age_ms` after its task was enqueued."""
    granted_ms = clock.now_ms() - 3_600_000
    head = ids.new_id()[9:]
    task_id = base32(granted_ms - age_ms) + head
    fence = granted_ms * 1000
    spec = TaskSpec("default", "job", total_timeout_ms=total_ms)
    return Claim(
        task_id, fence, 2, 1, 0, spec, b"{}", f"{task_id}|{fence}", total_left_ms=total_ms - age_ms
    )


def base32(number: int) -> str:
    """Encode the time as the first nine characters of an id."""
    digits = "0123456789abcdefghijklmnopqrstuv"
    return "".join(digits[number >> shift & 31] for shift in range(40, -1, -5))


def test_wrong_clock_does_not_shorten_the_total_timeout() -> None:
    """A worker whose clock is an hour fast must not tell its handlers that their time is up."""

    async def left_s() -> float:
        one = claim(age_ms=10_000, total_ms=60_000)
        deadline = Execution(one, agent.handlers["job"], grace_s=1).deadline()
        assert deadline is not None
        return deadline - clock.monotonic()

    assert 20 < asyncio.run(left_s()) <= 50


@pytest.mark.parametrize(("timeout_s", "total_s"), [(5, 0), (5, 60), (60, 5)])
async def test_the_earlier_timeout_is_the_deadline(timeout_s: int, total_s: int) -> None:
    """Handlers pass `ctx.remaining()` on to their own calls."""
    granted = claim(age_ms=0, total_ms=total_s * 1000)
    granted = replace(granted, spec=replace(granted.spec, timeout_ms=timeout_s * 1000))

    before = clock.monotonic()
    deadline = Execution(granted, agent.handlers["job"], grace_s=1).deadline()

    assert deadline is not None
    assert before + 5 <= deadline <= clock.monotonic() + 5
