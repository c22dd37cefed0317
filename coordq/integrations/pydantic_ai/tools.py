"""Deals with what a tool does to its run, which a replay would skip together with the tool."""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from coordq.work.handlers.current import find_async_context


async def call_tool(handler: Callable[[Any], Awaitable[Any]], params: Any) -> Any:
    """Calls a tool inside its step. What its sub-agents have used becomes part of its result."""
    if find_async_context() is None:
        return await handler(params)
    run = copy.copy(params.ctx)
    usage_before = copy.deepcopy(run.usage)
    run.usage = copy.deepcopy(run.usage)  # parallel tools must not count each other's
    result = await handler(replace(params, ctx=run))
    if run.usage == usage_before:
        return result
    return replace(result, usage_delta=run.usage - usage_before)
