"""`coordq mcp` as a process, and the SDK's client for it."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.work.worker.process_tree import ProcessTree

pytest.importorskip("mcp")

import httpx2
from mcp import Client, StdioServerParameters
from mcp.client.streamable_http import streamable_http_client

TOKENS = {name: f"{name}-0123456789abcdef" for name in ("ada", "bob", "viewer", "shared")}


def command(url: str, *options: str) -> list[str]:
    return [sys.executable, "-m", "coordq", "mcp", "--url", url, *options]


class MCPServerProcess(ProcessTree):
    """A server over HTTP with the `TOKENS`: `viewer` may only read, `shared` is COORDQ_TOKEN."""

    ready_text = "MCP at "

    def __init__(self, folder: Path, redis_url: str, *options: str) -> None:
        super().__init__(folder)
        tokens = folder / "tokens.txt"
        tokens.write_text(
            "# the team\nada write {ada}\nbob write {bob}\n\nviewer read {viewer}\n".format(
                **TOKENS
            )
        )
        self._command = command(redis_url, "--http", "--port=0", f"--token-file={tokens}", *options)

    def command(self) -> list[str]:
        return ["/usr/bin/env", f"COORDQ_TOKEN={TOKENS['shared']}", *self._command]

    @property
    def url(self) -> str:
        return str(re.findall(r"MCP at (\S+)", self.log())[0])

    @asynccontextmanager
    async def connect(self, caller: str = "shared", mode: str = "auto") -> AsyncIterator[Tools]:
        headers = {"Authorization": f"Bearer {TOKENS[caller]}"}
        async with (
            httpx2.AsyncClient(headers=headers, timeout=60, trust_env=False) as http,
            Client(streamable_http_client(self.url, http_client=http), mode=mode) as client,
        ):
            yield Tools(client)


@asynccontextmanager
async def over_stdio(url: str, *options: str) -> AsyncIterator[Tools]:
    program, *arguments = command(url, *options)
    environment = {"COORDQ_MEMORY_EMBEDDER": "none"}
    async with Client(
        StdioServerParameters(command=program, args=arguments, env=environment)
    ) as one:
        yield Tools(one)


class Tools:
    """Calls tools, and returns their answers."""

    def __init__(self, client: Client) -> None:
        self.client = client

    async def _call(self, tool: str, arguments: dict[str, Any], *, is_error: bool) -> Any:
        result = await self.client.call_tool(tool, arguments)
        assert result.is_error is is_error, result.content
        assert json.loads(result.content[0].text) == result.structured_content  # type: ignore[union-attr]
        return result.structured_content

    async def __call__(self, tool: str, /, **arguments: Any) -> Any:
        return await self._call(tool, arguments, is_error=False)

    async def error(self, tool: str, /, **arguments: Any) -> str:
        """The code and the message of a call that must fail."""
        answer = await self._call(tool, arguments, is_error=True)
        return "{code}: {message}".format(**answer["error"])

    async def names(self) -> list[str]:
        return [tool.name for tool in (await self.client.list_tools()).tools]
