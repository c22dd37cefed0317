"""Emits an agent's tool calls and approvals as events of the AG-UI protocol (https://ag-ui.com).

Events are emitted inside the steps of model calls. A tool call is emitted by the model call that
requests it. A tool's result is emitted by the next model call, which reads it.

A replay skips finished steps, so it sends no event twice. If a step is retried, the events of its
failed attempt are discarded together with its text.

Results that no model call has read are emitted at the end of the agent run, outside any step.
There, `ctx.emit` itself skips the items that it has already sent.

The events are plain dictionaries, so a worker does not need AG-UI's library.
"""

from __future__ import annotations

from typing import Any, Final

from pydantic_core import to_json

from coordq.base.masking import mask_texts
from coordq.work.tasks.claim_secrets import current_secrets

APPROVAL: Final = "approval"
"""The name of the custom event for an approval."""
TEXT_MAX: Final = 10_000
"""The maximum number of characters in an event's text.

Even if JSON escapes every character, the event stays within the size limit of `ctx.emit`.
"""


async def emit_text(ctx: Any, text: str) -> None:
    """Emits a text of any length, in as few chunks as possible."""
    for start in range(0, len(text), TEXT_MAX):
        await ctx.emit(text[start : start + TEXT_MAX])


async def emit_tool_call(ctx: Any, call_id: str, name: str, args: object) -> None:
    """Emits the start, the arguments and the end of a tool call that the model has requested."""
    await ctx.emit({"type": "TOOL_CALL_START", "toolCallId": call_id, "toolCallName": name})
    text = mask_secrets(ctx, _as_text(args))
    for start in range(0, len(text), TEXT_MAX):
        delta = text[start : start + TEXT_MAX]
        await ctx.emit({"type": "TOOL_CALL_ARGS", "toolCallId": call_id, "delta": delta})
    await ctx.emit({"type": "TOOL_CALL_END", "toolCallId": call_id})


async def emit_tool_result(ctx: Any, call_id: str, result: object) -> None:
    """Emits what the model is told about a tool call: its result, its error or its rejection."""
    text = mask_secrets(ctx, _as_text(result))
    # Truncate a long result, because AG-UI cannot split a result across events.
    if len(text) > TEXT_MAX:
        text = f"{text[:TEXT_MAX]}... ({len(text) - TEXT_MAX:,} more characters)"
    event = {
        "type": "TOOL_CALL_RESULT",
        "messageId": f"result-{call_id}",
        "toolCallId": call_id,
        "content": text,
    }
    await ctx.emit(event)


async def emit_approval(ctx: Any, key: str, tool: str | None) -> None:
    """Emits an event saying that the agent waits for the approval `key`, usually for a tool."""
    await ctx.emit({"type": "CUSTOM", "name": APPROVAL, "value": {"key": key, "tool": tool}})


def mask_secrets(ctx: Any, content: Any) -> Any:
    """Masks the task's secret arguments in an event's content. Call it before cutting a text."""
    return mask_texts(content, current_secrets(ctx._claim))  # noqa: SLF001 - internal API


def _as_text(value: object) -> str:
    if isinstance(value, str):
        return value
    return to_json(value, bytes_mode="base64", fallback=str).decode()
