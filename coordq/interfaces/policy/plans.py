"""Checks a caller's permissions for plan items.

An item is checked when a caller starts it, and also when a caller edits it. The check on edit is
needed because a program with direct access to Redis may later start the item without any check.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final
from uuid import uuid4

from coordq.base.names import check_name
from coordq.coordination.plans.calls import shard_of_plan
from coordq.coordination.plans.crdt.edits import FieldWrite
from coordq.coordination.plans.crdt.replica import draft_plan
from coordq.coordination.plans.keys import plan_edit_lock
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.tasks.model import RESTRICTED_EDITOR
from coordq.coordination.plans.tasks.options import options_of
from coordq.coordination.plans.tasks.readiness import locked_index
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import CoordqError
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.options import check_options
from coordq.interfaces.policy.tokens import permission_denied

_TASK_FIELDS: Final = ("task", "args", "options", "role", "capabilities", "assignee")
"""The fields of a plan item that decide which task it runs, and how."""
LOCK_MS: Final = 10_000
"""The edit lock's lifetime, which limits how long a crashed server can block other edits."""
LOCK_POLL_S: Final = 0.02


@asynccontextmanager
async def edit_lock(engine: AsyncEngine, plan: str) -> AsyncIterator[None]:
    """Locks a plan, so that only one caller at a time edits it, across all servers.

    Without the lock, two concurrent edits could each pass the permission check, and then merge into
    an item that would not pass.
    """
    shard = shard_of_plan(check_name("plan", plan), engine.shards)
    key = plan_edit_lock(keys.root(engine.namespace, shard), plan)
    token = uuid4().hex.encode()

    async def is_ours() -> bool:
        return bool(await engine.execute(shard, "GET", key) == token)

    while not await engine.execute(shard, "SET", key, token, "NX", "PX", LOCK_MS):
        # Check whether we already hold the lock. If the reply to a successful SET is lost, the
        # command is sent again, and then fails because of our own key.
        if await is_ours():
            break
        await asyncio.sleep(LOCK_POLL_S)
    try:
        yield
    finally:
        with suppress(CoordqError):  # The lock expires anyway.
            if await is_ours():
                await engine.execute(shard, "DEL", key)


async def check_plan_access(policy: CallerPolicy, name: str, plan: PlanView | None = None) -> None:
    """Raises Refused if the caller is restricted, and the plan or an item is for a tenant.

    Call this before opening the plan, and again with the opened `plan`.
    """
    has_tenant = False
    if plan is not None and policy.caller.is_restricted:
        with locked_index(plan) as index:
            has_tenant = bool(index.with_tenant)
    if has_tenant or not await policy.may_use_plan(name):
        raise permission_denied(
            f"Plan {name!r} runs for a tenant, so a token that is limited to some tasks cannot "
            "use it. Use another plan, or ask the server's operator."
        )


def mark_plan_as_restricted(policy: CallerPolicy, plan: PlanView) -> None:
    """Keeps a plan that a restricted caller has used from running for a tenant later.

    The caller's items would otherwise run as that tenant, and could read the tenant's memory.
    """
    if policy.caller.is_restricted:
        plan.register(RESTRICTED_EDITOR).set(policy.caller.name)


async def update_plan(
    policy: CallerPolicy, plan: PlanView, items: Mapping[str, Mapping[str, Any] | None]
) -> list[str]:
    """Does `plan.update(items)` for a caller. Every edit of a caller must be made this way.

    Hold the `edit_lock` from before you read the plan until you have sent the edit.
    """
    replica = plan._replica  # noqa: SLF001 - not for applications
    # Mark the plan together with the edit; `mark_plan_as_restricted` says why.
    if policy.caller.is_restricted:
        write = FieldWrite(
            f"register/{RESTRICTED_EDITOR}", "fields.value", "set", policy.caller.name
        )
        replica.added_to_edits = [write]
    checked = set[str]()
    # Sending work back also repeats items that the edit does not name. Which ones depends on the
    # state of the plan, which can change during a check, so look again after each check.
    while True:
        with replica.lock:
            reopened = replica.items_reopened_by(plan._writes_of(items))  # noqa: SLF001
            unchecked = [name for name in (*items, *reopened) if name not in checked]
            if not unchecked:
                return plan.update(items)
        for name in unchecked:
            await _check_change(policy, plan, name, items.get(name))
        checked.update(unchecked)


async def _check_change(
    policy: CallerPolicy, plan: PlanView, name: str, fields: Mapping[str, Any] | None
) -> None:
    """Checks an item that an edit changes, both as it is and with the new `fields`.

    `fields` is None for an item that the edit removes, or reopens without naming it.
    """
    before = plan[name].to_dict() if name in plan else {}
    for field in ("task_id", "earlier_task_id"):
        if fields and fields.get(field) not in (None, before.get(field)):
            raise permission_denied(
                f"Item {name!r:.80} gets its `{field}` when it is started or claimed. Leave it out."
            )
    if isinstance(before.get("task"), str):
        # Editing an item's status or dependencies could make its task run, so the caller must be
        # allowed to use that task.
        await policy.find_allowed(before["task"], {})
    if fields and not fields.keys().isdisjoint(_TASK_FIELDS):
        after = {**before, **fields}
        is_assigned = "assignee" in fields or before.get("is_assigned")
        if not (is_assigned and after.get("task")):
            # Leave the assignee out of the permission check. An assignee routes a task to an agent
            # only if it was set explicitly and the item has a task. Here it may just be a person's
            # name.
            after["assignee"] = None
        draft = draft_plan()
        draft.update({name: {field: after.get(field) for field in _TASK_FIELDS}})
        await _check_item(policy, draft[name].to_dict())


async def check_start(policy: CallerPolicy, item: Mapping[str, Any]) -> dict[str, Any]:
    """Checks that the caller may start a plan item, and returns the options for `plan.start`.

    `item` is the result of `PlanItem.to_dict`.
    """
    options = await _check_item(policy, item)
    if "result_ttl" not in options_of(item):
        # Drop the server's default `result_ttl`, so that the plan's default applies.
        options.pop("result_ttl", None)
    return options


async def _check_item(policy: CallerPolicy, item: Mapping[str, Any]) -> dict[str, Any]:
    options = options_of(item)
    if item["task"] is None:  # Check the options anyway, since a task may be added later.
        check_options(policy.caller, item["id"], options, None)
        return {}
    return await policy.prepare(str(item["task"]), item["args"], options)
