"""Script calls that record spending, and read or change a task's budget."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

from coordq.base.ids import shard_of
from coordq.base.json_fields import JSONFields
from coordq.engine.call import Call
from coordq.errors import BudgetExceeded


@dataclass(frozen=True, slots=True)
class Budget(JSONFields):
    """The spending cap shared by a task and its descendants, and the units spent so far."""

    task_id: str
    """The task that was given the budget."""
    cap: float
    spent: float


def check_budget(budget: Budget, what: str, *, without: float = 0) -> None:
    """Raises BudgetExceeded if the budget is used up, even `without` some of the spent units.

    `what` names the work about to start.
    """
    if budget.spent - without >= budget.cap:
        raise BudgetExceeded(
            f"{what} did not start: task {budget.task_id} and its descendants have spent "
            f"{budget.spent:,.15g} of their budget of {budget.cap:,.15g} units. To continue, "
            f"raise it with `coordq retry {budget.task_id} --budget UNITS`.",
            id=budget.task_id,
            cap=budget.cap,
            spent=budget.spent,
        )


def spend(claim_key: str, total: float, report: str = "") -> Call[bool]:
    """Records a run's total spending so far against its task's limits, and in its bills."""
    return Call("limits/spend", shard_of(claim_key), (claim_key, total, report), bool)


def add_to_bills(shard: int, report: str) -> Call[bool]:
    """Records a run's total spending so far only in its bills. See `RunSpending.report`."""
    return Call("limits/spend", shard, ("", 0, report), bool)


def update_budget(
    task_id: str, field: str = "", units: float = 0, confirmed: float = 0
) -> Call[Budget | None]:
    """Reads a task's budget, optionally recording a run's spending first.

    The reply is None if the task has no budget.

    Args:
        task_id: The task that owns the budget.
        field: The claim key of the run whose spending to record.
        units: The run's total spending so far.
        confirmed: For a listener's run, the total that Redis has confirmed.
    """
    args = (task_id, field, units, confirmed)
    return Call("limits/update_budget", shard_of(task_id), args, partial(_read_budget, task_id))


def keep_budget(task_id: str, seconds: int) -> Call[Budget | None]:
    """Keeps a task's budget, and so its record, for at least this long."""
    return update_budget(task_id, "keep", 1000 * seconds)


def set_cap(task_id: str, cap: float) -> Call[Budget | None]:
    """Sets the cap of a task's budget. The reply is None without a budget."""
    args = (task_id, cap)
    return Call("limits/set_budget", shard_of(task_id), args, partial(_read_budget, task_id))


def _read_budget(task_id: str, reply: Any) -> Budget | None:
    return Budget(task_id, *map(float, reply)) if reply else None
