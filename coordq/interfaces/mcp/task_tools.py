"""The tools that give work to others, and that read or cancel tasks and flows."""

# ruff: noqa: A002 - `id` is what a model expects

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, Final, Literal

from pydantic import Field

from coordq.errors import (
    FlowFailed,
    InvalidArguments,
    RedisAccessDenied,
    TaskCancelled,
    TaskFailed,
    WaitTimeout,
)
from coordq.interfaces.mcp.context import ToolContext
from coordq.interfaces.mcp.tool import AgentName, Answer, Tool, Wait, shortened, without_empty
from coordq.interfaces.policy.flows import get_task_or_flow
from coordq.interfaces.policy.reporting import public_task_error
from coordq.work.flows.status.view import FlowView
from coordq.work.tasks.model import Task, format_failed_step

FAILED_NODES_SHOWN: Final = 10
SCANNED_MAX: Final = 20_000

Priority = Literal["critical", "high", "normal", "low"]
TaskOrFlow = Annotated[str, "The id of a task or a flow."]


async def task_enqueue(
    ctx: ToolContext,
    *,
    name: Annotated[str, "The name of the task. agent_list shows those that workers can run."],
    args: dict[str, Any] = {},  # noqa: B006 - pydantic copies it
    capabilities: Annotated[Sequence[str], "Only an agent with all of these may take it."] = (),
    role: Annotated[str, "Only an agent with this role may take it."] = "",
    assignee: Annotated[str, "Only this agent may take it."] = "",
    queue: Annotated[str, "Only for a task that declares no queue."] = "",
    priority: Priority | None = None,
    delay: Annotated[float, "Seconds until it may start."] = 0,
    depends_on: Annotated[Sequence[str], "Ids of tasks that must succeed first."] = (),
    unique: Annotated[str, "While a task with this key has not ended, that one is returned."] = "",
) -> Answer:
    """Enqueue a task for a worker or another agent. Its result is kept for a day."""
    options = without_empty(
        queue=queue,
        priority=priority,
        capabilities=tuple(capabilities),
        role=role,
        assignee=assignee,
        delay=delay or None,
        depends_on=depends_on,
        unique=unique,
    )
    handle = await ctx.policy.enqueue(name, args, options)
    return {"id": handle.id, "created": handle.created}


async def _has_ended_within(ctx: ToolContext, subject: Task | FlowView, wait_s: float) -> bool:
    api = ctx.client.tasks if isinstance(subject, Task) else ctx.client.flows
    try:
        with suppress(TaskFailed, TaskCancelled, FlowFailed):
            await api.result(subject.id, timeout=wait_s)
    except WaitTimeout:
        return False
    # Waiting for a result writes to Redis, so a read-only Redis user has to poll instead.
    except RedisAccessDenied:
        await asyncio.sleep(wait_s)
        return _has_ended(await get_task_or_flow(ctx.policy, subject.id))
    return True


def _has_ended(subject: Task | FlowView) -> bool:
    return subject.state.ended if isinstance(subject, Task) else subject.ended


async def task_result(
    ctx: ToolContext,
    *,
    id: TaskOrFlow,
    wait: Wait = 0,
    max_chars: Annotated[int, Field(ge=1), "A longer result is cut."] = 8000,
    agent: AgentName = "",
) -> Answer:
    """Get the result or the error of a task or flow. If it has not ended, this says why."""
    subject = await get_task_or_flow(ctx.policy, id)
    if wait and not _has_ended(subject):
        has_ended_within = partial(_has_ended_within, ctx, subject)
        await ctx.wait_for(has_ended_within, wait, agent=ctx.agent_name(agent))
        # This checks the caller's access again. During the wait, a node of a flow may have spawned
        # a task that the caller must not see.
        subject = await get_task_or_flow(ctx.policy, id)
    details = Answer()
    # Asking for an unfinished task's result would write to Redis.
    if _has_ended(subject):
        api = ctx.client.tasks if isinstance(subject, Task) else ctx.client.flows
        try:
            result = await api.result(subject.id, timeout=0)
        except (TaskFailed, TaskCancelled, FlowFailed) as error:
            details["error"] = shortened(error.message, max_chars)
        except WaitTimeout:  # It has just been retried.
            pass
        else:
            return {"state": "succeeded", "result": shortened(result, max_chars)}
    if ctx.caller.is_restricted:
        return _public_status(subject)
    details = details or {"why": await ctx.client.tasks.why(id)}
    if not isinstance(subject, Task):
        return _flow_status(subject) | details
    if subject.error and not subject.state.ended:
        details["last_error"] = shortened(subject.error.get("message", ""), max_chars)
    details["failed_steps"] = await _failed_steps(ctx, subject, max_chars)
    return without_empty(state=subject.state, progress=subject.progress, **details)


def _public_status(subject: Task | FlowView) -> Answer:
    """Returns the status for a restricted caller.

    It omits exceptions, and explanations that could name other callers' tasks.
    """
    if isinstance(subject, Task):
        error = public_task_error(subject)
        message = error.message if error else None
        return without_empty(state=subject.state, progress=subject.progress, error=message)
    failed = {node.key: node.id for node in subject.failures()[:FAILED_NODES_SHOWN]}
    return without_empty(**_flow_status(subject), failed_tasks=failed)


def _flow_status(flow: FlowView) -> Answer:
    return {"state": flow.state, "nodes": flow.total, "nodes_left": flow.left}


async def _failed_steps(ctx: ToolContext, task: Task, max_chars: int) -> Any:
    """Reads the steps that have failed or are retrying, the latest first."""
    if not format_failed_step(task):
        return None
    steps = [
        {
            "step": f"{step.key}#{step.occurrence}",
            "status": step.status,
            "errors": [f"{error['type']}: {error['message']}" for error in step.errors],
            "last_traceback": step.errors[-1]["traceback"],
        }
        for step in reversed(await ctx.client.tasks.steps(task.id, load_blobs=False))
        if step.errors and step.status != "succeeded"
    ]
    return shortened(steps, max_chars)


async def task_list(
    ctx: ToolContext,
    *,
    state: Annotated[str, "Such as ready, running, suspended, succeeded or failed."] = "",
    queue: str = "",
    name: str = "",
    limit: Annotated[int, Field(ge=1, le=100)] = 20,
    cursor: Annotated[str, "From the previous answer, which has one if there may be more."] = "",
) -> Answer:
    """List the tasks that were enqueued, with their states, and who works on them."""
    if cursor and ctx.caller.is_restricted:
        raise InvalidArguments("task_list: this token takes no `cursor`. Narrow the filters.")
    if name and not ctx.caller.has_task(name):  # `has_more` would reveal hidden tasks.
        return {"tasks": [], "has_more": False}
    filters = without_empty(state=state, queue=queue, name=name, tenant=ctx.caller.tenant)
    page = await ctx.client.tasks.list(
        limit=limit, cursor=cursor or None, max_scanned=SCANNED_MAX, large_results=False, **filters
    )
    tasks = [
        without_empty(
            id=task.id,
            name=task.name,
            state=task.state,
            queue=task.queue,
            holder=None if ctx.caller.is_restricted else task.worker,
        )
        for task in page
        if ctx.policy.may_see(task) and await ctx.policy.may_use_plan_of(task)
    ]
    # Give a restricted caller no cursor, because it could reveal other callers' tasks and tenants.
    if ctx.caller.is_restricted:
        return {"tasks": tasks, "has_more": page.cursor is not None}
    return {"tasks": tasks, **without_empty(cursor=page.cursor)}


async def task_why(ctx: ToolContext, *, id: TaskOrFlow) -> Answer:
    """Explain why a task or flow is not running, and what would change that."""
    if ctx.caller.is_restricted:
        subject = await get_task_or_flow(ctx.policy, id)
        return {"why": f"Its state is {subject.state}.", **_public_status(subject)}
    return {"why": await ctx.client.tasks.why(id)}


async def task_cancel(
    ctx: ToolContext, *, id: TaskOrFlow, reason: str = "cancelled by request"
) -> Answer:
    """Cancel a task or flow. A running task stays `running` until its worker has stopped it."""
    subject = await get_task_or_flow(ctx.policy, id)
    api = ctx.client.tasks if isinstance(subject, Task) else ctx.client.flows
    return {"state": (await api.cancel(id, reason=reason)).state}


TOOLS: Final = (
    Tool(task_enqueue, "adds", for_tenants=True),
    Tool(task_result, "reads", for_tenants=True),
    Tool(task_list, "reads", for_tenants=True),
    Tool(task_why, "reads", for_tenants=True),
    Tool(task_cancel, "removes", for_tenants=True),
)
