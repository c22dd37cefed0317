"""The tools that give work to others: tasks and flows."""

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
    FlowNotFound,
    RedisAccessDenied,
    TaskCancelled,
    TaskFailed,
    TaskNotFound,
    WaitTimeout,
)
from coordq.interfaces.mcp.context import ToolContext
from coordq.interfaces.mcp.tool import Answer, Tool, Wait, shortened, without_empty
from coordq.work.flows.file.parser import parse_standalone
from coordq.work.flows.status.view import FlowView
from coordq.work.tasks.builtin_names import check_not_reserved
from coordq.work.tasks.model import Task

RESULT_TTL_S: Final = 86_400
"""A model may ask for a result much later than a program would."""

Priority = Literal["critical", "high", "normal", "low"]
TaskOrFlow = Annotated[str, "The id of a task or a flow."]


async def task_enqueue(
    ctx: ToolContext,
    *,
    name: Annotated[str, "The name of the task. agent_list shows those that workers can run."],
    args: dict[str, Any] = {},  # noqa: B006 - pydantic copies it
    capabilities: Annotated[Sequence[str], "Only an agent with all of these may take it."] = (),
    role: Annotated[str, "Only an agent with this role may take it."] = "",
    queue: Annotated[str, "One of the agent's queues in agent_list."] = "default",
    priority: Priority = "normal",
    delay: Annotated[float, "Seconds until it may start."] = 0,
    depends_on: Annotated[Sequence[str], "Ids of tasks that must succeed first."] = (),
    unique: Annotated[str, "While a task with this key has not ended, that one is returned."] = "",
) -> Answer:
    """Enqueue a task for a worker or another agent. Its result is kept for a day."""
    check_not_reserved(name)
    handle = await ctx.client.tasks.enqueue(
        name,
        args,
        queue=queue,
        priority=priority,
        on_full="reject",
        result_ttl=RESULT_TTL_S,
        **without_empty(
            capabilities=tuple(capabilities),
            role=role,
            delay=delay or None,
            depends_on=depends_on,
            unique=unique,
        ),
    )
    return {"id": handle.id, "created": handle.created}


async def flow_run(
    ctx: ToolContext,
    *,
    flow: Annotated[
        dict[str, Any],
        'Example: {"name": "audit", "tasks": {"scan": {"args": {"repo": "shop"}}, "report": '
        '{"inputs": {"findings": "scan"}, "capabilities": ["writing"]}}}. A key is the name of its '
        "task, unless `task` gives one. `inputs` passes results on, and `after` only waits.",
    ],
) -> Answer:
    """Run tasks that depend on each other. task_result, task_why and task_cancel take its id."""
    return {"id": (await ctx.client.flows.run(parse_standalone(flow, "flow"))).id}


async def _get(ctx: ToolContext, id: str) -> Task | FlowView:
    """Reads a task or a flow. Raises TaskNotFound if the id is neither."""
    try:
        return await ctx.client.tasks.get(id, load_blobs=False)
    except TaskNotFound:
        with suppress(FlowNotFound):
            return await ctx.client.flows.get(id, nodes=False)
        raise


async def _has_ended_after(ctx: ToolContext, id: str, pause_s: float) -> bool:
    await asyncio.sleep(pause_s)
    subject = await _get(ctx, id)
    return subject.state.ended if isinstance(subject, Task) else subject.ended


async def task_result(
    ctx: ToolContext,
    *,
    id: TaskOrFlow,
    wait: Wait = 0,
    max_chars: Annotated[int, Field(ge=1), "A longer result is cut."] = 8000,
) -> Answer:
    """Get the result or the error of a task or flow. If it has not ended, this says why."""
    subject = await _get(ctx, id)
    details = Answer()
    api = ctx.client.tasks if isinstance(subject, Task) else ctx.client.flows
    has_ended = subject.state.ended if isinstance(subject, Task) else subject.ended
    try:
        if wait or has_ended:  # asking for a result that is not there writes to Redis
            result = await api.result(id, timeout=wait)
            return {"state": "succeeded", "result": shortened(result, max_chars)}
    except (TaskFailed, TaskCancelled, FlowFailed) as error:
        details["error"] = shortened(error.message, max_chars)
    except WaitTimeout:
        pass
    except RedisAccessDenied:  # a user that only reads has to poll
        if not wait:
            raise
        await ctx.wait_for(partial(_has_ended_after, ctx, id), wait)
        return await task_result(ctx, id=id, max_chars=max_chars)
    subject = await _get(ctx, id) if wait else subject
    details = details or {"why": await ctx.client.tasks.why(id)}
    if not isinstance(subject, Task):
        return {
            "state": subject.state,
            "nodes": subject.total,
            "nodes_left": subject.left,
            **details,
        }
    if subject.error and not subject.state.ended:
        details["last_error"] = shortened(subject.error.get("message", ""), max_chars)
    details["failed_steps"] = await _failed_steps(ctx, subject, max_chars)
    return without_empty(state=subject.state, progress=subject.progress, **details)


async def _failed_steps(ctx: ToolContext, task: Task, max_chars: int) -> Any:
    """Reads the steps that have failed or are retrying, the latest first."""
    if not task.format_failed_step():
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


async def task_why(ctx: ToolContext, *, id: TaskOrFlow) -> Answer:
    """Explain why a task or flow is not running, and what would change that."""
    return {"why": await ctx.client.tasks.why(id)}


async def task_cancel(
    ctx: ToolContext, *, id: TaskOrFlow, reason: str = "cancelled by request"
) -> Answer:
    """Cancel a task or flow. A running task stays `running` until its worker has stopped it."""
    api = ctx.client.tasks if isinstance(await _get(ctx, id), Task) else ctx.client.flows
    return {"state": (await api.cancel(id, reason=reason)).state}


TOOLS: Final = (
    Tool(task_enqueue, "adds"),
    Tool(flow_run, "adds"),
    Tool(task_result, "reads"),
    Tool(task_why, "reads"),
    Tool(task_cancel, "removes"),
)
