"""What the command line and the dashboard show about a plan's spending and its rejections."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import fsum
from typing import TYPE_CHECKING

from coordq.base.ids import is_id
from coordq.base.json_fields import JSONFields
from coordq.coordination.plans import keys as plan_keys
from coordq.engine import keys
from coordq.engine._sync.scan import scan_pages
from coordq.errors import NotFound, UnrecognizedData

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.coordination.plans._sync.plan_copy import PlanCopy
    from coordq.work.tasks.calls.budgets import Budget


@dataclass(frozen=True, slots=True)
class PlanSpending(JSONFields):
    """What a plan has spent in all its runs and rounds."""

    cost: float
    agents: dict[str, float]
    """The cost by agent, from the bills of the plan's jobs. Empty if the cost is that of items."""
    budget: Budget | None
    """The budget of the plan's last run."""


@dataclass(frozen=True, slots=True)
class EarlierRound(JSONFields):
    """The edit that has ended a round of an item, such as a reviewer's rejection."""

    round: int
    by: str
    reason: str
    task_id: str
    """The task of that round, or "" if it had none."""


def read_spending(client: Client, plan: PlanCopy) -> PlanSpending:
    """Adds up the bills of the jobs that have created or run a plan."""
    name, shard = plan._cursor.name, plan._cursor.shard  # noqa: SLF001 - not for users
    root = keys.root(client.namespace, shard)
    read = partial(client.engine.execute_text, shard)
    driver, creator = read("HMGET", plan_keys.plan(root, name), "driver", "job")
    owner = driver or creator
    jobs = set()
    for task_id in filter(is_id, {owner, *read("SMEMBERS", keys.plan_drivers(root, name))}):
        with suppress(NotFound, UnrecognizedData):
            jobs.add(client.jobs.get(task_id).id)
    agents: dict[str, float] = defaultdict(float)
    for job_id in jobs:
        for group in client.jobs._handle(job_id).cost(by=["agent"]).groups:  # noqa: SLF001 - found above
            agents[group.agent or ""] += group.cost
    budgets = []
    with suppress(NotFound, UnrecognizedData):
        budgets = client.tasks.budgets(owner) if is_id(owner) else []
    budget = min(budgets, key=lambda one: one.cap - one.spent, default=None)

    # An item that is started from outside a job is a job of its own, and a bill can expire.
    pages = scan_pages(read, "HSCAN", plan_keys.plan_item_tasks(root, name), match="cost:*")
    costs = {
        field: cost for page in pages for field, cost in zip(page[::2], page[1::2], strict=True)
    }
    of_items = round(fsum(map(float, costs.values())), 9)
    of_jobs = round(fsum(agents.values()), 9)
    if of_items > of_jobs:
        return PlanSpending(of_items, {}, budget)
    return PlanSpending(of_jobs, dict(agents), budget)


def earlier_rounds(plan: PlanCopy, item: str) -> list[EarlierRound]:
    """Returns the earlier rounds of an item that its history still has, oldest first."""
    edits: dict[tuple[str, int], dict[str, object]] = {}
    for change in plan.history(item):
        edits.setdefault((change.by, change.at_ms), {})[change.field] = change.value
    found = []
    for (by, _), edit in edits.items():
        if isinstance(number := edit.get("round"), int) and number > 1:
            reason, task_id = str(edit.get("reason") or ""), str(edit.get("earlier_task_id") or "")
            found.append(EarlierRound(number - 1, by, reason, task_id))
    return found
