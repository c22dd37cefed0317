"""The tools for shared plans.

Each call opens a replica and closes it, so a server keeps nothing, and no edit is sent after its
call has reported an error.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final

from pydantic import Field

from coordq.base.clock import monotonic
from coordq.coordination.plans.crdt.replica import Replica
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.runs.model import ENDED_STATUSES
from coordq.errors import Conflict, CoordqError, NotFound, suppress_errors
from coordq.interfaces.mcp.context import POLL_S, ToolContext
from coordq.interfaces.mcp.task_tools import RESULT_TTL_S, task_result
from coordq.interfaces.mcp.tool import AgentName, Answer, Tool, without_empty
from coordq.work.tasks.spec import PRIORITIES

if TYPE_CHECKING:
    from coordq.coordination.plans.items import PlanItem
    from coordq.coordination.plans.plan import AsyncPlan
    from coordq.fleet.agents.directory import AgentView
    from coordq.work.claims.api import AsyncClaimedTask

CONFLICTS_SHOWN: Final = 5
REASONS_SHOWN: Final = 5
OUTCOME_CHARS: Final = 2000
_SUMMARY: Final = ("id", "title", "status", "assignee", "after")
_HELD: Final = ("running", "blocked")
"""Items with these statuses are tried last, since they are free only if their agent is gone."""


async def plan_show(
    ctx: ToolContext,
    *,
    plan: Annotated[str, "Without it, the names of all plans are returned."] = "",
    item: Annotated[str, "Show all fields of this item, and its result or error."] = "",
    status: Annotated[str, "Only items with this status."] = "",
    offset: Annotated[int, Field(ge=0)] = 0,
    limit: Annotated[int, Field(ge=1, le=500)] = 50,
) -> Answer:
    """Show the items of a shared plan, their status, and the latest conflicts between edits."""
    if not plan:
        return {"plans": [one.name for one in await ctx.client.plans.list()]}
    async with await ctx.client.plans.open(plan, me="mcp", create=False) as replica:
        if item:
            return without_empty(
                **replica[item].to_dict(), outcome=await _outcome(ctx, replica[item])
            )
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


async def _outcome(ctx: ToolContext, item: PlanItem) -> Answer:
    """What task_result says about the item's run, or why it cannot: the record may have expired."""
    if not item.run:
        return {}
    try:
        return {"id": item.run, **await task_result(ctx, id=item.run, max_chars=OUTCOME_CHARS)}
    except CoordqError as error:
        return {"unavailable": error.message}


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

    To work on an item, claim it with task_claim. To repeat one that has ended, set it to todo.
    """
    me = ctx.agent_name(agent) or "mcp"
    try:
        replica = await ctx.client.plans.open(plan, me=me, create=False)
    except NotFound:
        PlanView(Replica(me=me, peer=1, now_ms=int)).update(items)  # a wrong edit creates no plan
        replica = await ctx.client.plans.open(plan, me=me)
    async with replica:
        statuses = _new_statuses_of_started_items(replica, items)
        replica.update(items)
        for name, status in statuses.items():
            await replica.detach(name)  # or the run would overwrite the status
            fresh = {"assignee": None, "progress": 0} if status == "todo" else {}
            replica[name].update(status=status, **fresh)
        await replica.sync()
        started, refused = {}, {}
        for name in start:
            try:
                if (one := replica[name]).status in ENDED_STATUSES:
                    raise Conflict(f"Item {name!r} is {one.status}. To repeat it, set it to todo.")
                needs_ttl = one.task and "result_ttl" not in one.options
                options: Answer = {"result_ttl": RESULT_TTL_S} if needs_ttl else {}
                started[name] = (await replica.start(one, **options)).id
            except CoordqError as error:  # the edits and the other starts stay
                refused[name] = {"code": error.code, "message": error.message}
    return {"edited": len(items), **without_empty(started=started, not_started=refused)}


def _new_statuses_of_started_items(plan: AsyncPlan, items: Mapping[str, Any]) -> dict[str, str]:
    """The new statuses of items that have a run. Raises Conflict if such a run has not ended."""
    statuses = {}
    for name, fields in items.items():
        if (one := plan.get(name)) and one.run and fields and "status" in fields:
            if fields["status"] == one.status:
                continue
            if one.status not in ENDED_STATUSES:
                raise Conflict(
                    f"Item {name!r} is {one.status}, and gets its status from task {one.run}. End "
                    "that with task_finish, task_fail or task_cancel. Nothing was changed."
                )
            statuses[name] = fields["status"]
    return statuses


async def claim_item(
    ctx: ToolContext, me: AgentView, plan: str, item: str, *, lease: float, wait: float
) -> tuple[AsyncClaimedTask | None, Answer]:
    """Claims an item, or the next one that fits. Returns its task, and what to tell the agent."""
    deadline = monotonic() + wait
    async with await ctx.client.plans.open(plan, me=me.name, create=False) as replica:
        if item and ((one := replica[item]).status in ENDED_STATUSES or one.task or one.flow):
            raise Conflict(f"Item {item!r} cannot be claimed. {_why_not(replica, one, me)}")
        while True:
            for one in [replica[item]] if item else _candidates(replica, me):
                with suppress_errors(*(() if item else (Conflict, NotFound))):  # changed meanwhile
                    fields = without_empty(**one.to_dict() | {"status": None, "assignee": None})
                    if task := await replica.claim(one, lease=lease):
                        earlier = filter(None, map(replica.get, one.after))
                        outcomes = {each.id: await _outcome(ctx, each) for each in earlier}
                        return task, without_empty(item=fields, earlier_items=outcomes)
            if monotonic() >= deadline or ctx.cancelled.is_set():
                counts = dict(Counter(one.status for one in replica))
                left = (
                    [replica[item]]
                    if item
                    else [one for one in replica if one.status not in {"done", "cancelled"}]
                )
                left.sort(key=lambda one: bool(_waits_for(replica, one)))  # the causes first
                reasons = {one.id: _why_not(replica, one, me) for one in left[:REASONS_SHOWN]}
                note = "No item is free for you now." if left else "No item is left to do."
                return None, without_empty(note=note, counts=counts, reasons=reasons)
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


def _waits_for(plan: AsyncPlan, item: PlanItem) -> list[str]:
    statuses = {one: plan[one].status if one in plan else "not in the plan" for one in item.after}
    return [f"{one} ({status})" for one, status in statuses.items() if status != "done"]


def _why_not(plan: AsyncPlan, item: PlanItem, me: AgentView) -> str:
    """Says why an agent did not get an item."""
    if item.run and item.status in _HELD:
        return f"{item.assignee or 'A worker'} has it."
    if item.status != "todo" and not (item.run and item.status == "queued"):
        return f"Its status is {item.status}. To have it done, set it to todo with plan_edit."
    if waits_for := _waits_for(plan, item):
        return f"It comes after {', '.join(waits_for):.200}."
    if not item.run and (item.task or item.flow):
        return "It has a task or flow: enqueue that with `start` of plan_edit."
    if item.role not in {None, me.role} or not me.capabilities.issuperset(item.capabilities):
        return f"It needs {without_empty(role=item.role, capabilities=list(item.capabilities))}."
    return f"It waits for a retry or a worker. Ask task_why about {item.run}."


TOOLS: Final = (Tool(plan_show, "reads"), Tool(plan_edit, "removes"))
