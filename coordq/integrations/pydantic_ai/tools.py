"""Deals with what a tool does to its run, which a replay would skip together with the tool."""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.capabilities import Hooks

from coordq.integrations.tool_state import refusing_changes
from coordq.work.handlers.current import find_async_context


async def call_tool(handler: Callable[[Any], Awaitable[Any]], params: Any) -> Any:
    """Calls a tool inside its step. What its sub-agents have used becomes part of its result."""
    if find_async_context() is None:
        return await handler(params)
    run = copy.copy(params.ctx)
    usage_before = copy.deepcopy(run.usage)
    run.usage = copy.deepcopy(run.usage)  # parallel tools must not count each other's
    with refusing_changed_deps(run, f"the tool {params.name!r}", "give the tool durable=False"):
        result = await handler(replace(params, ctx=run))
    if run.usage == usage_before:
        return result
    return replace(result, usage_delta=run.usage - usage_before)


def refusing_changed_deps(
    run: RunContext[Any], place: str, or_else: str
) -> AbstractContextManager[None]:
    """Surrounds a function inside its step. The two texts are for the error."""
    return refusing_changes(
        run.deps,
        run.deps,
        what=f"deps in {place}",
        advice=f"Keep that state in your database, or {or_else}",
        has_hooks=_has_hooks(run),
    )


def _has_hooks(run: RunContext[Any]) -> bool:
    """Returns whether a capability may run the user's code around each tool."""
    for capability in run.capabilities.values():
        package = type(capability).__module__.partition(".")[0]
        if isinstance(capability, Hooks) or package not in {"pydantic_ai", "coordq"}:
            return True
    return False
