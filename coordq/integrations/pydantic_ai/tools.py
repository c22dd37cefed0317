"""Keeps the side effects of Pydantic AI tools correct when a replay skips the tools.

There are three such effects: tokens used by a tool's sub-agents, AG-UI events returned by a tool,
and files in the agent's workspace.
"""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from pydantic_ai.workspaces import Workspace, WorkspaceUnavailableError, WrapperWorkspace

from coordq.integrations.agent_core.agent_steps import unsupported
from coordq.integrations.agent_core.step_summaries import note_result
from coordq.integrations.pydantic_ai.tool_events import emit_returned_events
from coordq.work.replay.current import find_task_context


async def call_tool(
    handler: Callable[[Any], Awaitable[Any]], params: Any, *, emits_events: bool
) -> Any:
    """Calls a tool inside its step, and adds the usage of its sub-agents to the result."""
    if find_task_context() is None:
        return await handler(params)
    run = copy.copy(params.ctx)
    usage_before = copy.deepcopy(run.usage)
    run.usage = copy.deepcopy(run.usage)  # Parallel tools must count their usage separately.
    result = await handler(replace(params, ctx=run))
    # Pydantic AI returns the errors that are meant for the model, such as ModelRetry.
    if error := getattr(result, "message", None) or getattr(result, "errors", None):
        note_result(error, is_error=True)
    elif hasattr(result, "result"):
        note_result(getattr(result.result, "return_value", result.result))
    if emits_events:
        # Emit the AG-UI events that the tool returned now, inside the tool's step. If the next
        # model call emitted them, each retry of that call would send them again, and the client
        # would apply a state delta twice.
        await emit_returned_events(getattr(result, "result", None))
    if run.usage == usage_before:
        return result
    return replace(result, usage_delta=run.usage - usage_before)


async def check_workspace(workspace: Workspace) -> None:
    """Fails the task if this worker cannot reach the agent's Pydantic AI workspace.

    That happens if the workspace was in another worker's memory, for example. Without this check,
    the file tools would only report errors to the model, and the task would succeed without its
    files.
    """
    if not isinstance(workspace, WrapperWorkspace) or workspace.ref is None:
        return
    try:
        # Call the underlying workspace directly. The wrapper might replay a stored result, which
        # would not show whether the workspace is reachable now.
        await workspace.wrapped.working_dir()
    except WorkspaceUnavailableError as error:
        raise unsupported(
            f"A workspace that this worker cannot reach ({error})",
            "Use one that outlives a worker, such as a LocalWorkspace on a shared disk",
        ) from error
