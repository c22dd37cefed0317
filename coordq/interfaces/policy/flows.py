"""Decides which flows a caller may read or cancel."""

from __future__ import annotations

from contextlib import suppress

from coordq.base.ids import as_id
from coordq.errors import FlowNotFound
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.tokens import Caller
from coordq.work.flows.status.view import GONE, FlowView
from coordq.work.tasks.model import Task
from coordq.work.tasks.options.builtin_names import RESERVED


async def get_task_or_flow(policy: CallerPolicy, subject_id: str) -> Task | FlowView:
    """Returns the task or flow with this ID.

    Raises TaskNotFound if it does not exist, or if the caller may not see it.
    """
    caller = policy.caller
    subject_id = as_id(subject_id)
    if task := await policy.find_task(subject_id):
        return task
    if policy.can_exist(subject_id):
        with suppress(FlowNotFound):
            flow = await policy.client.flows.get(subject_id, nodes=caller.is_restricted)
            if not caller.is_restricted or _may_see(caller, flow):
                return flow
    raise await policy.missing_task_error(subject_id)


def _may_see(caller: Caller, flow: FlowView) -> bool:
    with_handler = [node for node in flow.nodes if not node.name.startswith(RESERVED)]
    # Collect the tenants of the flow's nodes. Ignore a missing tenant on approvals, signals and
    # timers, because these nodes do not inherit the tenant from their flow.
    tenants = {node.tenant for node in with_handler if node.state != GONE}
    tenants |= {node.tenant for node in flow.nodes if node.tenant}
    if caller.tenant and tenants != {caller.tenant}:
        return False
    return all(caller.has_task(node.name) for node in with_handler or flow.nodes)
