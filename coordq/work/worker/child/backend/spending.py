"""Records the spending that runs report with `ctx.spend`, and enforces their budgets.

A run reports its cumulative total, and Redis adds only the increase, so sending a total is
idempotent. The total is sent with the run's next write, shortly after the report if no write
follows, and with the outcome. The same calls add it to the bills of its job and tenant. A listener
makes no writes, and counts against the budgets of its message's sender.

A budget's *owner* is the task that was enqueued with `budget=`. A run counts against its own budget
and against the budgets that it has inherited, which may be on other shards.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.ids import shard_of
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError, RedisUnreachable, TaskNotFound
from coordq.work.journal.model import WriteLabel
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.tasks.calls.budgets import Budget, add_to_bills, check_budget, spend, update_budget

if TYPE_CHECKING:
    from coordq.work.jobs.spending import ByModel, RunSpending
    from coordq.work.tasks.calls.claim import Claim, ClaimLike

DELAY_S: Final = 0.02
"""How long a spending report is delayed, so that it can be sent with the step's result."""
FRESH_S: Final = 0.02
"""How long a budget balance from Redis is cached for deciding whether the next step may start."""


class _Total(NamedTuple):
    """What a run has spent so far: `units` for its budgets, and `tokens` for its limits."""

    units: float
    tokens: float
    by_model: ByModel
    run: RunSpending

    def report(self) -> str:
        return self.run.report(self.by_model)


@dataclass(slots=True)
class _Account:
    """The spending of one run. The totals are None until the run first reports spending."""

    claim: ClaimLike
    total: _Total | None = None
    recorded: _Total | None = None
    """The total that Redis has confirmed."""
    written: _Total | None = None
    """The total spending that was sent along with the run's last write, such as a step result.

    Totals that were sent separately are not recorded here, so the next write sends them again. A
    failover could lose such a total unnoticed, whereas coordq detects a lost write.
    """
    is_writing: bool = False
    """Whether a write is carrying the total now, so that the background sender need not."""
    budgets: dict[str, tuple[Budget, float]] = field(default_factory=dict)
    """Cached budgets, as (budget, monotonic time of the read).

    The key is the ID of the budget's owner: the task that was enqueued with `budget=`.
    """

    def confirm(self, total: _Total) -> None:
        self.recorded = total
        total.run.confirmed = total.by_model

    def note(self, budgets: Iterable[Budget | None]) -> None:
        for budget in filter(None, budgets):
            self.budgets[budget.task_id] = budget, clock.monotonic()


class SpendingRecorder:
    """Records in Redis what an executor's runs have spent."""

    def __init__(
        self, engine: Callable[[], AsyncEngine], is_running: Callable[[str], bool]
    ) -> None:
        self._engine = engine
        self._is_running = is_running
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        """Keeps the loop from dropping an account or ending its sender while a thread reports.

        Only `report` runs in other threads, so the loop needs no lock to read or add an account.
        """
        self._accounts: dict[str, _Account] = {}
        """The spending of each run, by claim key.

        An entry is kept until the run has ended and Redis has received its total.
        """
        self._sender = BackgroundTasks()
        self._is_sending = False
        """Whether `_send_all` runs or is about to. It ends when every total is recorded."""

    def report(self, claim: ClaimLike, units: float, tokens: float, run: RunSpending) -> None:
        """Sets a run's total spending. Can be called from any thread, even after the run ends."""
        with self._lock, suppress(RuntimeError):  # a late thread may find the loop closed
            self._account_of(claim).total = _Total(units, tokens, run.totals, run)
            if not self._is_sending:
                self._is_sending = True
                start = self._sender.keep_running
                context = contextvars.Context()
                self._loop.call_soon_threadsafe(start, self._send_all, context=context)

    async def with_write[T](
        self, claim: Claim, label: WriteLabel, send: Callable[[WriteLabel], Awaitable[T]]
    ) -> T:
        """Sends one of a run's writes to Redis, together with any new spending.

        The spending is added to `label`, the write's metadata, so that both are stored in one call.
        """
        account = self._accounts.get(claim.key)
        if account is None:
            return await send(label)
        owners = claim.spec.budget_owners(claim.id)
        local_owners = tuple(owner for owner in owners if shard_of(owner) == shard_of(claim.id))
        total = account.total
        label = label._replace(owners=local_owners)
        if total is None or total == account.written:
            return await send(label)
        account.is_writing = True
        account.budgets.clear()
        try:
            await self._charge_budgets(account, set(owners) - set(local_owners), total)
            label = label._replace(total=total.units, tokens=total.tokens, report=total.report())
            reply = await send(label)
        finally:
            account.is_writing = False
        account.confirm(total)
        account.written = total
        return reply

    def cache_budgets(self, claim: Claim, budgets: list[Budget]) -> None:
        """Caches the budgets that a write returned, for the next `check`."""
        if claim.key in self._accounts:
            self._accounts[claim.key].note(budgets)

    async def record(self, claim: ClaimLike) -> None:
        """Sends the run's total spending to Redis, if it has changed."""
        account = self._accounts.get(claim.key)
        total = account.total if account else None
        if account is None or total is None or total == account.recorded:
            return
        await self._charge_budgets(account, claim.spec.budget_owners(claim.id), total)
        engine = self._engine()
        if claim.message is None:
            await engine.run(spend(claim.key, total.tokens, total.report()))
        else:
            shard = shard_of(total.run.job) % engine.shards if total.run.job else 0
            await engine.run(add_to_bills(shard, total.report()))
        account.confirm(total)

    async def check(self, claim: ClaimLike, what: str) -> None:
        """Decides whether a step, a spawn or a listener's model call may begin.

        Raises:
            BudgetExceeded: A budget of the claim's task or message is used up.
        """
        for owner in claim.spec.budget_owners(claim.id):
            await self.record(claim)
            budget, read_at = self._account_of(claim).budgets.get(owner, (None, 0.0))
            if budget is None or clock.monotonic() - read_at > FRESH_S:
                budget = await self._engine().run(update_budget(owner))
            if budget is None:
                raise mark_final(_missing_budget(owner))
            check_budget(budget, what)

    async def end_run(self, claim: ClaimLike) -> None:
        """Records the rest of a run's spending. Call this before committing the run's outcome.

        Whoever waits for the outcome then sees up-to-date budgets and bills.
        """
        account = self._accounts.get(claim.key)
        if account is None:
            return
        with suppress(CoordqError):  # The background sender will retry.
            await self.record(claim)
        with self._lock:
            if account.total == account.recorded:
                self._accounts.pop(claim.key, None)

    async def close(self, timeout_s: float) -> None:
        """Waits up to `timeout_s` for all spending to be recorded in Redis."""
        await asyncio.sleep(0)  # Let a background send that was just scheduled start.
        await self._sender.wait(timeout_s)
        await self._sender.close()

    def _account_of(self, claim: ClaimLike) -> _Account:
        return self._accounts.setdefault(claim.key, _Account(claim))

    async def _charge_budgets(
        self, account: _Account, owners: Iterable[str], total: _Total
    ) -> None:
        for owner in owners:
            if account.claim.message is None:
                charge = update_budget(owner, account.claim.key, total.units)
            else:
                charge = total.run.charge_listener(owner, total.by_model)
            account.note([await self._engine().run(charge)])

    def _unsent(self) -> list[_Account]:
        accounts = list(self._accounts.values())  # Copy, because other threads add accounts.
        return [account for account in accounts if account.total != account.recorded]

    async def _send_all(self) -> None:
        while self._is_sending:
            await asyncio.sleep(DELAY_S)
            claims = [account.claim for account in self._unsent() if not account.is_writing]
            with suppress(RedisUnreachable):
                await asyncio.gather(*map(self.record, claims))
            with self._lock:
                for key, account in list(self._accounts.items()):
                    if account.total == account.recorded and not self._is_running(key):
                        del self._accounts[key]
                self._is_sending = bool(self._unsent())


def _missing_budget(owner: str) -> TaskNotFound:
    return TaskNotFound(
        f"This work counts against the budget of task {owner}, which has expired or is on another "
        "Redis. Enqueue the task again with a budget= of its own, or send the message again.",
        id=owner,
    )
