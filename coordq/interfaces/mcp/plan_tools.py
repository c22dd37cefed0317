"""The tools for shared plans.

Each call opens a replica and closes it, so a server keeps nothing, and no edit is sent after its
call has reported an error.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final

from pydantic import Field

from coordq.base.clock import monotonic
from coordq.coordination.plans.crdt.replica import Replica
from coordq.coordination.plans.plan_view import PlanView
from coordq.errors import Conflict, CoordqError, NotFound, suppress_errors
from coordq.interfaces.mcp.context import ToolContext
from coordq.interfaces.mcp.tool import AgentName, Answer, Tool, without_empty
from coordq.work.tasks.spec import PRIORITIES

if TYPE_CHECKING:
    from coordq.coordination.plans.items import PlanItem
    from coordq.coordination.plans.plan import AsyncPlan
    from coordq.fleet.agents.directory import AgentView
    from coordq.work.claims.api import AsyncClaimedTask

POLL_S: Final = 0.5
CONFLICTS_SHOWN: Final = 5
_SUMMARY: Final = ("id", "title", "status", "assignee", "after")
_HELD: Final = ("running", "blocked")
"""Items with these statuses are tried last, since they are free only if their agent is gone."""


async def plan_show(
    ctx: ToolContext,
    *,
    plan: Annotated[str, "Without it, the names of all plans are returned."] = "",
    item: Annotated[str, "Show all fields of this item."] = "",
    status: Annotated[str, "Only items with this status."] = "",
    offset: Annotated[int, Field(ge=0)] = 0,
    limit: Annotated[int, Field(ge=1, le=500)] = 50,
) -> Answer:
    """Show the items of a shared plan, their status, and the latest conflicts between edits."""
    if not plan:
        return {"plans": [one.name for one in await ctx.client.plans.list()]}
    async with await ctx.client.plans.open(plan, me="mcp", create=False) as replica:
        if item:
            return without_empty(**replica[item].to_dict())
        items, conflicts = replica.items(), await replica.conflicts()
        chosen = [one for one in items if status in {"", one.status}]
        return without_empty(
            counts=dict(Counter(one.status for one in items)),
            next_offset=offset + limit if len(chosen) > offset + limit else None,
            conflicts=[
                without_empty(kind=one.kind, item=one.item, field=one.field, other=one.other)
                | without_empty(kept=one.kept, lost=one.lost, lost_by=one.lost_by)
                for one in conflicts[-CONFLICTS_SHOWN:]
            ],
        ) | {"items": [_summary(one) for one in chosen[offset : offset + limit]]}


def _summary(item: PlanItem) -> Answer:
    return without_empty(**{name: getattr(item, name) for name in _SUMMARY})


async def plan_edit(
    ctx: ToolContext,
    *,
    plan: Annotated[str, "It is created if it does not exist."],
    items: Annotated[
        dict[str, dict[str, Any] | None],
        'Fields to set, by item id: {"docs": {"title": "Write the guide", "after": ["api"]}}. A '
        "new id adds an item, and null removes one. Fields: title, description, status (todo, "
        "done, cancelled), after, priority, capabilities, role, labels, estimate, fields. An item "
        "that workers are to run has task and args.",
    ] = {},  # noqa: B006 - pydantic copies it
    start: Annotated[Sequence[str], "Then enqueue the tasks of these items, each once."] = (),
    agent: AgentName = "",
) -> Answer:
    """Add, change or remove items of a shared plan: all of them, or after an error none.

    To work on an item, claim it with task_claim.
    """
    me = ctx.name(agent) or "mcp"
    try:
        replica = await ctx.client.plans.open(plan, me=me, create=False)
    except NotFound:
        PlanView(Replica(me=me, peer=1, now_ms=int)).update(items)  # a wrong edit creates no plan
        replica = await ctx.client.plans.open(plan, me=me)
    async with replica:
        replica.update(items)
        await replica.sync()
        started, refused = {}, {}
        for name in start:
            try:
                started[name] = (await replica.start(name)).id
            except CoordqError as error:  # the edits and the other starts stay
                refused[name] = {"code": error.code, "message": error.message}
    return {"edited": len(items), **without_empty(started=started, not_started=refused)}


async def claim_item(
    ctx: ToolContext, me: AgentView, plan: str, item: str, *, lease: float, wait: float
) -> tuple[AsyncClaimedTask | None, Answer]:
    """Claims an item, or the next one that fits. Returns its task, and what to tell the agent."""
    deadline = monotonic() + wait
    async with await ctx.client.plans.open(plan, me=me.name, create=False) as replica:
        while True:
            for one in [replica[item]] if item else _candidates(replica, me):
                with suppress_errors(*(() if item else (Conflict, NotFound))):  # changed meanwhile
                    fields = without_empty(**one.to_dict() | {"status": None, "assignee": None})
                    if task := await replica.claim(one, lease=lease):
                        return task, {"item": fields}
            if monotonic() >= deadline:
                counts = dict(Counter(one.status for one in replica))
                note = "No item is free, fits your profile, and has all its `after` done."
                return None, {"note": "Another agent has it." if item else note, "counts": counts}
            await asyncio.sleep(POLL_S)
            await replica.refresh()


def _candidates(plan: AsyncPlan, me: AgentView) -> list[PlanItem]:
    done = {one.id for one in plan if one.status == "done"}
    fitting = [
        one
        for one in plan
        if one.status in ("todo", "queued", *_HELD)
        and (one.run or one.status == "todo")  # else somebody has set the status by hand
        and one.task is one.flow is None
        and one.role in {None, me.role}
        and me.capabilities.issuperset(one.capabilities)
        and done.issuperset(one.after)
    ]
    return sorted(fitting, key=lambda one: (one.status in _HELD, PRIORITIES.index(one.priority)))


TOOLS: Final = (Tool(plan_show, "reads"), Tool(plan_edit, "removes"))
