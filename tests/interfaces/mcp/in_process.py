"""Calls the tools of MCP in this process, as the SDK's server does after it has read a request."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import coordq
from coordq.interfaces.mcp.answer_size import encode
from coordq.interfaces.mcp.context import StdioSession
from coordq.interfaces.mcp.runner import TOOLS, ToolRunner
from coordq.interfaces.policy.tokens import LOCAL_CALLER, Caller

CALLERS = {
    "ada": Caller("ada", can_write=True),
    "bob": Caller("bob", can_write=True),
    "viewer": Caller("viewer", can_write=False),
    "shared": Caller("default", can_write=True, is_shared=True),
    "acme": Caller("acme", can_write=True, tenant="acme"),
    "narrow": Caller("narrow", can_write=True, tasks=["scan"]),
}


class ToolCaller:
    """Calls tools for one caller, and returns their answers as JSON."""

    def __init__(self, runner: ToolRunner, caller: Caller) -> None:
        self.runner = runner
        self.caller = caller

    async def _call(self, tool: str, arguments: dict[str, Any], *, is_error: bool) -> Any:
        answer, failed = await self.runner.call(self.caller, TOOLS[tool], arguments, request_id=1)
        assert failed is is_error, answer
        return json.loads(encode(answer))

    async def __call__(self, tool: str, /, **arguments: Any) -> Any:
        return await self._call(tool, arguments, is_error=False)

    async def error(self, tool: str, /, **arguments: Any) -> str:
        """The code and the message of a call that must fail."""
        answer = await self._call(tool, arguments, is_error=True)
        return "{code}: {message}".format(**answer["error"])

    def of(self, caller: str) -> ToolCaller:
        """Another caller of the same server."""
        return ToolCaller(self.runner, CALLERS[caller])


@asynccontextmanager
async def tools(
    url: str, caller: str = "shared", *, stdio_as: str | None = None, **options: Any
) -> AsyncIterator[ToolCaller]:
    """A caller as over HTTP, or the one client over stdio. `stdio_as` is the value of --me."""
    runner = ToolRunner(partial(coordq.connect_async, url), **{"read_only": False, **options})
    if stdio_as is not None:
        runner.session = StdioSession(stdio_as)
    try:
        yield ToolCaller(runner, CALLERS[caller] if stdio_as is None else LOCAL_CALLER)
    finally:
        await runner.close()
