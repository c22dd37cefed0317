# Generated from ../handler_waits.py by scripts/generate: do not edit.
"""Prevents deadlocks when a handler blocks while waiting for another task or a flow.

A task that a handler enqueues inherits the handler's tenant, so both count against that tenant's
concurrency limit. If waiting handlers held all the tenant's permits, none of the awaited tasks
could start. Such a wait is therefore rejected immediately.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordq.base import features
from coordq.base.handler_state import (
    current_claims,
    current_message,
    refuse_wait_in_task,
    task_namespace,
)
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.sync_engine import Engine
from coordq.errors import CoordqError
from coordq.work.limits.calls import get_limits
from coordq.work.limits.model import LIMITS_SHARD
from coordq.work.tasks.model import read_task
from coordq.work.tasks.origin import current_tenant

if TYPE_CHECKING:
    from coordq.work.tasks.results._sync.cycle_detector import CycleDetector


def new_cycle_detector(engine: Engine, kind: str = "") -> CycleDetector | None:
    """Returns a CycleDetector for the current handler's wait, or None outside a handler."""
    if not current_claims.get():
        return None
    with features.loading:  # Imported lazily, because only handlers need the detector.
        from coordq.work.tasks.results._sync.cycle_detector import CycleDetector
    return CycleDetector(engine, kind)


def waiting_tenant() -> str:
    """Returns the tenant on whose limit a blocking wait of the caller could deadlock, or ""."""
    # Only waits inside `allow_blocking_waits` can. That block sets `task_namespace` to "". Outside
    # it, a handler may wait only for tasks in another namespace, which has separate limits.
    return current_tenant() if task_namespace.get() == "" else ""


def check_may_block(engine: Engine, noun: str, subject: str) -> None:
    """Raises CoordqError (blocking-wait) unless the caller may block on a task or flow.

    Args:
        noun: "task" or "flow".
        subject: The ID of the task or flow.
    """
    refuse_wait_in_task(engine.namespace, noun, subject)
    tenant = waiting_tenant()
    if tenant and noun == "task":
        shard = shard_of(subject)
        key = keys.task(keys.root(engine.namespace, shard), subject)
        record = engine.execute(shard, "GET", key)
        tenant = read_task(subject, record).spec.tenant if record else ""
    check_tenant_permit(engine, f"{noun} {subject}", tenant)


def check_tenant_permit(engine: Engine, awaited: str, tenant: str) -> None:
    """Raises CoordqError (blocking-wait) if a wait could deadlock on a tenant's limit.

    That can happen if the running task also belongs to `tenant`, and the tenant has a concurrency
    limit. The running task then holds a permit that the awaited work may need.
    """
    if not tenant or tenant != waiting_tenant():
        return
    # Listeners may wait, because they do not count against the tenant's concurrency limit.
    if current_message():
        return
    views = engine.run(get_limits(LIMITS_SHARD, f"tenant:{tenant}"))
    if any(view.limit and view.limit.concurrency for view in views):
        raise CoordqError(
            f"A task of tenant {tenant!r} may not block on {awaited}: both count against the "
            "concurrency of that tenant, so they can deadlock. Use ctx.spawn and ctx.wait_for, "
            "which frees the permit, or give the awaited work another tenant.",
            code="blocking-wait",
        )
