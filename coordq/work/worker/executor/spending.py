"""Books what runs report with `ctx.spend`, and stops those whose budget is used up.

A run reports its total, and Redis books only the increase. So a total can safely be sent several
times: a moment after the report, with a step, before a check, and with the outcome.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import BudgetExceeded, CoordqError, RedisUnreachable
from coordq.work.tasks.calls.budgets import spend, update_budget
from coordq.work.tasks.calls.steps import StoredStep, store_step
from coordq.work.tasks.model import task_not_found

if TYPE_CHECKING:
    from coordq.work.tasks.calls.claim import Claim

DELAY_S: Final = 0.02
"""How long a report is held back, so that it can be sent together with its step."""


class SpendingRecorder:
    """The totals of an executor's runs that Redis has not confirmed yet."""

    def __init__(self, engine: Callable[[], AsyncEngine]) -> None:
        self._engine = engine
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._unbooked: dict[str, tuple[Claim, float]] = {}
        self._sender = BackgroundTasks()
        self._is_sending = False

    def report(self, claim: Claim, total: float) -> None:
        """Note what a run has spent so far. Called from any thread, also after the run."""
        with self._lock, suppress(RuntimeError):  # a late thread may find the loop closed
            self._unbooked[claim.key] = claim, total
            if not self._is_sending:
                self._is_sending = True
                start = self._sender.keep_running
                context = contextvars.Context()
                self._loop.call_soon_threadsafe(start, self._send_all, context=context)

    async def book(self, claim: Claim, step: StoredStep | None = None) -> bool:
        """Book a run's total, and store a step in the same call. False: the step was refused."""
        run = self._engine().run
        report = self._unbooked.get(claim.key)
        is_stored = True
        total = report[1] if report else None
        if total is not None:
            for owner in claim.spec.budget_owners(claim.id):
                await run(update_budget(owner, claim.key, total))
        if step is not None:
            is_stored = await run(store_step(claim.key, step, total))
        elif total is not None:
            await run(spend(claim.key, total))
        with self._lock:
            if report and self._unbooked.get(claim.key) is report:
                del self._unbooked[claim.key]
        return is_stored

    async def try_to_book(self, claim: Claim) -> None:
        """Book a run's total now; if that fails, it is tried again in the background."""
        with suppress(CoordqError):
            await self.book(claim)

    async def check(self, claim: Claim, what: str) -> None:
        """Raise BudgetExceeded if a budget of the claim's task is used up."""
        for owner in claim.spec.budget_owners(claim.id):
            await self.book(claim)
            budget = await self._engine().run(update_budget(owner))
            if budget is None:
                raise task_not_found(owner)
            if budget.spent >= budget.cap:
                raise BudgetExceeded(
                    f"{what} did not start: task {owner} and its descendants have spent "
                    f"{budget.spent:,.15g} of their budget of {budget.cap:,.15g} units. To go on, "
                    f"raise it with `coordq retry {owner} --budget UNITS`.",
                    id=owner,
                    cap=budget.cap,
                    spent=budget.spent,
                )

    async def close(self, timeout_s: float) -> None:
        """Wait until all is booked, or the time is over."""
        await asyncio.sleep(0)  # the sender may be about to start
        await self._sender.wait(timeout_s)
        await self._sender.close()

    async def _send_all(self) -> None:
        while self._is_sending:
            await asyncio.sleep(DELAY_S)
            with suppress(RedisUnreachable):
                await asyncio.gather(*(self.book(one) for one, _ in [*self._unbooked.values()]))
            with self._lock:
                self._is_sending = bool(self._unbooked)
