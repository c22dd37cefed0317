"""Decides whether a task may become the driver of a plan: the one task that runs all its items."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from contextlib import suppress

from coordq.base.ids import is_id
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans.tasks import calls
from coordq.coordination.plans.tasks.model import LastDriver
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import Conflict, TaskNotFound
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.options.spec import TaskSpec


async def last_driver(engine: AsyncEngine, plan: str, shard: int) -> LastDriver:
    """Returns the task that is running the plan, or that ran it last."""
    key = plan_keys.plan(keys.root(engine.namespace, shard), plan)
    fields = ("driver", "driver_tenant", "driver_has_budget")
    task_id, tenant, has_budget = await engine.execute_text(shard, "HMGET", key, *fields)
    return LastDriver(task_id or "", tenant or "", has_budget == "1")


async def check_handover(
    engine: AsyncEngine, plan: str, last: LastDriver, tenant: str, *, has_budget: bool
) -> None:
    """Raises Conflict unless a new task with this tenant and budget may run the plan."""
    if not is_id(last.id):
        return
    if tenant != last.tenant:
        raise Conflict(
            f"Plan {plan!r} was run for another tenant, and holds that tenant's results. "
            "Run it for the same tenant, or make a plan with another name."
        )
    with suppress(TaskNotFound):
        details = await engine.run(get_task(last.id))
        if not details.task.state.ended:
            raise calls.driven_by(plan, last.id)
    if last.has_budget and not has_budget:
        raise Conflict(
            f"Plan {plan!r} was run under a budget, which a new run does not inherit. "
            f"Give it a budget, or resume with `coordq retry {last.id}`.",
            id=last.id,
        )


async def become_driver(
    engine: AsyncEngine, plan: str, shard: int, task_id: str, spec: TaskSpec
) -> None:
    """Makes a task the only one that runs the plan. Raises Conflict."""
    new = LastDriver(task_id, spec.tenant, has_budget=bool(spec.budget_owners(task_id)))
    last = await last_driver(engine, plan, shard)
    if last.id != task_id:
        await check_handover(engine, plan, last, new.tenant, has_budget=new.has_budget)
    await engine.run(calls.set_driver(shard, plan, new, replaces=last.id))
