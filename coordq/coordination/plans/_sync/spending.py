# Generated from ../spending.py by scripts/generate: do not edit.
"""Adds up what a plan has spent. lua/plan_tasks/lib/item_cost.lua counts the part of its items."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from functools import partial
from math import fsum
from typing import TYPE_CHECKING, Final

from coordq.base.ids import is_id
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans.model import PlanSpending
from coordq.coordination.plans.replication.stored_plan import first_cursor
from coordq.engine import keys
from coordq.engine._sync.scan import scan_pages, scan_set
from coordq.engine.call import as_dict
from coordq.engine.sync_engine import Engine
from coordq.errors import NotFound, UnrecognizedData
from coordq.work.jobs.cost import Bill

if TYPE_CHECKING:
    from coordq._sync.client import Client

_DIGITS: Final = 9


def read_spending(client: Client, name: str) -> PlanSpending:
    """Returns what the jobs that created or ran a plan have spent, and its items in other jobs.

    The bills of those jobs also have what is no item's, such as the lead's planning and listeners.
    """
    engine = client.engine
    shard = first_cursor(name, engine.shards).shard
    root = keys.root(engine.namespace, shard)
    key = plan_keys.plan(root, name)
    driver, creator = engine.execute_text(shard, "HMGET", key, "driver", "job")
    owner = driver or creator or ""
    drivers = scan_set(engine, shard, keys.plan_drivers(root, name))
    bills = _read_bills(client, {owner, *drivers})
    budgets = []
    with suppress(NotFound, UnrecognizedData):
        budgets = client.tasks.budgets(owner) if is_id(owner) else []
    budget = min(budgets, key=lambda one: one.cap - one.spent, default=None)

    agents: dict[str, float] = defaultdict(float)
    for bill in bills.values():
        for group in bill.groups:
            agents[group.agent or ""] += group.cost
    of_items = []
    for field, cost in (_read_item_costs(engine, shard, name)).items():
        kind, _, spender = field.partition(":")
        job_id, _, agent = spender.partition(":")
        if kind == "cost":
            of_items.append(float(cost))
        elif job_id not in bills:
            agents[agent] += float(cost)
    total = round(fsum(agents.values()), _DIGITS)
    # Releases before 0.6.0 stored only the cost of each item.
    if (older_total := round(fsum(of_items), _DIGITS)) > total:
        return PlanSpending(older_total, {}, budget)
    return PlanSpending(total, dict(agents), budget)


def _read_bills(client: Client, task_ids: set[str]) -> dict[str, Bill]:
    """Returns the bills of these tasks' jobs by job ID, apart from those that have expired."""
    bills = {}
    for task_id in filter(is_id, task_ids):
        with suppress(NotFound, UnrecognizedData):
            job = client.jobs.get(task_id)
            bills[job.id] = job.cost(by=["agent"])
    return {job_id: bill for job_id, bill in bills.items() if bill.groups}


def _read_item_costs(engine: Engine, shard: int, name: str) -> dict[str, str]:
    key = plan_keys.plan_item_tasks(keys.root(engine.namespace, shard), name)
    pages = scan_pages(partial(engine.execute, shard), "HSCAN", key, match="cost[-:]*")
    return as_dict([item for page in pages for item in page])
