"""The simplest programs that do what coordq's interfaces do: `floors.py NAME [ARGUMENT]`.

Each imports only what it needs, because the start of some is measured.
"""

from __future__ import annotations

import json
import os
import sys
from itertools import batched
from typing import Any, Final

import redis
import redis.asyncio

URL: Final = os.environ["PEER_URL"]
store: Any = redis.asyncio.from_url(URL, decode_responses=True)


def ping() -> None:
    """A command that reaches Redis."""
    import click

    click.echo(redis.from_url(URL).ping())


def bulk(path: str) -> None:
    """A command that enqueues the lines of a file."""
    with open(path) as file, redis.from_url(URL).pipeline(transaction=False) as pipeline:  # noqa: PTH123
        for lines in batched(file, 500, strict=False):
            for line in lines:
                pipeline.xadd("bulk", {"args": json.dumps(json.loads(line))})
            pipeline.execute()


async def _enqueue(args: object) -> dict[str, str]:
    return {"id": await store.xadd("tasks", {"args": json.dumps(args)}, maxlen=100)}


def _listen(routes: list[Any], port: str) -> None:
    import uvicorn
    from starlette.applications import Starlette

    uvicorn.run(Starlette(routes=routes), host="127.0.0.1", port=int(port), log_level="error")


def web(port: str) -> None:
    """A server that enqueues, reads one value, and shows a table of 50 hashes."""
    from html import escape

    from starlette.responses import HTMLResponse, JSONResponse
    from starlette.routing import Route

    async def enqueue(request: Any) -> object:
        return JSONResponse(await _enqueue(await request.json()))

    async def get(_: object) -> object:
        return JSONResponse(json.loads(await store.get("task")))

    async def table(_: object) -> object:
        async with store.pipeline(transaction=False) as pipeline:
            for number in range(50):
                pipeline.hgetall(f"row{number}")
            rows = await pipeline.execute()
        cells = ("".join(f"<td>{escape(cell)}</td>" for cell in row.values()) for row in rows)
        return HTMLResponse("<tr>".join(cells))

    pages = (enqueue, get, table)
    _listen([Route(f"/{page.__name__}", page, methods=["GET", "POST"]) for page in pages], port)


def mcp() -> None:
    """A server with one tool, which enqueues."""
    from mcp.server import MCPServer

    server = MCPServer("floor", log_level="ERROR")

    @server.tool()
    async def enqueue(name: str, args: dict[str, str]) -> dict[str, str]:
        return await _enqueue([name, args])

    server.run()


def a2a(port: str) -> None:
    """An agent that enqueues each message, and completes its task at once."""
    from a2a.helpers import new_task_from_user_message, new_text_part
    from a2a.server.agent_execution import AgentExecutor
    from a2a.server.request_handlers import DefaultRequestHandler
    from a2a.server.routes import create_jsonrpc_routes
    from a2a.server.tasks import InMemoryTaskStore, TaskUpdater
    from a2a.types import AgentCard

    class FloorExecutor(AgentExecutor):
        async def execute(self, context: Any, event_queue: Any) -> None:
            task = new_task_from_user_message(context.message)
            await event_queue.enqueue_event(task)
            await _enqueue(text := context.get_user_input())
            updater = TaskUpdater(event_queue, task.id, task.context_id)
            await updater.add_artifact([new_text_part(text[:20])])
            await updater.complete()

        async def cancel(self, context: Any, event_queue: Any) -> None:
            pass

    handler = DefaultRequestHandler(FloorExecutor(), InMemoryTaskStore(), AgentCard(name="shop"))
    _listen(create_jsonrpc_routes(handler, "/agents/shop/"), port)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
