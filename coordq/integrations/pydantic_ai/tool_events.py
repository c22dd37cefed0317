"""Finds the tool calls and results of a model request, and the events that tools return."""

from __future__ import annotations

import sys
from typing import Any

import pydantic_ai as ai

from coordq.integrations.agent_core.agent_events import (
    emit_tool_call,
    emit_tool_result,
    mask_secrets,
)
from coordq.integrations.agent_core.bridge import find_awaitable_context


async def emit_results(request: Any, messages: list[ai.ModelMessage]) -> None:
    """Emits an event for each tool result in the last message.

    Skips output tools, which the model calls only to return structured output.
    """
    if (ctx := find_awaitable_context()) is None:
        return
    for part in messages[-1].parts:
        if isinstance(part, ai.ToolReturnPart) and _is_shown(request, part.tool_name):
            await emit_tool_result(ctx, part.tool_call_id, part.model_response_str())
        elif isinstance(part, ai.RetryPromptPart) and _is_shown(request, part.tool_name):
            await emit_tool_result(ctx, part.tool_call_id, part.model_response())


async def emit_calls(request: Any, response: ai.ModelResponse) -> None:
    """Emits the tool calls of a model's response."""
    for call in response.tool_calls:
        if _is_shown(request, call.tool_name):
            args = call.args_as_json_str()
            await emit_tool_call(find_awaitable_context(), call.tool_call_id, call.tool_name, args)


async def emit_returned_events(result: object) -> None:
    """Emits the AG-UI events that a tool has returned, such as a snapshot of the shared state."""
    # Do not import AG-UI here. If nothing has imported it yet, the tool cannot have returned AG-UI
    # events.
    ag_ui = sys.modules.get("ag_ui.core")
    if ag_ui is None or (ctx := find_awaitable_context()) is None:
        return
    if isinstance(result, ai.ToolReturn):
        result = result.metadata or result.return_value
    for item in result if isinstance(result, list | tuple) else [result]:
        # Ignore dictionaries, which may be untrusted JSON that the tool has fetched.
        if isinstance(item, ag_ui.BaseEvent):
            await ctx.emit(mask_secrets(ctx, item.model_dump(mode="json", by_alias=True)))


def _is_shown(request: Any, tool: str | None) -> bool:
    """Returns whether events are emitted for calls of this tool.

    They are not emitted for the special tools through which a model returns structured output.
    """
    output_tools = {one.name for one in request.model_request_parameters.output_tools}
    return tool is not None and tool not in output_tools
