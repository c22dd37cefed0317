"""A `booking` acts on the errors of its steps: it has a fallback, a race and a compensation.

Each attempt fails at random, so a step that ran again by mistake would soon have another outcome.
"""

from __future__ import annotations

import asyncio
import random
from itertools import count
from typing import Final

from chaos.history.journal import monotonic_ms
from chaos.history.saga_history import COMPENSATION
from chaos.workload.handlers import Recorder
from coordq import Agent
from coordq.work.handlers.context import Context

STEP_MAX_S: Final = 0.1
"""How long an attempt may take, so that faults hit some."""


class Declined(Exception):
    """A booking has failed on purpose."""


class _Booking:
    """One run; it records each attempt of a step, and each outcome that it gets."""

    def __init__(self, ctx: Context, recorder: Recorder) -> None:
        self._ctx = ctx
        self._journal = recorder.journal
        self._positions = count(1)
        self._executed: set[str] = set()

    async def book(self) -> None:
        """Raises Declined for more than half of the tasks."""
        await asyncio.gather(*(self.step(key) for key in ("hotel", "car", "guide")))
        try:
            await self.step("card", max_attempts=2, failure_rate=0.7)
        except Declined:
            await self.step("wallet")
        await self._ctx.sleep(0.05)
        await self.step("flight", max_attempts=2, failure_rate=0.5)
        if "flight" in self._executed and random.random() < 0.5:
            raise Declined("outside the steps, and in no later run")
        await self.step("confirm")

    async def step(self, key: str, *, max_attempts: int = 50, failure_rate: float = 0.3) -> None:
        """Calls a step whose result or error names the attempt that it comes from."""
        ctx = self._ctx

        async def attempt() -> tuple[int, int]:
            self._executed.add(key)
            self._record("saga-attempt", key, ctx.fence, ctx.attempt, max_attempts)
            await asyncio.sleep(random.uniform(0, STEP_MAX_S))
            if random.random() < failure_rate:
                raise Declined(ctx.fence, ctx.attempt)
            return ctx.fence, ctx.attempt

        try:
            origin = await ctx.step.options(max_attempts=max_attempts)(key, attempt)
        except Declined as error:
            is_of_the_step = isinstance(error.args[0], int)
            if is_of_the_step:
                self._record("saga-outcome", key, "failed", *error.args, next(self._positions))
            raise
        self._record("saga-outcome", key, "succeeded", *origin, next(self._positions))

    def _record(self, kind: str, *fields: object) -> None:
        self._journal.write(kind, self._ctx.task_id, monotonic_ms(), *fields)


def add_sagas(agent: Agent, recorder: Recorder) -> None:
    """Adds `booking`."""

    @agent.task
    async def booking(ctx: Context) -> None:
        """Succeeds, or is compensated and fails."""
        recorder.run_began(ctx)
        run = _Booking(ctx, recorder)
        try:
            await run.book()
        except Declined:
            for key in COMPENSATION:
                await run.step(key, failure_rate=0.4)
            raise
        recorder.run_ended(ctx)
