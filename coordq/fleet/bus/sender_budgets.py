"""What a handler's budgets need before it sends a message, which passes them on."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from typing import Final

from coordq.base.clock import monotonic
from coordq.base.handler_state import claims_of_caller, is_served
from coordq.engine import dry_run
from coordq.engine.async_engine import AsyncEngine
from coordq.work.jobs.spending import cost_of
from coordq.work.replay.current import find_context
from coordq.work.tasks.calls.budgets import check_budget, keep_budget

KEPT_S: Final = 86_400
"""How long a budget outlives the last message that carries it."""
RENEWAL_S: Final = 600
REMEMBERED_MAX: Final = 10_000

_kept_at: Final[dict[str, float]] = {}
"""When this process last extended the life of each budget."""


async def pass_on_budgets(engine: AsyncEngine) -> None:
    """Keeps the caller's budgets for the receivers, and charges what a listener has spent.

    Raises:
        BudgetExceeded: A listener has reported a call with `ctx.spend`, for which no budget was
            left. Nothing could stop that call, so the conversation ends here instead.
    """
    claims = claims_of_caller()
    owners = claims[0].spec.budget_owners(claims[0].id) if len(claims) == 1 else ()
    if not owners or not is_served(engine.namespace) or dry_run.current():
        return
    ctx = find_context() if claims[0].message else None
    spending = ctx._spending if ctx else None  # noqa: SLF001 - internal API
    for owner in owners:
        if owner not in _kept_at or monotonic() - _kept_at.get(owner, 0) > RENEWAL_S:
            await engine.run(keep_budget(owner, KEPT_S + RENEWAL_S))
            if len(_kept_at) >= REMEMBERED_MAX:
                _kept_at.clear()
            _kept_at[owner] = monotonic()
        if spending is not None:
            totals = spending.totals
            budget = await engine.run(spending.charge_listener(owner, totals))
            if budget and cost_of(totals) and not spending.is_checked:
                check_budget(budget, "The listener's next message", without=cost_of(totals))
