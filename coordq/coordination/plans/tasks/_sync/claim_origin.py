# Generated from ../claim_origin.py by scripts/generate: do not edit.
"""Finds the job to which the claimed items of a plan belong."""

from __future__ import annotations

from coordq.base.ids import is_id
from coordq.coordination.plans import keys as plan_keys
from coordq.engine import keys
from coordq.engine.sync_engine import Engine
from coordq.errors import TaskNotFound
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.origin import NO_ORIGIN, Origin


def claim_origin(engine: Engine, plan: str, shard: int) -> Origin:
    """Returns what the placeholder task of a claim inherits.

    That comes from the task that runs the plan, or else from the job that has created it. It never
    comes from the claimant, since the item stays available to other agents. Once that task has
    succeeded or expired, each claim is a job of its own again.
    """
    key = plan_keys.plan(keys.root(engine.namespace, shard), plan)
    driver, creator = engine.execute_text(shard, "HMGET", key, "driver", "job")
    if not is_id(driver or creator):
        return NO_ORIGIN
    try:
        task = (engine.run(get_task(driver or creator))).task
    except TaskNotFound:
        return NO_ORIGIN
    # A plan that a tenant has only created stays open to all tenants and to restricted tokens.
    if task.state == TaskState.SUCCEEDED or (task.spec.tenant and not driver):
        return NO_ORIGIN
    return Origin(task.spec.tenant, task.job_id, budgets=task.spec.budget_owners(task.id))
