"""The MCP tools for shared plans.

The server keeps replicas between calls, but only to save reading the plan again. Each call first
catches up with Redis, and sends its edits before it returns. So any server can answer any call, and
an edit is never sent after its call has reported an error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

from pydantic import Field

from coordq.base.wording import did_you_mean
from coordq.coordination.plans.cached_copy import cached_copy
from coordq.coordination.plans.cached_plan import cached_plan
from coordq.coordination.plans.crdt.replica import draft_plan
from coordq.coordination.plans.items import STATUSES, PlanItem
from coordq.coordination.plans.plan_view import PlanView
from coordq.coordination.plans.tasks.model import ENDED_STATUSES, FREE_STATUSES
from coordq.coordination.plans.tasks.readiness import locked_index, readiness_error, waiting_items
from coordq.coordination.plans.tasks.rejection import finish_with_rejection, plan_name_of
from coordq.errors import Conflict, CoordqError, InvalidInput
from coordq.interfaces.agent_notices import reopening_notice, rounds_of
from coordq.interfaces.masking import item_task_name, mask_edits, mask_item_arguments
from coordq.interfaces.mcp.context import ToolContext
from coordq.interfaces.mcp.task_tools import task_result
from coordq.interfaces.mcp.tool import AgentName, Answer, Tool, Wait, without_empty
from coordq.interfaces.policy.plans import (
    check_plan_access,
    check_start,
    edit_lock,
    mark_plan_as_restricted,
    update_plan,
)
from coordq.interfaces.policy.reporting import log_call

if TYPE_CHECKING:
    from coordq.coordination.plans.model import PlanEvents
    from coordq.coordination.plans.plan import AsyncPlan
    from coordq.coordination.plans.plan_copy import AsyncPlanCopy
    from coordq.fleet.agents.directory import AgentView
    from coordq.work.claims.api import AsyncClaimedTask

CONFLICTS_SHOWN: Final = 5
REASONS_SHOWN: Final = 5
OUTCOMES_SHOWN: Final = 10
OUTCOME_CHARS: Final = 2000
_CONFLICT_FIELDS: Final = ("kind", "item", "field", "other", "kept", "lost", "lost_by")
_SUMMARY_FIELDS: Final = ("id", "title", "status", "assignee", "after")
_ROUND_FIELDS: Final = ("round", "reason")


async def plan_show(
    ctx: ToolContext,
    *,
    plan: Annotated[str, "Without it, the names of all plans are returned."] = "",
    item: Annotated[str, "Show all fields of this item, and its result or error."] = "",
    status: Annotated[str, "Only items with this status."] = "",
    offset: Annotated[int, Field(ge=0)] = 0,
    limit: Annotated[int, Field(ge=1, le=500)] = 50,
    wait: Wait = 0,
    cursor: Annotated[str, "From the previous answer, so that you miss no event."] = "",
    agent: AgentName = "",
) -> Answer:
    """Show the items of a shared plan, their status, and the latest conflicts between edits.

    With `wait`, first wait until an item ends, fails, is blocked or loses its agent.
    """
    if not plan:
        names = [summary.name for summary in await ctx.client.plans.list()]
        return {"plans": [name for name in names if await ctx.policy.may_use_plan(name)]}
    await check_plan_access(ctx.policy, plan)
    # Read the events before the plan, so that the plan is at least as new as the cursor.
    news = await _wait_for_events(ctx, plan, cursor, wait, agent)
    async with cached_copy(ctx.client, plan) as copy:
        await check_plan_access(ctx.policy, plan, copy)
        events = await _describe_events(ctx, copy, news)
        if item:
            return without_empty(**events) | await _describe_item(ctx, copy, copy[item])
        return without_empty(**events) | await _list_items(copy, status, offset, offset + limit)


async def _describe_item(ctx: ToolContext, plan: PlanView, item: PlanItem) -> Answer:
    fields = item.to_dict()
    task_name = item_task_name(fields)
    definition = await ctx.client.catalog.find(task_name) if task_name else None
    return without_empty(
        # An edit that sends a mask back is rejected, so it cannot overwrite the secret.
        **mask_item_arguments(fields, definition),
        waits_for=waiting_items(plan, [item.id]).get(item.id),
        outcome=await _outcome(ctx, item.task_id),
    )


async def _list_items(copy: AsyncPlanCopy, status: str, start: int, end: int) -> Answer:
    conflicts = mask_edits((await copy.all_conflicts())[-CONFLICTS_SHOWN:])
    with locked_index(copy) as index:
        counts = index.by_status.counts()
        chosen = counts.get(status, 0) if status else len(index.facts)
        names = index.page(status, start, end)
    waiting = waiting_items(copy, names)
    answer = without_empty(
        counts=counts,
        next_offset=end if chosen > end else None,
        conflicts=[_fields(one, _CONFLICT_FIELDS) for one in conflicts],
    )
    answer["items"] = [
        _fields(entry, _SUMMARY_FIELDS + (_ROUND_FIELDS if entry.round > 1 else ()))
        | without_empty(waits_for=waiting.get(entry.id))
        for entry in map(copy.__getitem__, names)
    ]
    return answer


async def _wait_for_events(
    ctx: ToolContext, plan: str, cursor: str, wait_s: float, agent: str
) -> PlanEvents:
    news = await ctx.client.plans.wait(plan, after=cursor, timeout=0)

    async def take(pause_s: float) -> PlanEvents | None:
        later = await ctx.client.plans.wait(plan, after=news.cursor, timeout=pause_s)
        return later if later.events else None

    if news.events or not wait_s:
        return news
    return await ctx.wait_for(take, wait_s, agent=ctx.agent_name(agent)) or news


async def _describe_events(ctx: ToolContext, plan: PlanView, news: PlanEvents) -> Answer:
    """Returns the events with their items' results or blockers, which saves the lead a call."""
    names = dict.fromkeys(event.item for event in news.events if event.item in plan)
    outcomes = {
        # A review that has sent work back is already in its next round.
        name: await _outcome(ctx, plan[name].task_id or plan[name].earlier_task_id)
        for name in list(names)[:OUTCOMES_SHOWN]
    }
    return {
        "cursor": news.cursor,
        "events": [without_empty(**event.to_json()) for event in news.events],
        "outcomes": without_empty(**outcomes),
    }


async def _outcome(ctx: ToolContext, task_id: str | None) -> Answer:
    """Returns the `task_result` of an item's task, or the reason why it is unavailable."""
    if not task_id:
        return {}
    try:
        return {"id": task_id, **await task_result(ctx, id=task_id, max_chars=OUTCOME_CHARS)}
    except CoordqError as error:
        return {"unavailable": error.message}


def _fields(source: object, names: Sequence[str]) -> Answer:
    return without_empty(**{name: getattr(source, name) for name in names})


async def plan_edit(
    ctx: ToolContext,
    *,
    plan: Annotated[str, "It is created if it does not exist."],
    items: Annotated[
        dict[str, dict[str, Any] | None],
        'Fields to set, by item id: {"docs": {"title": "Write the guide", "after": ["api"]}}. A '
        "new id adds an item, and null removes one. Fields: title, description, status (todo, "
        "done, cancelled), after, priority, assignee, capabilities, role, labels, estimate, "
        "fields, reason. An item that workers are to run has task and args.",
    ] = {},  # noqa: B006 - pydantic copies it
    start: Annotated[
        Sequence[str], Field(max_length=1000), "Then enqueue the tasks of these items, each once."
    ] = (),
    agent: AgentName = "",
) -> Answer:
    """Add, change or remove items of a shared plan. An error leaves it unchanged.

    To work on an item, claim it with task_claim. To repeat an item, set it to todo with a reason.
    To reject work that you review, use task_finish instead.
    """
    _check_statuses(items)
    me = ctx.agent_name(agent) or "mcp"
    await check_plan_access(ctx.policy, plan)
    try_edit = partial(_try_on_draft, ctx, items)
    async with (
        edit_lock(ctx.client.engine, plan),
        cached_plan(
            ctx.client, plan, me=me, caller=ctx.caller, before_creating=try_edit
        ) as replica,
    ):
        await check_plan_access(ctx.policy, plan, replica)
        _check_after(replica, items)
        rounds = rounds_of(replica, items)
        try:
            not_repeated = await update_plan(ctx.policy, replica, items)
        except Conflict as error:
            if "id" not in error.facts:
                raise
            hint = "With these tools, a task ends with task_finish, task_fail or task_cancel."
            raise Conflict(f"{error.message} {hint}") from error
        note = reopening_notice(replica, rounds, not_repeated)
        await replica.sync()
        started = {}
        refused = {}
        for name in dict.fromkeys(start):
            try:
                item = replica[name]
                if item.status in ENDED_STATUSES:
                    raise Conflict(f"Item {name!r} is {item.status}. To repeat it, set it to todo.")
                options = await check_start(ctx.policy, item.to_dict())
                mark_plan_as_restricted(ctx.policy, replica)
                started[name] = (await replica.start(item, **options)).id
            # Record this item's error instead of failing the whole call. The edits have already
            # been applied, and other items may have started.
            except CoordqError as error:
                log_call(ctx.caller, "plan_edit", error.code, plan=plan, start=name)
                refused[name] = {"code": error.code, "message": error.message}
    return {"edited": len(items), **without_empty(started=started, not_started=refused, note=note)}


async def _try_on_draft(ctx: ToolContext, items: dict[str, dict[str, Any] | None]) -> None:
    """Tries the first edit of a plan, so that an invalid edit leaves no empty plan behind."""
    draft = draft_plan()
    _check_after(draft, items)
    await update_plan(ctx.policy, draft, items)


def _check_statuses(items: Mapping[str, Mapping[str, Any] | None]) -> None:
    """Rejects an unknown status, which would make dependent items wait forever."""
    for name, fields in items.items():
        status = (fields or {}).get("status")
        if status is not None and status not in STATUSES:
            raise InvalidInput(
                f"Item {name!r:.80} cannot have the status {status!r:.40}. Use 'done', 'todo' or "
                "'cancelled'. To work on it, call task_claim.",
                code="invalid-plan-edit",
            )


def _check_after(plan: PlanView, items: Mapping[str, Mapping[str, Any] | None]) -> None:
    """Rejects an edit that would make an item depend on a missing item."""
    removed = {name for name, fields in items.items() if fields is None}
    dependents_of = plan._replica.generation.dependents.dependents_of  # noqa: SLF001 - not for users
    orphans = sorted({later for name in removed for later in dependents_of(name)})

    def remains(name: str) -> bool:
        return name not in removed and (name in items or name in plan)

    for name in filter(remains, [*items, *orphans]):
        # Choose which of the item's dependencies (its `after` list) to check. If the edit sets
        # `after`, check the whole new list. Otherwise check only the dependencies that appear in
        # the edit as items, because the edit may be deleting those items.
        kept = [earlier for earlier in plan[name].after if earlier in items] if name in plan else []
        after = (items.get(name) or {}).get("after", kept)
        for other in after if isinstance(after, list) else [after]:
            if isinstance(other, str) and not remains(other):
                left = filter(remains, [*plan.ids(), *items])
                raise InvalidInput(
                    f"Item {name!r:.80} would come after {other!r:.80}, which would not be in the "
                    f"plan{did_you_mean(other, left) or '.'} Change its `after`, or add that item.",
                    code="invalid-plan-edit",
                )


async def claim_item(
    ctx: ToolContext, me: AgentView, plan: str, item: str, *, lease: float, wait: float
) -> tuple[AsyncClaimedTask | None, Answer]:
    """Claims the given item or the next matching item. Returns its task and the tool's answer."""
    await check_plan_access(ctx.policy, plan)
    async with cached_plan(ctx.client, plan, me=me.name, caller=ctx.caller) as replica:
        obstacle = readiness_error(replica, item, me) if item else None
        # Reject an item that cannot be claimed, unless the obstacle is an unmet dependency. Leave
        # that case to `replica.claim`, whose error can also report a dependency cycle.
        if obstacle and "after" not in obstacle.facts:
            raise Conflict(f"Item {item!r} cannot be claimed. {_why_not(replica, item, me)}")

        async def claim(pause_s: float) -> AsyncClaimedTask | None:
            await check_plan_access(ctx.policy, plan, replica)
            task = await replica.claim(
                item or ..., role=me.role, capabilities=me.capabilities, lease=lease
            )
            if pause_s and not task:
                await asyncio.sleep(pause_s)
                await replica.sync()  # The next check of permissions must see the new items.
            return task

        if task := await ctx.wait_for(claim, wait, agent=me.name):
            mark_plan_as_restricted(ctx.policy, replica)
            claimed = replica[task.args["item"]]
            # The round and the reason of a reopened item are in the claim's `predecessor`.
            hidden = dict.fromkeys(
                ("status", "assignee", "task_id", "earlier_task_id", *_ROUND_FIELDS)
            )
            fields = without_empty(**claimed.to_dict() | hidden)
            earlier = filter(None, map(replica.get, claimed.after))
            outcomes = {entry.id: await _outcome(ctx, entry.task_id) for entry in earlier}
            return task, without_empty(item=fields, earlier_items=outcomes)
        with locked_index(replica) as index:
            counts = index.by_status.counts()
            # List blocking items before blocked items.
            left = index.unfinished.names("other", stop=REASONS_SHOWN)
            left += index.unfinished.names("waiting", stop=REASONS_SHOWN - len(left))
            can_progress = index.can_progress
        shown = [item] if item else left
        if not left:
            note = "No item is left to do."
        elif can_progress:
            note = "No item is free for you now."
        else:
            note = (
                "The plan cannot continue. Tell the lead, and change it only if that is your job."
            )
        return None, without_empty(
            note=note,
            counts=counts,
            reasons={name: _why_not(replica, name, me) for name in shown},
        )


async def reject_item(ctx: ToolContext, claim: AsyncClaimedTask, item: str, reason: object) -> None:
    """Finishes a claim with the rejection of an item, if the caller may repeat that work."""
    plan = plan_name_of(claim)

    async def checked_update(replica: AsyncPlan, items: Mapping[str, Mapping[str, str]]) -> None:
        await check_plan_access(ctx.policy, plan, replica)
        await update_plan(ctx.policy, replica, items)

    await check_plan_access(ctx.policy, plan)
    async with edit_lock(ctx.client.engine, plan):
        await finish_with_rejection(claim, item, reason, update=checked_update)


def _why_not(plan: AsyncPlan, name: str, me: AgentView) -> str:
    """Returns the reason why an agent could not claim a plan item."""
    item = plan[name]
    obstacle = readiness_error(plan, name, me)
    if item.task_id and item.status in {"running", "blocked"}:
        if item.assignee == me.name:
            return "You have it. Its token is in `unfinished`."
        return f"{item.assignee or 'A worker'} has it."
    if item.task_id and item.status == "queued" and not isinstance(obstacle, Conflict):
        return f"It waits for a retry or a worker. Ask task_why about {item.task_id}."
    is_withheld = item.status not in FREE_STATUSES and not item.task_id
    if obstacle and item.status not in ENDED_STATUSES and not is_withheld:
        has_task = "It has a task: enqueue the task with `start` of plan_edit."
        return obstacle.message if isinstance(obstacle, Conflict) else has_task
    advice = f"Its status is {item.status}. To have it done, set it to todo with plan_edit."
    return advice if item.status in STATUSES else f"{advice} If it is finished, set it to done."


TOOLS: Final = (Tool(plan_show, "reads"), Tool(plan_edit, "removes"))
